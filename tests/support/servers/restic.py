# SPDX-License-Identifier: Apache-2.0
"""The backup guide's set-up of restic on three servers with PostgreSQL. node3 is the backup host."""

from tests.servers import database
from tests.servers.database import NODES, PAIR, must
from tests.servers.documents import recipe

GUIDE = "reference/backups.md"
PACKAGES = ("postgresql", "restic", "openssh-server")
EXPORT = recipe(GUIDE, "restic init").splitlines()[0]
SSH = "Host backup.example.com\nHostName 10.77.0.13\nStrictHostKeyChecking accept-new\n"
REPOSITORY = "/srv/restic/shop"


def sh(lab, node, script):
    return must(lab, node, "bash", "-ec", f"cd /; {script}")


def let_log_in(lab, nodes):
    for node in nodes:
        key = sh(lab, node, "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")
        sh(lab, node, f"echo '{SSH}' >~/.ssh/config")
        sh(lab, "node3", f"mkdir -p ~/.ssh; echo '{key}' >>~/.ssh/authorized_keys")


def let_nodes_reach_the_backup_host(lab):
    let_log_in(lab, PAIR)
    for node in PAIR:
        sh(lab, node, "echo secret >/etc/restic-password")
    for node in NODES:
        sh(lab, node, database.LISTEN + "systemctl restart postgresql@15-main")
