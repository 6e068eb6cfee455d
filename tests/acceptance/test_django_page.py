# SPDX-License-Identifier: Apache-2.0
"""`docs/start/django.md` on three bare servers, with the commands and files taken from the page.

The tests build on each other. The first client is the certificate authority and the mail server, and node3 the backup
host. `tests/servers/test_applications.py` has an application's whole life.
"""

import shutil
import socketserver
import threading
from contextlib import contextmanager

import pytest

from farmd.lab import netns
from farmd.lab.crowd import add_addresses
from farmd.lab.plan import SITE_NAME, VIP
from tests.servers.applications import sh
from tests.servers.database import NODES, lose_power
from tests.servers.documents import ROOT, blocks
from tests.servers.terminal import HERE, follow
from tests.support.apps.cluster import AS_INSTALLED, PACKAGES, ApplicationCluster, wait_all_serve
from tests.support.apps.projects import GUIDE, SHOP, make_shop
from tests.support.authority import authority
from tests.support.lab.inbox import Inbox
from tests.support.reference_site import failed
from tests.support.servers.restic import REPOSITORY, let_log_in

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]

# A new block needs its test.
INSTALL, INIT, JOIN, SPARE, DATABASE, DEPLOY, PASSWORD, BACKUP, MAIL, KEEP = blocks(ROOT / "docs" / GUIDE, "sh")
MEDIA = "/srv/farm/shop/uploads/media"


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


@pytest.fixture(scope="module")
def cluster(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=(*PACKAGES, "restic", "openssh-server"))
    with authority(lab, tmp_path_factory.mktemp("authority"), NODES) as acme_url, mail_server(lab) as mails:
        add_addresses(lab.plan)
        let_log_in(lab, NODES)
        for node in NODES:
            sh(lab, node, f"{AS_INSTALLED}mkdir {HERE}; rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")
            lab.server(node).path("/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
            shutil.copy(package, lab.server(node).path(HERE))
        cluster = ApplicationCluster(lab, NODES, acme_url, str(VIP))
        cluster.mails = mails
        yield cluster


def test_the_page_ends_with_a_healthy_site_that_has_https_a_backup_and_mail(cluster):
    lab, everywhere = cluster.lab, " ".join(NODES)
    sh(lab, "node1", make_shop(is_as_on_page=True))
    deploy = f"cd {SHOP}\n" + DEPLOY.replace("--agree-tos", f"--agree-tos --server {cluster.acme_url}")

    follow(lab, [INSTALL, INIT, JOIN, SPARE, DATABASE], everywhere, "node1", "node2 node3", "node3", "node1")
    follow(lab, [deploy], "node1")
    cluster.wait_certificate(SITE_NAME)
    sh(lab, "node1", f"runuser -u app-shop -- sh -c 'echo picture >{MEDIA}/first.txt'")
    cluster.farm.wait("node2 has the upload", lab.server("node2").path(f"{MEDIA}/first.txt").exists, seconds=120)
    follow(lab, [PASSWORD, BACKUP, MAIL, f"export HOME=/opt\n{KEEP}"], everywhere, "node1", "node1", "node1")

    assert cluster.get(SITE_NAME, "/media/first.txt") == (200, "picture\n")
    backed_up = sh(lab, "node3", f"restic -r {REPOSITORY} -p /etc/restic-password ls latest")
    assert "/PG_VERSION" in backed_up
    assert "/first.txt" in backed_up
    assert cluster.mails


def test_a_good_release_and_a_broken_one_fail_no_request(cluster):
    with cluster.crowd() as crowd:
        wait_all_serve(cluster, crowd, "v1")
        done = cluster.deploy("sed -i s/v1/v2/ shop/urls.py")
        assert done.returncode == 0, done.stderr
        done = cluster.deploy("sed -i s/v2/v3/ shop/urls.py; echo 'import forgotten_library' >>shop/wsgi.py")
        assert done.returncode == 1, done.stderr
        wait_all_serve(cluster, crowd, "v2")

    assert failed(crowd.all_views()) == []


def test_the_site_outlives_its_primary_with_its_orders_and_somebody_is_told(cluster):
    order = ["curl", "-fsSk", "-d", "x", "--connect-to", f"::{VIP}:", f"https://{SITE_NAME}/order"]
    assert cluster.lab.exec("client1", order).returncode == 0
    cluster.mails.clear()

    lose_power(cluster.lab, "node1")

    cluster.farm.wait("it is served", lambda: cluster.get(SITE_NAME, "/article") == (200, "hello True"), seconds=120)
    cluster.farm.wait("a mail names node1", lambda: any("node1" in mail for mail in cluster.mails), seconds=120)
