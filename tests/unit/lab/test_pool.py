# SPDX-License-Identifier: Apache-2.0
"""The worker-pool application and its visitors, on the loopback of a namespace of their own."""

import os
import subprocess
import sys
import time
from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from farmd.config.farm import reader
from farmd.lab import netns, pool, render
from farmd.lab.crowd import PLAIN, TLS_KEEP_ALIVE, Crowd
from farmd.lab.plan import POOL_GROUP, POOL_PORT, POOL_TLS_GROUP, POOL_TLS_PORT, LabPlan
from farmd.lab.pool import PoolFault

pytestmark = pytest.mark.root

NAMESPACE = f"test-pool-{os.getpid()}"
LOOPBACK = IPv4Address("127.0.0.1")
SOURCES = (LOOPBACK + 1, LOOPBACK + 2)


def visit(pattern=PLAIN, **changes):
    pattern = replace(pattern, **{"timeout_s": 60} | changes)
    with Crowd(NAMESPACE, 100, pattern, address=LOOPBACK, sources=SOURCES, count=6) as crowd:
        return crowd.all_views()


def wait_until(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def statuses(**changes):
    return {view.status for view in visit(**changes)}


@pytest.fixture
def application(tmp_path):
    (tmp_path / pool.CERTIFICATE).write_text(pool.new_certificate(str(LOOPBACK)))
    argv = [sys.executable, "-m", "farmd.lab.pool", "node1", tmp_path, str(POOL_PORT), str(POOL_TLS_PORT)]
    netns.tool(["ip", "netns", "add", NAMESPACE], subject=NAMESPACE)
    with subprocess.Popen(netns.enter(NAMESPACE, argv)) as process:
        try:
            netns.ip_batch(NAMESPACE, "link set lo up\n")
            wait_until(lambda: statuses() == {200})
            yield process
        finally:
            process.kill()
            netns.delete_namespace(NAMESPACE)


def test_visitors_see_each_fault_and_its_end(application):
    application.send_signal(PoolFault.ERRORS.value)
    wait_until(lambda: statuses() == {500})
    assert statuses(path="/") == {200}

    application.send_signal(PoolFault.SLOW.value)
    wait_until(lambda: statuses() == {200})
    assert min(view.took_s for view in visit()) > pool.WORK_S * (pool.SLOWDOWN - 1)

    application.send_signal(PoolFault.FROZEN.value)
    assert statuses(timeout_s=0.3) == statuses(pattern=TLS_KEEP_ALIVE, timeout_s=0.1, idle_s=0) == {0}

    for number in pool.RECOVERY:
        application.send_signal(number)
    assert [(view.status, view.text) for view in visit()] == [(200, "node1")] * 6


def test_requests_under_tls_are_logged_with_client_and_status(application, tmp_path):
    log = tmp_path / pool.ACCESS_LOG

    assert statuses(pattern=TLS_KEEP_ALIVE, path=pool.BROKEN_PAGE, idle_s=0.01) == {500}

    wait_until(lambda: log.read_text().count("\n") == 6)
    logged = {(words[0], words[8]) for words in map(str.split, log.read_text().splitlines())}
    assert logged == {(str(source), "500") for source in SOURCES}


def test_a_visitor_under_tls_may_leave_the_closing_to_the_server(application):
    assert statuses(pattern=TLS_KEEP_ALIVE, requests=1, idle_s=0) == {200}


def test_each_port_of_the_application_has_a_balanced_group_of_its_own(tmp_path):
    plan = LabPlan(pool=True)
    (tmp_path / "farm.toml").write_text(render.farm_toml(plan, plan.host("node1")))
    module = tmp_path / "modules" / POOL_TLS_GROUP
    module.mkdir(parents=True)
    (module / "module.toml").write_text(render.pool_module_toml(tmp_path))

    config = reader.load(tmp_path / "farm.toml")

    groups = {rule.port: config.groups[rule.group].name for rule in config.rules if rule.group in config.balanced}
    assert groups == {80: "default", 81: "default", POOL_PORT: POOL_GROUP, POOL_TLS_PORT: POOL_TLS_GROUP}
    assert list(config.access_logs.values()) == [(tmp_path / pool.ACCESS_LOG,)]
