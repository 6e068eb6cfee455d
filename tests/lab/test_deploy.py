# SPDX-License-Identifier: Apache-2.0
"""Deployments and rolling restarts of a real nginx, judged by what its visitors get."""

import json
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from farmd.client import Client
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import deploy as operation
from farmd.control.operations.progress import run
from farmd.control.operations.record import OperationLog
from farmd.lab import netns
from farmd.lab.crowd import Crowd, VisitPattern, add_addresses
from farmd.lab.plan import VIP
from farmd.model.rolling import ReleaseOrder
from tests.support.lab.sync import NODES, codes, farmctl, home, must

pytestmark = [pytest.mark.root, pytest.mark.lab]

PORT = 8081
PAGE = VisitPattern(PORT, path="/page", requests=3, pause_s=0.1, timeout_s=10)
DOWNLOAD = VisitPattern(PORT, path="/download", timeout_s=60)
MODULE = f"""
[[vip]]
address = "{VIP}"

[[rule]]
port = {PORT}
affinity = "client-ip-port"

[[check]]
http = "http://{VIP}:{PORT}/health"
"""
SHARED = """
[[shared]]
path = "www"
reload_command = '''
cd "$FARMD_PATH/.."; [ ! -e www/refuses-reload ] || exit 1
cp www/shop/bad-setting . || rm -f bad-setting; kill -HUP $(cat web.pid)'''
"""
START = f"""
cat > web.conf <<END
user root; pid web.pid; error_log web.log;
events {{}}
http {{
    access_log off;
    server {{
        listen {PORT};
        root www/shop;
        if (-e $PWD/www/shop/broken) {{ return 500; }}
        if (-e $PWD/bad-setting) {{ return 500; }}
        location /health {{ return 200; }}
        location /page {{ try_files /page =500; }}
        location /download {{ limit_rate 10k; }}
    }}
}}
END
sleep 1
exec nginx -p "$PWD/" -c web.conf
"""
SCRIPTS = {
    "start_both": START,
    "stop_both": '[ "$1" = force ] || kill $(cat web.pid)',
    "update": 'echo "$1" > updated; [ "$1" != bad ] || { echo "no such package"; exit 1; }',
}


@pytest.fixture(scope="module")
def shared_farm(module_farm):
    farm = module_farm(clients=1, console=True)
    add_addresses(farm.lab.plan)
    first = home(farm, "node1")
    (first / "modules/web/bin").mkdir(parents=True)
    (first / "modules/web/module.toml").write_text(MODULE)
    for name, text in SCRIPTS.items():
        script = first / "modules/web/bin" / name
        script.write_text(f'#!/bin/sh\ncd "$SAFEUSERVAR/../../.."\n{text}\n')
        script.chmod(0o755)
    with (first / "farm.toml").open("a") as file:
        file.write(SHARED)
    Client(farm.lab.api("node1").path, 60).change_configuration()
    farm.wait("all run it", lambda: all(farm.lab.api(one).module("web").data["serving"] for one in NODES), seconds=90)
    (first / "www/shop").mkdir(parents=True)
    (first / "www/shop/page").write_text("first")
    (first / "www/shop/download").write_text("x" * 40_000)
    must(farm, "node1", "sync")
    return farm


@pytest.fixture
def farm(shared_farm):
    shared_farm.wait_full_shares("web")
    return shared_farm


@pytest.fixture
def build(farm, tmp_path):
    return shutil.copytree(home(farm, "node1") / "www/shop", tmp_path / "build")


def deploy(farm, build):
    return "deploy", str(build), "--to", str(home(farm, "node1") / "www/shop")


def clients(farm):
    return farm.lab.plan.host("client1").namespace


def pages(farm):
    with Crowd(clients(farm), 300, PAGE, count=90) as crowd:
        return {view.text if view.is_served else view.status for view in crowd.all_views()}


