# SPDX-License-Identifier: Apache-2.0
"""A server connects to the next one as clients do, and sees whether its firewall drops them."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.net.tcp_probe import refusal
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.network.probes import firewall
from farmd.daemon.network.probes.firewall import FirewallMonitor, others_in_ring_order, served_ports
from farmd.interfaces.doctor import ask_farm, examine
from farmd.interfaces.doctor.finding import Diagnosis, Level
from farmd.status.diagnosis import ClusterDiagnosis
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.waiting import in_background

NAMES = ("node1", "node3")


class Nodes:
    """The server before this one has found out that this one's port 81 is closed, and one of its own."""

    async def call(self, *_: object, **__: object) -> Any:
        found = [firewall._closed_port(name, 81) | {"why": f"{name} is closed"} for name in NAMES]
        return SimpleNamespace(data={"ports": found})


def problems_with(port: int, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What a server says after some looks at the next one, which serves `port` of this host."""
    monkeypatch.setattr(FirewallMonitor, "first_s", 0.0)
    monkeypatch.setattr(FirewallMonitor, "every_s", 0.01)
    monkeypatch.setattr(firewall, "_AGAIN_S", 0.0)
    monkeypatch.setattr(firewall, "_ANSWER_S", 0.2)
    whole = farms.config()
    members = (whole.me, replace(whole.members[1], addresses=(ip_address("127.0.0.1"),)), whole.members[2])
    config = replace(whole, members=members, rules=(replace(whole.rules[0], port=port),))
    told: list[str] = []

    async def look() -> list[str]:
        watch = FirewallMonitor(config, FakeEngine(), Nodes(), lambda kind, *_: told.append(kind))
        async with in_background(watch.run()):
            await asyncio.sleep(1.0)
        return [one.text for one in (await watch.show()).findings]

    *problems, here = asyncio.run(look())
    assert here.startswith("another node cannot connect to node1 on tcp port 81")
    assert told == ["port.closed"] * len(problems)
    return problems


def test_packets_that_are_dropped_are_told_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):  # From then on the kernel drops what comes, as a firewall does.
            one = stack.enter_context(socket.socket())
            one.setblocking(False)
            one.connect_ex(full.getsockname())
        (problem,) = problems_with(full.getsockname()[1], monkeypatch)
    assert problem.startswith("another node cannot connect to node2 on tcp port ")


def test_a_port_that_answers_or_refuses_is_no_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    """A service may listen on the VIP alone."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert problems_with(port, monkeypatch) == []
    assert problems_with(port, monkeypatch) == []


async def test_the_service_sees_no_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        assert await refusal(ip_address("127.0.0.1"), server.getsockname()[1], 3.0) is None
        with pytest.raises(BlockingIOError):
            server.accept()


def test_each_node_looks_at_the_next_one_that_serves() -> None:
    config, report = farms.config(), farms.report(farms.view(drained=frozenset({farms.NODES[1]})))
    last = replace(config, me=config.members[2])

    assert [one.name for one in others_in_ring_order(config, report)] == ["node2", "node3"]
    assert [one.name for one in others_in_ring_order(last, report)] == ["node1", "node2"]
    assert served_ports(config, report, config.members[0]) == [80, 8080]
    assert served_ports(config, report, config.members[1]) == []


def test_the_port_of_a_mirror_module_is_tried_on_its_standby_too() -> None:
    module = ModuleConfig("heavy", Path("heavy"), ModuleMode.MIRROR, pair=PairConfig(NAMES, ("/srv/db",)))
    config = replace(farms.config(), modules=(module,))
    report = farms.report(farms.view(drained=frozenset(farms.NODES[1:])))
    assert [served_ports(config, report, member) for member in config.members[1:]] == [[], [8080]]


def test_the_doctor_repeats_what_status_says_about_a_firewall(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = firewall._finding(firewall._closed_port("node2", 5432)).as_problem()
    store = {"severity": "error", "text": "full", "next_step": "Fix", "order": "third-vote"}
    health = ClusterDiagnosis(problems=[{"severity": "error", "text": "another one"}, problem, store])
    monkeypatch.setattr(ask_farm, "cluster_verdict", lambda _: health)

    assert list(examine.of_cluster(farms.config(), has_failed=True)) == [
        Diagnosis("firewall", Level.FAIL, problem["text"], problem["next_step"]),
        Diagnosis("third-vote", Level.FAIL, "full", "Fix"),
    ]


def test_a_port_that_nat_passes_on_only_for_the_vip_is_named_as_untested() -> None:
    """The other server is refused at this server's own address, whatever the firewall does with clients."""
    whole = farms.config()
    config = replace(whole, me=replace(whole.me, addresses=(ip_address("127.0.0.1"),)), rules=())

    async def warnings(port: int) -> list[str]:
        watch = FirewallMonitor(config, FakeEngine(), Nodes(), Mock(), lambda: [Mock(address=farms.VIP4, port=port)])
        await watch._check_ports()
        return [one.text for one in (await watch.show()).findings if one.kind.severity == "warning"]

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert asyncio.run(warnings(port)) == []
    (text,) = asyncio.run(warnings(port))
    assert text.endswith(f"lets clients reach tcp port {port} behind NAT")


@pytest.mark.parametrize("accepts_itself", [True, False])
def test_a_port_that_twice_refuses_only_the_other_server_has_a_firewall(
    accepts_itself: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = replace(farms.config(), rules=farms.config().rules[:1])
    outside = FirewallMonitor(config, FakeEngine(), Nodes(), Mock())
    nodes = Mock()
    inside = FirewallMonitor(replace(config, me=config.members[1]), FakeEngine(), nodes, Mock())

    async def look(*, is_new: bool) -> list[str]:
        monkeypatch.setattr(firewall, "refusal", knock := AsyncMock(return_value=ConnectionRefusedError()))
        if is_new:
            await outside._check_ports()
        nodes.call = AsyncMock(return_value=Mock(data={"ports": (await outside.show()).data}))
        knock.return_value = None if accepts_itself else knock.return_value
        await inside._check_ports()
        return [one.text[:27] for one in (await inside.show()).findings]

    found = [asyncio.run(look(is_new=is_new)) for is_new in (True, False, True)]
    assert found == [[], [], ["node2 refuses another node "] * accepts_itself]


@pytest.mark.parametrize("second", [True, False])
async def test_a_mirrors_port_that_is_silent_twice_is_named(monkeypatch: pytest.MonkeyPatch, second: bool) -> None:
    module = ModuleConfig("heavy", Path("heavy"), ModuleMode.MIRROR, pair=PairConfig(NAMES, ("/srv/db",)))
    monkeypatch.setattr(firewall, "_is_dropped", AsyncMock(side_effect=[True, second]))
    watch = FirewallMonitor(farms.config(), FakeEngine(), Nodes(), Mock())

    found = await watch._try_mirror(module)
    assert (found is not None and "TCP port 7800 of node3" in found.text) is second
