# SPDX-License-Identifier: Apache-2.0
"""A Django site and a Node.js application on three servers with PostgreSQL, by the guide, through their whole life."""

import threading
import time
from contextlib import contextmanager

import pytest

from farmd.lab.plan import SITE_NAME
from farmd.model.cluster.nodes import Power
from tests.servers.applications import sh
from tests.servers.documents import recipe
from tests.support.apps.cluster import CHAT_NAME, PACKAGES, PASSWORD, application_cluster, wait_all_serve
from tests.support.apps.projects import APPLICATIONS, DOMAIN, SHOP
from tests.support.reference_site import failed

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

NODES = ("node1", "node2", "node3")


@pytest.fixture(scope="module")
def cluster(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES) + 1, clients=1, packages=PACKAGES)
    with application_cluster(lab, package, tmp_path_factory.mktemp("authority"), NODES, is_mirrored=True) as cluster:
        cluster.first_output = cluster.set_up_shop()
        cluster.set_up_chat()
        for host in (SITE_NAME, DOMAIN, CHAT_NAME):
            cluster.wait_certificate(host)
        cluster.wait_healthy()
        yield cluster


@contextmanager
def nobody_fails(cluster):
    """Yield the shop's visitors. Neither they nor the chat's may fail, and no job or timer may run twice."""
    chat_answers, is_over = set(), threading.Event()

    def visit_chat():
        while not is_over.wait(0.3):
            chat_answers.add(cluster.get(CHAT_NAME))

    chat = threading.Thread(target=visit_chat)
    chat.start()
    try:
        with cluster.crowd() as crowd:
            crowd.next_views(30)
            yield crowd
            cluster.wait_healthy()
            crowd.next_views(30)
    finally:
        is_over.set()
        chat.join()
    assert failed(crowd.all_views()) == []
    assert chat_answers == {(200, "chat ")}
    assert (cluster.repeated_jobs(), cluster.repeated_timers()) == ([], [])


def test_one_file_and_three_commands_run_the_site_its_worker_and_its_timer(cluster):
    assert cluster.first_output.count("Applying auth.0001_initial") == 1
    with nobody_fails(cluster) as crowd:
        wait_all_serve(cluster, crowd, "v1")
        cluster.wait_worker_runs("v1")
        cluster.wait_timer_runs()
    assert cluster.get(DOMAIN, "/static/style.css") == (200, "body {}\n")
    assert cluster.get(CHAT_NAME, scheme="http")[0] == 301
    assert cluster.get(f"other.{DOMAIN}")[0] == 404


def test_the_application_is_one_thing_with_one_log_and_a_shell(cluster):
    assert "shop-jobs" not in sh(cluster.lab, "node3", "farmctl status")
    log = sh(cluster.lab, "node3", "farmctl logs shop")
    assert "sent mail" in log
    shell = recipe(APPLICATIONS, "manage.py shell").splitlines()[-1]
    ask = "from orders.models import Job; print(Job.objects.exists())"
    assert sh(cluster.lab, "node2", f"echo '{ask}' | {shell}").strip() == "True"


def test_a_good_release_reaches_all_nodes_and_the_worker(cluster):
    with nobody_fails(cluster) as crowd:
        done = cluster.deploy("sed -i s/v1/v2/ shop/urls.py; sed -i 's/--workers 2/--workers 1/' farm-app.toml")
        assert done.returncode == 0, done.stderr
        wait_all_serve(cluster, crowd, "v2")
        cluster.wait_worker_runs("v2")


def test_a_changed_secret_reaches_all_nodes_and_no_log(cluster):
    with nobody_fails(cluster) as crowd:
        sh(cluster.lab, "node2", "echo welcome | farmctl module secret shop GREETING")
        wait_all_serve(cluster, crowd, "v2", "welcome")
        cluster.wait_worker_runs("v2")
    texts = "journalctl; farmctl history; farmctl events; farmctl cluster export /opt/export; grep -r . /opt/export"
    assert PASSWORD.split()[0] not in sh(cluster.lab, "node1", texts)


def test_a_rollback_restores_the_code_and_the_commands(cluster):
    with nobody_fails(cluster) as crowd:
        cluster.type_in(recipe(APPLICATIONS, "farmctl rollback"), "node2")
        wait_all_serve(cluster, crowd, "v1", "welcome")
        cluster.wait_worker_runs("v1")
    for node in cluster.nodes:
        assert "gunicorn --workers 2" in sh(cluster.lab, node, "ps -eo args")


def test_a_broken_release_is_undone_and_says_why(cluster):
    with nobody_fails(cluster) as crowd:
        done = cluster.deploy("sed -i s/v2/v3/ shop/urls.py; echo 'import forgotten_library' >>shop/wsgi.py")
        sh(cluster.lab, "node1", f"cd {SHOP}; git reset -q --hard HEAD~")
        assert (done.returncode, "forgotten_library" in done.stderr) == (1, True), done.stderr
        wait_all_serve(cluster, crowd, "v1", "welcome")
        cluster.wait_worker_runs("v1")
    assert "v3" not in {view.release for view in crowd.all_views()}


def test_a_fourth_node_needs_only_join(cluster):
    with nobody_fails(cluster) as crowd:
        assert "node4 serves" in cluster.join("node4")
        assert "gunicorn --workers 2" in sh(cluster.lab, "node4", "ps -eo args")
        wait_all_serve(cluster, crowd, "v1", "welcome")
        cluster.wait_certificate(CHAT_NAME)
        cluster.wait_timer_runs()


def test_a_power_cut_fails_only_the_requests_of_that_node(cluster):
    with cluster.crowd() as crowd:
        crowd.next_views(60)
        cluster.lab.power("node3", Power.CUT)
        cut_s = time.monotonic()
        cluster.wait_worker_runs("v1")
        cluster.wait_timer_runs()
        cluster.lab.power("node3", Power.ON)
        wait_all_serve(cluster, crowd, "v1", "welcome")
    assert [view for view in failed(crowd.all_views()) if view.began_s > cut_s + 3] == []
    assert cluster.repeated_timers() == []
    cluster.wait_healthy()


def test_removing_one_application_leaves_the_other_alone_and_nothing_behind(cluster):
    with cluster.crowd() as crowd:
        crowd.next_views(30)
        cluster.type_in("farmctl module remove chat")
        cluster.farm.wait("its name is unknown", lambda: cluster.get(CHAT_NAME)[0] == 404)
        for node in cluster.nodes:
            traces = "getent passwd; systemctl list-units --all 'farm-*'"
            cluster.farm.wait(
                "it is gone", lambda node=node, traces=traces: "chat" not in sh(cluster.lab, node, traces)
            )
        crowd.next_views(30)
    assert failed(crowd.all_views()) == []
    cluster.wait_healthy()