def failure(farm, *words):
    done = farmctl(farm, "node1", "--json", *words)
    assert done.returncode, done.stderr
    return json.loads(done.stderr.splitlines()[-1])["data"]


@contextmanager
def nobody_fails(farm, pattern=PAGE, rate=60, count=None):
    with Crowd(clients(farm), rate, pattern, count=count) as crowd:
        yield
    assert {view.status for view in crowd.all_views()} == {200}


def test_a_release_reaches_all_nodes_and_waits_for_no_idle_connection(farm, build):
    def connect():
        return [socket.create_connection((str(VIP), PORT), 10) for _ in range(20)]

    (build / "page").write_text("second")
    idle = netns.in_namespace(clients(farm), connect)
    for one in idle:
        one.sendall(b"GET /health HTTP/1.1\r\nHost: shop\r\n\r\n")
        one.recv(4096)
    assert "page" in must(farm, "node1", *deploy(farm, build), "--dry-run")
    with nobody_fails(farm):
        done = farmctl(farm, "node1", *deploy(farm, build), "--canary", "20", "--canary-time", "3")
    for one in idle:
        with one, pytest.raises(ConnectionResetError):
            one.recv(1)
    assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
    assert pages(farm) == {"second"}
    assert "nothing has changed" in must(farm, "node1", *deploy(farm, build))


def test_a_broken_release_reaches_no_client(farm, build):
    (build / "broken").touch()
    with nobody_fails(farm):
        error = failure(farm, *deploy(farm, build), "--check-timeout", "2")
    assert error["finding"] == "roll-check-failed"
    assert "500" in error["cause"]
    assert all(farm.has_full_share(node, "web") for node in NODES)
    assert pages(farm) == {(build / "page").read_text()}


def test_a_restart_of_all_nodes_fails_no_client_and_cuts_no_download(farm):
    before = {(home(farm, node) / "web.pid").read_text() for node in NODES}
    with nobody_fails(farm), nobody_fails(farm, DOWNLOAD, count=12):
        must(farm, "node1", "module", "restart", "web", "--node", "all")
    assert before.isdisjoint((home(farm, node) / "web.pid").read_text() for node in NODES)


def real_traffic_shows_what_no_check_sees(farm, build):
    (build / "page").unlink()
    with Crowd(clients(farm), 150, PAGE):
        assert failure(farm, *deploy(farm, build), "--canary", "10")["finding"] == "canary-failed"


def a_script_stops_at_its_first_failure(farm, _):
    with nobody_fails(farm):
        must(farm, "node1", "module", "roll", "web", "update", "good")
        assert "no such package" in failure(farm, "module", "roll", "web", "update", "bad")["cause"]
        assert failure(farm, "module", "roll", "web", "../module.toml")["finding"] == "no-such-script"
    assert [(home(farm, node) / "updated").read_text() for node in NODES] == ["good\n", "bad\n", "good\n"]


def deployed_shop(farm, build):
    """Deploy the shop, whichever tests have run before. Return its folder on node1."""
    (build / "release").write_text(str(build))
    must(farm, "node1", *deploy(farm, build))
    return home(farm, "node1") / "www/shop"


def test_sync_leaves_a_deployed_folder_alone_also_when_it_sets_a_rejected_edit_aside(farm, build):
    shop = deployed_shop(farm, build)
    (shop / ".env").write_text("secret")
    done = farmctl(farm, "node1", "sync")
    assert (done.returncode, f"farmctl sync {shop}" in done.stdout + done.stderr) == (0, True), done.stderr

    (shop.parent / "refuses-reload").touch()
    assert failure(farm, "sync")["finding"] == "sync-failed"

    assert not (shop.parent / "refuses-reload").exists()
    assert [(home(farm, node) / "www/shop/.env").exists() for node in NODES] == [True, False, False]
    must(farm, "node1", "sync", "discard", str(shop))
    assert not (shop / ".env").exists()


