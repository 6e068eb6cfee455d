# SPDX-License-Identifier: Apache-2.0
"""The role in examples/ansible, run by Debian's ansible-core over ssh. Each test builds on the one before."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from tests.promises import never
from tests.servers.conftest import MakeServers
from tests.servers.database import LISTEN, NODES, PACKAGES, PAIR, must, sql, wait_listed

pytestmark = pytest.mark.lab

EXAMPLE = Path(__file__).parents[2] / "examples" / "ansible"
SECRET = "a-password-in-a-module"
MODULE = f"""\
# {SECRET}
[[vip]]
address = "10.77.0.101"

[[rule]]
port = 81
"""
# farmctl, behind a script that notes each command line.
NOTING = '#!/bin/sh\necho "$@" >>/var/log/farmctl.argv\nexec /usr/bin/farmctl "$@"\n'


@dataclass(frozen=True)
class Control:
    """The control node: the lab's client, with a copy of the example in `folder`."""

    lab: Lab
    folder: Path
    package: Path

    def play(self, nodes: list[str], *options: str, **variables: object) -> subprocess.CompletedProcess[str]:
        hosts = {node: {"ansible_host": str(self.lab.plan.host(node).addresses[0].ip)} for node in nodes}
        variables |= {"ansible_user": "root"}
        variables |= {"farmd_package": str(self.package), "farmd_vip": str(VIP), "farmd_port": 80}
        (self.folder / "inventory.yml").write_text(json.dumps({"farmd": {"hosts": hosts, "vars": variables}}))
        ssh = f"-F /dev/null -i {self.folder}/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        settings = [f"ANSIBLE_HOME={self.folder}", f"ANSIBLE_SSH_ARGS={ssh} -o ControlMaster=auto -o ControlPersist=60"]
        settings += [
            f"ANSIBLE_SSH_CONTROL_PATH_DIR={self.folder}",
            "ANSIBLE_PIPELINING=1",
            "ANSIBLE_TIMEOUT=60",
            "LC_ALL=C.UTF-8",
        ]
        command = ["env", *settings, "ansible-playbook", "-vvv", "-i", "inventory.yml", "site.yml", *options]
        done = subprocess.run(
            self.lab.command("client1", command),
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        never(secrets_in(done.stdout + done.stderr), "Ansible has shown a secret")
        return done

    def changes(self, nodes: list[str], *options: str, **variables: object) -> int:
        """How many tasks change something in a run that has to succeed."""
        done = self.play(nodes, *options, **variables)
        assert done.returncode == 0, done.stdout[done.stdout.find("fatal:") :][:5000] + done.stderr
        return sum(map(int, re.findall(r" changed=(\d+) ", done.stdout.partition("PLAY RECAP")[2])))


def secrets_in(text: str) -> list[str]:
    """The module's secret, and the tokens of invitations."""
    return re.findall(rf"{SECRET}|(?:[A-Z2-7]{{5}}-){{7}}[A-Z2-7]{{5}}", text)


@pytest.fixture(scope="module")
def control(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Control:
    netns.require_tools({"ansible-playbook": "ansible-core", "ssh": "openssh-client"})
    lab = module_servers(len(NODES), clients=1, packages=("openssh-server", "python3-apt", *PACKAGES))
    folder = shutil.copytree(EXAMPLE, tmp_path_factory.mktemp("ansible"), dirs_exist_ok=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
    (folder / "shop").mkdir()
    (folder / "shop" / "module.toml").write_text(MODULE)
    for node in NODES:
        server = lab.server(node)
        must(lab, node, "ip", "route", "add", "default", "via", str(GATEWAY))
        server.run(["sh", "-c", "mkdir -p ~/.ssh; cat >~/.ssh/authorized_keys"], text=(folder / "key.pub").read_text())
        server.path("/usr/local/bin/farmctl").write_text(NOTING)
        server.path("/usr/local/bin/farmctl").chmod(0o755)
    return Control(lab, folder, package)


FILES = {"farmd_template": "farm.toml.j2", "farmd_modules": ["shop"]}


def test_it_forms_a_cluster_of_bare_servers_and_applies_its_files(control: Control) -> None:
    assert control.changes(PAIR, **FILES) > 0

    Farm(control.lab).wait_serving(PAIR, seconds=60)
    wait_listed(control.lab, "node2", "shop", "Ready")
    assert "Written by Ansible" in must(control.lab, "node2", "cat", "/etc/farmd/farm.toml")


def test_a_run_for_a_new_server_alone_extends_the_cluster(control: Control) -> None:
    # The new one comes first in the inventory, and must not form a cluster of its own.
    assert control.changes(NODES[::-1], "--limit=node3", **FILES) > 0

    Farm(control.lab).wait_serving(NODES, seconds=60)
    wait_listed(control.lab, "node3", "shop", "Ready")


def test_a_second_run_changes_nothing(control: Control) -> None:
    history = must(control.lab, "node1", "farmctl", "history")

    assert control.changes(NODES, **FILES) == 0
    assert must(control.lab, "node1", "farmctl", "history") == history


def test_a_check_sees_changed_files_and_leaves_the_cluster_alone(control: Control) -> None:
    history = must(control.lab, "node1", "farmctl", "history")
    (control.folder / "shop" / "module.toml").write_text(f"{MODULE}# Changed.\n")

    done = control.play(NODES, "--check", "--diff", farmd_timing="fast", **FILES)

    assert (done.returncode, done.stdout.count(" changed=1 ")) == (0, 1)
    assert "\n+# Changed." in done.stdout
    assert '\n+timing = "fast"' in done.stdout
    assert must(control.lab, "node1", "farmctl", "history") == history


@pytest.mark.parametrize("options", [(), ("--check", "--diff")], ids=["run", "check"])
def test_an_error_is_shown_and_changes_nothing(control: Control, options: tuple[str, ...]) -> None:
    (control.folder / "shop" / "module.toml").write_text(MODULE.replace("[[rule]]", "[[rul]]"))

    done = control.play(NODES, *options, farmd_modules=["shop"])

    assert done.returncode != 0
    assert "module.toml:5" in done.stdout
    assert must(control.lab, "node1", "cat", "/etc/farmd/modules/shop/module.toml") == MODULE


def test_a_running_database_serves_after_the_play_and_a_fact_names_its_primary(control: Control) -> None:
    lab, example = control.lab, EXAMPLE.with_name("postgresql")
    module = control.folder / "cluster/modules/db"
    module.mkdir(parents=True)
    (module / "module.toml").write_text((example / "db/module.toml").read_text().replace("192.0.2", "10.77.0"))
    must(lab, "node1", "sh", "-ec", f"{LISTEN}systemctl restart postgresql@15-main")
    sql(lab, "CREATE TABLE t AS SELECT 7", "10.77.0.11")
    with (control.folder / "site.yml").open("a") as playbook:
        playbook.write('  tasks:\n    - debug: {msg: "db is on {{ farmd_primaries.db }}"}\n')

    done = control.play(NODES, farmd_folder="cluster")

    assert done.returncode == 0, done.stdout[-5000:]
    assert done.stdout.count('"msg": "db is on node1"') == len(NODES)
    assert sql(lab, "TABLE t") == "7\n"
    assert control.changes(NODES, farmd_folder="cluster") == 0


def test_no_command_line_and_no_journal_has_a_secret(control: Control) -> None:
    assert secrets_in(must(control.lab, "node1", "farmctl", "invite")), "the search finds tokens"
    assert "join" in must(control.lab, "node2", "cat", "/var/log/farmctl.argv")
    for node in NODES:
        never(secrets_in(must(control.lab, node, "sh", "-c", "cat /var/log/farmctl.argv; journalctl")), node)
