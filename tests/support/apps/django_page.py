# SPDX-License-Identifier: Apache-2.0
"""`docs/start/django.md` on three servers that have only farmd, with the commands and files taken from the page.

The first client is the certificate authority and the mail server, and node3 the backup host.
"""

import shutil
import socketserver
import threading
from contextlib import contextmanager

from farmd.lab import netns
from farmd.lab.crowd import add_addresses
from farmd.lab.plan import SITE_NAME, VIP
from tests.servers.applications import sh
from tests.servers.database import NODES
from tests.servers.documents import ROOT, blocks
from tests.servers.terminal import HERE, follow, type_in
from tests.support.apps.cluster import ApplicationCluster
from tests.support.apps.projects import GUIDE, IN_WHEEL, SHOP, make_shop
from tests.support.authority import authority
from tests.support.lab.inbox import Inbox
from tests.support.servers.restic import let_log_in

# A new block needs its test.
INSTALL, INIT, JOIN, DEPLOY, BACKUP, MAIL = blocks(ROOT / "docs" / GUIDE, "sh")
MEDIA = "/srv/farm/shop/uploads/media"
PASSWORD = "the repository's password"
_APT = "apt-get -qy install --no-install-recommends"


@contextmanager
def mail_server(lab):
    client = lab.plan.client_hosts[0]
    address = (str(client.addresses[0].ip), 25)
    with netns.in_namespace(client.namespace, lambda: socketserver.ThreadingTCPServer(address, Inbox)) as server:
        server.mails = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for node in NODES:
            sh(lab, node, f"echo {address[0]} mail.example.com >>/etc/hosts")
        yield server.mails
        server.shutdown()


@contextmanager
def formed_cluster(lab, package, folder):
    """Yield the cluster that the page's first step makes of the bare servers of `lab`."""
    with authority(lab, folder, NODES) as acme_url, mail_server(lab) as mails:
        add_addresses(lab.plan)
        for node in NODES:
            sh(lab, node, f"update-ca-certificates; mkdir {HERE}; apt-get -q update; {_APT} openssh-server")
            lab.server(node).path("/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
            shutil.copy(package, lab.server(node).path(HERE))
        let_log_in(lab, NODES)
        follow(lab, [INSTALL, INIT, JOIN], " ".join(NODES), "node1", "node2 node3")
        cluster = ApplicationCluster(lab, NODES, acme_url, str(VIP))
        cluster.mails = mails
        yield cluster


def set_up_site(cluster):
    """Type the rest of the page. The site has one upload when it is backed up."""
    lab = cluster.lab
    sh(lab, "node1", f"{_APT} git {' '.join(IN_WHEEL)}\n{make_shop(is_as_on_page=True)}")
    for command in DEPLOY.replace("--agree-tos", f"--agree-tos --server {cluster.acme_url}").splitlines():
        type_in(lab, "node1", f"cd {SHOP}\n{command}", within_s=900)  # Three servers install on two cores.
    cluster.wait_certificate(SITE_NAME)
    sh(lab, "node1", f"runuser -u app-shop -- sh -c 'echo picture >{MEDIA}/first.txt'")
    for node in NODES:
        cluster.farm.wait("the upload arrives", lab.server(node).path(f"{MEDIA}/first.txt").exists, seconds=120)
    type_in(lab, "node1", f'echo "{PASSWORD}" | {BACKUP.strip()} --yes')
    type_in(lab, "node1", MAIL)