def sync_refuses_a_source_that_fails(farm, build):
    shop = deployed_shop(farm, build)
    (shop / "broken").touch()
    assert failure(farm, "sync", str(shop))["finding"] == "sync-source-unhealthy"
    must(farm, "node1", "sync", "discard")


def sync_goes_back_if_checks_fail_after_the_reload(farm, build):
    shop = deployed_shop(farm, build)
    (home(farm, "node1") / "www/shop/bad-setting").touch()
    with nobody_fails(farm):
        assert failure(farm, "sync", str(shop))["finding"] == "sync-undone"
    assert not (home(farm, "node1") / "www/shop/bad-setting").exists()
    (home(farm, "node1") / "www/shop/bad-setting").touch()
    assert failure(farm, "sync", str(shop), "--together")["finding"] == "sync-undone"
    assert not (home(farm, "node2") / "www/shop/bad-setting").exists()
    must(farm, "node1", "sync", "discard")


def a_deployment_mends_a_site_that_fails_everywhere(farm, build):
    for node in NODES:
        (home(farm, node) / "www/shop/broken").touch()
    farm.wait("all fail", lambda: not any(farm.lab.api(node).module("web").data["serving"] for node in NODES))
    (build / "mended").touch()
    must(farm, "node1", *deploy(farm, build), "--accept", "overwrite")


def farmd_runs_the_restart_as_for_the_console(farm, _):
    with nobody_fails(farm):
        must(farm, "node1", "module", "restart", "web", "--node", "all", "--no-wait")
        output = home(farm, "node1") / "state/restart.txt"
        farm.wait("it has ended", lambda: OperationLog.read(output).end is not None, seconds=90)
    assert OperationLog.read(output).end["outcome"] == "done"


def a_node_is_cut_off_in_its_turn(farm, build):
    def cut(progress):
        if (progress.step, progress.node) == ("switch", "node2"):
            farm.lab.link_down("node2")

    (build / "missed").touch()
    cluster = Clients(farm.lab.api("node1").path)
    order = ReleaseOrder(paths=[str(home(farm, "node1") / "www/shop")], source=str(build))
    try:
        with nobody_fails(farm):
            run(operation.run_release_order(cluster, order), cut)
    finally:
        farm.lab.link_up("node2")
    farm.wait("it catches up", lambda: farm.has_full_share("node2", "web"), seconds=90)
    assert all((home(farm, node) / "www/shop/missed").exists() for node in NODES)


def farmctl_is_killed(farm, build):
    (build / "broken").touch()
    command = [
        sys.executable,
        "-m",
        "farmd.interfaces.cli",
        "--socket",
        str(farm.lab.api("node1").path),
        *deploy(farm, build),
    ]
    with nobody_fails(farm):
        with subprocess.Popen(command) as process:
            farm.wait("node2 has switched", (home(farm, "node2") / "www/shop/broken").exists)
            process.kill()
        assert "deployment of" in must(farm, "node3", "status", "--check")
        must(farm, "node1", "module", "restart", "web", "--node", "all", "--no-wait")
        assert "operation-waits" in codes(farm, "node3")
        must(farm, "node3", "module", "restart", "web", "--abort")
        assert failure(farm, "deploy", "--attach")["finding"] == "roll-check-failed"
        assert "roll-under-way" not in codes(farm, "node2")


@pytest.mark.parametrize(
    "mishap",
    [
        real_traffic_shows_what_no_check_sees,
        a_script_stops_at_its_first_failure,
        sync_refuses_a_source_that_fails,
        sync_goes_back_if_checks_fail_after_the_reload,
        a_deployment_mends_a_site_that_fails_everywhere,
        farmd_runs_the_restart_as_for_the_console,
        a_node_is_cut_off_in_its_turn,
        farmctl_is_killed,
    ],
)
@pytest.mark.rotates(2)
def test_all_nodes_serve_the_good_page_afterwards(farm, build, mishap):
    page = (build / "page").read_text()
    mishap(farm, build)
    farm.wait_full_shares("web")
    assert pages(farm) == {page}
