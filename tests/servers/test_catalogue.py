# SPDX-License-Identifier: Apache-2.0
"""Ready modules with Debian's own applications: each is added by one command, killed, hung and given a wrong file.

On two servers, with new clients all the time. What breaks does so where these are served.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import in_namespace
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.plan import VIP
from farmd.modules.checks.dns import DnsCheck
from tests.servers.applications import (
    APACHE,
    BOX,
    HAPROXY,
    JOB,
    NODES,
    PAGES,
    listening,
    serving,
    sh,
    signal_server,
    two_servers,
    wait_serving,
)
from tests.servers.conftest import MakeServers
from tests.support.servers.cluster import ctl

pytestmark = pytest.mark.lab


@dataclass(frozen=True)
class Ready:
    """An application. `file` is what it reads when it starts."""

    words: str
    """Of `farmctl module add`."""
    port: int
    file: str
    mistake: str = "wrong"
    """A line that makes `file` unusable."""

    @property
    def name(self) -> str:
        """The module's."""
        return self.words.split()[-1]


READY = (
    Ready("nginx", 80, "/etc/nginx/nginx.conf"),
    Ready("apache", APACHE, "/etc/apache2/apache2.conf"),
    Ready("haproxy", HAPROXY, "/etc/haproxy/haproxy.cfg"),
    Ready("farm --service pages --name pages", PAGES, "/etc/pages", "PORT=wrong"),
    Ready(
        "container --service box --name box", BOX, "/etc/systemd/system/box.service", "[Service]\\nExecStart=/bin/no"
    ),
)


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    return two_servers(module_servers, package)


def wait_answered(lab: Lab, clients: Newcomers) -> None:
    """Until 50 clients that come from now on are answered."""
    now_ns = time.time_ns()
    Farm(lab).wait("clients are answered", lambda: sum(bool(one.node) for one in clients.since(now_ns)) >= 50)


@pytest.mark.parametrize("ready", READY, ids=lambda one: one.name)
@pytest.mark.rotates(2)
def test_its_clients_are_served_whatever_happens_to_it(lab: Lab, ready: Ready) -> None:
    name, port = ready.name, ready.port
    ctl(lab, "node1", "module", "add", *ready.words.split(), "--vip", str(VIP), "--yes")
    wait_serving(lab, name, *NODES)

    with Newcomers(lab.plan, 0.01, port, ipv6=False) as clients:
        wait_answered(lab, clients)
        here = clients.since(0)[-1].node
        elsewhere = set(NODES) - {here}

        killed, old = time.time_ns(), listening(lab, here, port)
        signal_server(lab, here, port, "KILL")
        Farm(lab).wait("it has ended", lambda: not listening(lab, here, port) & old)
        ended = time.time_ns()
        Farm(lab).wait("it was started again", lambda: bool(listening(lab, here, port) - old), seconds=60)
        wait_serving(lab, name, *NODES)
        # Whom it had accepted when it died is lost; nobody can save those.
        wait_answered(lab, clients)
        assert {one.fate for one in clients.since(killed)} <= {Fate.ANSWERED, Fate.RESET}
        assert {one.fate for one in clients.since(ended)} == {Fate.ANSWERED}

        signal_server(lab, here, port, "STOP")
        stopped = time.time_ns()
        wait_serving(lab, name, *elsewhere)
        Farm(lab).wait("the buckets have moved", lambda: any(one.node in elsewhere for one in clients.since(stopped)))
        away = time.time_ns()
        wait_serving(lab, name, *NODES)
        wait_answered(lab, clients)
        assert {one.fate for one in clients.since(away)} == {Fate.ANSWERED}

        spoil = f"cp {ready.file} /var/tmp/good; echo '{ready.mistake}' >> {ready.file}; systemctl daemon-reload"
        sh(lab, here, spoil)
        signal_server(lab, here, port, "KILL")
        Farm(lab).wait("it pauses", lambda: lab.api(here).module(name).data["fails"], seconds=120)
        paused = time.time_ns()
        wait_answered(lab, clients)
        assert {one.fate for one in clients.since(paused)} == {Fate.ANSWERED}
        sh(lab, here, f"mv /var/tmp/good {ready.file}; systemctl daemon-reload")
        wait_serving(lab, name, *NODES)


def assert_answers(lab: Lab) -> None:
    """The name server answers each of 50 questions, none of which is sent again."""

    async def ask() -> None:
        for _ in range(50):
            async with asyncio.timeout(5):
                await DnsCheck("localhost", str(VIP), 53, None).poll()

    in_namespace(lab.plan.client_hosts[0].namespace, lambda: asyncio.run(ask()))


