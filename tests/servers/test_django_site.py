# SPDX-License-Identifier: Apache-2.0
"""The Django page's site goes back to its backup, and then loses all servers. The tests build on each other."""

import shutil

import pytest

from farmd.lab.plan import SITE_NAME
from tests.servers.applications import sh
from tests.servers.conftest import newest_package
from tests.servers.database import NODES
from tests.servers.documents import recipe
from tests.support.apps.django_page import PASSWORD, formed_cluster, set_up_site
from tests.support.apps.ledger import Ledger
from tests.support.servers.bare import bare_servers
from tests.support.servers.restic import REPOSITORY

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(2400)]


def go_back_with_one_application(cluster):
    shop, blog = Ledger(cluster.lab, "shop", SITE_NAME), Ledger(cluster.lab, "blog")
    blog.write_file('databases = ["postgresql"]')
    blog.must("farmctl deploy . --yes")
    assert (shop.get("/write/1"), blog.get("/write/1")) == ("", "")
    shop.must("farmctl cluster backup")
    assert (shop.get("/write/2"), blog.get("/write/2")) == ("", "")
    blog.must("farmctl module password blog")

    plan = shop.must("farmctl module restore shop --dry-run", "node3")
    shop.must("farmctl module restore shop --yes", "node3")

    assert " old" in plan
    assert "shop version" in plan
    assert (shop.numbers(), blog.numbers()) == ({1}, {1, 2})

    shop.must("farmctl module restore postgresql --yes")

    assert (shop.numbers(), blog.numbers()) == ({1}, {1})


def rebuild(cluster, repository):
    shop = Ledger(cluster.lab, "shop", SITE_NAME)
    shutil.copytree(repository, cluster.lab.server("node3").path(REPOSITORY))
    command = recipe("runbooks/all-nodes-lost.md", "--from").strip()

    shop.must(f'echo "{PASSWORD}" | {command} --yes')

    assert shop.numbers() == shop.numbers("/keys") == Ledger(cluster.lab, "blog").numbers() == {1}
    assert cluster.get(SITE_NAME, "/media/first.txt") == (200, "picture\n")
    assert shop.get("/write/3") == ""
    cluster.wait_certificate(SITE_NAME)
    cluster.wait_healthy()
    sh(cluster.lab, "node2", "farmctl cluster backup")


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    return tmp_path_factory.mktemp("backup") / "repository"


def test_a_restore_takes_one_application_or_all_back_and_lets_them_log_in(make_servers, tmp_path, repository):
    with formed_cluster(bare_servers(make_servers, len(NODES)), newest_package(), tmp_path) as cluster:
        set_up_site(cluster)
        go_back_with_one_application(cluster)
        shutil.copytree(cluster.lab.server("node3").path(REPOSITORY), repository)


def test_the_repository_and_its_password_bring_the_site_back_on_new_servers(make_servers, tmp_path, repository):
    with formed_cluster(bare_servers(make_servers, len(NODES)), newest_package(), tmp_path) as cluster:
        rebuild(cluster, repository)
