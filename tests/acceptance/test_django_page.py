# SPDX-License-Identifier: Apache-2.0
"""The page of the Django site, on servers that have only farmd. The tests build on each other.

`tests/servers/test_django_site.py` goes on to the loss of all servers.
"""

from itertools import pairwise

import pytest

from farmd.lab.plan import SITE_NAME
from tests.servers.applications import sh
from tests.servers.database import NODES, get_power, lose_power
from tests.support.apps.cluster import wait_all_serve
from tests.support.apps.django_page import PASSWORD, formed_cluster, set_up_site
from tests.support.apps.ledger import Ledger
from tests.support.reference_site import failed
from tests.support.servers.bare import bare_servers
from tests.support.servers.restic import REPOSITORY

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def cluster(module_servers, package, tmp_path_factory):
    lab = bare_servers(module_servers, len(NODES))
    with formed_cluster(lab, package, tmp_path_factory.mktemp("authority")) as cluster:
        yield cluster


def test_the_page_ends_with_a_healthy_site_that_has_https_a_backup_and_mail(cluster):
    set_up_site(cluster)

    assert cluster.get(SITE_NAME, "/media/first.txt") == (200, "picture\n")
    restic = f'RESTIC_PASSWORD="{PASSWORD}" restic -r {REPOSITORY}'
    backed_up = sh(cluster.lab, "node3", f"{restic} find PG_VERSION users.acl first.txt manage.py")
    assert [name for name in ("PG_VERSION", "users.acl", "first.txt", "manage.py") if f"/{name}" not in backed_up] == []
    assert cluster.mails


def test_a_good_release_a_broken_one_and_a_new_password_fail_no_request(cluster):
    with cluster.crowd() as crowd:
        wait_all_serve(cluster, crowd, "v1")
        done = cluster.deploy("sed -i s/v1/v2/ shop/urls.py")
        assert done.returncode == 0, done.stderr
        done = cluster.deploy("sed -i s/v2/v3/ shop/urls.py; echo 'import forgotten_library' >>shop/wsgi.py")
        assert done.returncode == 1, done.stderr
        sh(cluster.lab, "node2", "farmctl module password shop")
        wait_all_serve(cluster, crowd, "v2")

    assert failed(crowd.all_views()) == []


def test_the_site_outlives_its_primary_with_all_acknowledged_writes_and_somebody_is_told(cluster):
    shop = Ledger(cluster.lab, "shop", SITE_NAME)
    cluster.mails.clear()

    with shop.visitors() as writes:
        lose_power(cluster.lab, "node1")
        writes.wait_for_more()

    assert set(writes.acknowledged) <= shop.numbers("/keys") <= shop.numbers()
    cluster.farm.wait("a mail names node1", lambda: any("node1" in mail for mail in cluster.mails), seconds=120)


def test_it_outlives_each_other_node_too(cluster):
    lab, shop = cluster.lab, Ledger(cluster.lab, "shop", SITE_NAME)

    with shop.visitors() as writes:
        for returning, next_lost in pairwise(NODES):
            get_power(lab, returning)
            cluster.wait_healthy()
            lose_power(lab, next_lost)
            writes.wait_for_more()

    assert set(writes.acknowledged) <= shop.numbers("/keys") <= shop.numbers()