def test_questions_to_a_name_server_go_to_the_others_when_it_hangs(lab: Lab) -> None:
    plan = ctl(lab, "node1", "module", "add", "dns", "--vip", str(VIP), "--yes")
    assert 'affinity = "packet-id"' in plan
    wait_serving(lab, "dns", *NODES)
    assert_answers(lab)

    sh(lab, "node2", "systemctl kill --signal=STOP named")
    wait_serving(lab, "dns", "node1")

    def owners() -> list[str]:
        members = lab.api("node1").status().data["members"]
        return [one["name"] for one in members for its in one["groups"] if its["group"] == "dns" and its["buckets"]]

    Farm(lab).wait("the buckets have moved, too", lambda: owners() == ["node1"])
    assert_answers(lab)
    wait_serving(lab, "dns", *NODES)


def test_a_job_moves_to_the_other_server_when_it_cannot_start(lab: Lab) -> None:
    for node in NODES:
        sh(lab, node, "systemctl start job")  # As each server does at boot that has it enabled.
    ctl(lab, "node1", "module", "add", *f"light --service job --port {JOB}/tcp --name job --vip {VIP} --yes".split())
    Farm(lab).wait("one serves it", lambda: len(serving(lab, "job")) == 1, seconds=60)
    (first,) = serving(lab, "job")
    Farm(lab).wait("it runs there only", lambda: running(lab) == {first}, seconds=30)

    sh(lab, first, f"sed -i s/{JOB}/wrong/ /etc/systemd/system/job.service; systemctl daemon-reload")
    signal_server(lab, first, JOB, "KILL")
    wait_serving(lab, "job", *(set(NODES) - {first}))
    Farm(lab).wait("it says why", lambda: "status 2" in str(lab.api(first).module("job").data["trouble"]))
    assert "Farm-Connection" in lab.exec("client1", ["curl", "-s", "-m", "5", f"http://{VIP}:{JOB}/"]).stdout

    # Where farmd is gone for good the engine leaves the farm 90 s later. Then nobody is left who would end the job.
    sh(lab, first, f"sed -i s/wrong/{JOB}/ /etc/systemd/system/job.service; systemctl daemon-reload")
    ctl(lab, first, "module", "start", "job")
    (second,) = serving(lab, "job")
    sh(lab, second, "systemctl stop farmd; systemctl stop farm-engine")
    Farm(lab).wait("the first one has it", lambda: lab.api(first).module("job").data["serving"], seconds=60)
    Farm(lab).wait("it runs there only", lambda: running(lab) == {first}, seconds=30)
    sh(lab, second, "systemctl start farmd")
    Farm(lab).wait_serving(NODES, seconds=60)


def running(lab: Lab) -> set[str]:
    """Where the job runs."""
    return {node for node in NODES if listening(lab, node, JOB)}


def test_a_module_waits_for_the_one_that_it_needs_and_others_have_its_clients(lab: Lab) -> None:
    """The module `pages` needs a database, which has no clients of its own."""
    write = """
mkdir /var/tmp/data
echo 'services = ["postgresql@15-main"]' > /var/tmp/data/module.toml
cp -r /etc/farmd/modules/pages /var/tmp/
printf '\\n[[check]]\\nmodule = "data"\\n' >> /var/tmp/pages/module.toml
"""
    if not lab.server("node1").path("/etc/farmd/modules/pages").exists():
        ctl(lab, "node1", *f"module add farm --service pages --name pages --vip {VIP} --yes".split())
    sh(lab, "node1", write)
    ctl(lab, "node1", "module", "add", "/var/tmp/data")
    ctl(lab, "node1", "module", "add", "/var/tmp/pages")
    wait_serving(lab, "pages", *NODES)

    with Newcomers(lab.plan, 0.01, PAGES, ipv6=False) as clients:
        ctl(lab, "node2", "module", "stop", "data")
        wait_serving(lab, "pages", "node1")
        api = lab.api("node2")
        Farm(lab).wait("it says why", lambda: "module data is STOP" in str(api.module("pages").data["waits_for"]))
        wait_answered(lab, clients)
        ctl(lab, "node2", "module", "start", "data")
        wait_serving(lab, "pages", *NODES)
        wait_answered(lab, clients)
        assert {one.fate for one in clients.since(0)} == {Fate.ANSWERED}
