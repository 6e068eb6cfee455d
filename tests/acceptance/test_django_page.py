# SPDX-License-Identifier: Apache-2.0
"""The page of the Django site, on servers that have only farmd. The tests build on each other.

`tests/servers/test_django_site.py` goes on to the loss of all servers.
"""

import pytest

from farmd.lab.plan import SITE_NAME
from tests.servers.applications import sh
from tests.servers.database import NODES, lose_power
from tests.support.apps.cluster import wait_all_serve
from tests.support.apps.django_page import PASSWORD, formed_cluster, set_up_site
from tests.support.apps.ledger import AFTER_HOLD, Ledger
from tests.support.apps.projects import SHOP
from tests.support.reference_site import failed
from tests.support.servers.bare import bare_servers
from tests.support.servers.restic import REPOSITORY

pytestmark = [pytest.mark.lab, pytest.mark.timeout(2400)]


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


def test_a_renamed_table_gives_no_visitor_an_error_and_loses_no_write(cluster):
    shop = Ledger(cluster.lab, "shop", SITE_NAME, timeout_s=45)
    migration = """
from django.db import migrations
class Migration(migrations.Migration):
    dependencies, operations = [("orders", "0001_initial")], [migrations.AlterModelTable("order", "placed")]
"""
    cluster.lab.server("node1").path(f"{SHOP}/orders/migrations/0002_placed.py").write_text(migration)

    with shop.visitors() as writes:
        model = "sed -i '0,/ pass/s// class Meta: db_table = \"placed\"/' orders/models.py"
        done = cluster.deploy(f"sed -i /forgotten/d shop/wsgi.py; {model}")
        writes.wait_for_more()

    assert (done.returncode, "removes the table orders_order" in done.stdout) == (0, True), done.stderr
    assert shop.statuses <= {200, AFTER_HOLD}
    assert set(writes.acknowledged) <= shop.numbers()


def test_the_site_outlives_its_primary_with_all_acknowledged_writes_and_somebody_is_told(cluster):
    shop = Ledger(cluster.lab, "shop", SITE_NAME)
    cluster.mails.clear()

    with shop.visitors() as writes:
        lose_power(cluster.lab, "node1")
        writes.wait_for_more()

    assert set(writes.acknowledged) <= shop.numbers("/keys") <= shop.numbers()
    cluster.farm.wait("a mail names node1", lambda: any("node1" in mail for mail in cluster.mails), seconds=120)
