# SPDX-License-Identifier: Apache-2.0
"""What farmd tells of services that nobody serves on this server."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, call

import pytest

from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Delivery
from farmd.daemon.network.host import HostController
from farmd.daemon.network.probes import address_conflicts, listeners
from farmd.daemon.network.probes.address_conflicts import AddressConflicts
from farmd.daemon.network.probes.listeners import UnservedRules
from farmd.daemon.runtime import offenders
from farmd.daemon.runtime.controller import StepResult
from farmd.daemon.runtime.engine_client import EngineClient
from farmd.daemon.runtime.offenders import Offenders
from farmd.host.frames import reach
from farmd.host.net.listeners import Listener
from farmd.model.cluster.view import View, successor
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.unit import farms

WEB = Rule(1, "web", farms.VIP4, Protocol.TCP, 80, Affinity.CLIENT_IP, 0)


class SilentEngine(EngineClient):
    """Says what a test wants."""

    def __init__(self, view: View) -> None:
        self.said = farms.report(view)
        self.asked: list[tuple[str, Any]] = []
        self.known: set[int] = set()
        """Rules for which somebody has listened, so it misses them if it is asked about them."""

    async def report(self) -> EngineReport:
        return self.said

    async def ask(self, what: str, **arguments: Any) -> None:
        self.asked.append((what, arguments))
        self.said = replace(self.said, missing=self.said.missing | dict.fromkeys(self.known & {*arguments["rules"]}, 1))


def test_a_service_is_back_when_somebody_listens_and_not_when_its_clients_have_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listeners, "refusal", AsyncMock(return_value=ConnectionRefusedError()))
    view = farms.view()
    engine, there = SilentEngine(view), [Listener(Protocol.TCP, farms.VIP4, 80)]
    told: list[tuple[str, Any]] = []

    def tell(kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        told.append((kind, data))
        assert "web" in text

    config = replace(farms.config(), rules=(WEB,))
    rules = UnservedRules(config, None, engine, lambda: there, tell)

    def look() -> list[str]:
        told.clear()
        asyncio.run(rules.poll())
        assert all(data == {"rule": "web"} for _, data in told)
        return [kind for kind, _ in told]

    assert look() == []
    there.clear()
    engine.said = replace(farms.report(view), deadline_ns=0)
    assert look() == [], "a server that is cut off has no clients"
    engine.said = farms.report(view)
    assert look() == ["service.silent"]
    assert engine.asked == [("silent", {"rules": [1]})], "the other servers learn it, too"
    engine.said = farms.report(successor(view, view.ballot, view.members, drained=frozenset({config.me.id})))
    assert look() == [], "its clients are elsewhere, and still nobody listens"
    engine.asked.clear()
    engine.said = farms.report(None)
    assert (look(), len(engine.asked)) == ([], 1), "before they let it in, the others learn what it cannot serve"
    there.append(Listener(Protocol.TCP, farms.VIP4, 80))
    assert look() == ["service.heard"]


def test_all_ports_of_a_dead_application_are_missed_and_told_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client showed that one of them is dead, and now they all go elsewhere."""
    monkeypatch.setattr(listeners, "refusal", AsyncMock(return_value=ConnectionRefusedError()))
    config, view = farms.config(), farms.view()
    tell = MagicMock()
    engine = SilentEngine(successor(view, view.ballot, view.members, drained=frozenset({config.me.id})))
    engine.said, engine.known = replace(engine.said, missing={1: 1}), {1, 2, 3}
    rules = UnservedRules(config, None, engine, list, tell)
    for _ in range(2):
        asyncio.run(rules.poll())
    assert engine.asked == [("silent", {"rules": [1, 2]})], "`api` is another application"

    engine.said = replace(farms.report(view), missing={1: 1, 2: 1})
    asyncio.run(rules.poll())
    assert ([rule.name for rule in rules.silent], rules.unreported) == (["web", "web6", "api"], ())
    assert tell.mock_calls == []


@pytest.mark.parametrize(
    ("answer", "is_missed"), [(ConnectionRefusedError(), True), (None, False), (TimeoutError(), False)]
)
async def test_a_service_that_has_never_run_here_is_missed_if_its_port_refuses_connections(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, answer: OSError | None, is_missed: bool
) -> None:
    """Else this node would refuse its share of the clients, and all of them while the others' service restarts."""
    monkeypatch.setattr(listeners, "refusal", AsyncMock(return_value=answer))
    filter_, config = MagicMock(), replace(farms.config(tmp_path), rules=(WEB,))
    engine = SilentEngine(farms.view())
    await UnservedRules(config, filter_, engine, list, MagicMock()).poll()
    assert filter_.generations.set_listened.mock_calls == [call(WEB.index, True)] * is_missed


def test_who_says_that_vips_are_at_the_farms_other_virtual_mac_is_named_unless_the_farm_moves_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 100.0
    for module in (address_conflicts, offenders):
        monkeypatch.setattr(module, "monotonic", lambda: now_s)
    config = farms.config()
    assert config.spare_mac is not None
    engine = SilentEngine(farms.view())
    found = AddressConflicts(config, (), engine, lambda *_: None)
    foreign, doubtful = (farms.VIP4, b"foreign"), (farms.VIP4, config.spare_mac)

    assert found._foreign_claims({foreign, doubtful}) == {foreign}
    now_s += 6
    assert found._foreign_claims(set()) == {doubtful}
    assert found._foreign_claims({doubtful}) == set()
    found.config = replace(config, virtual_mac=config.spare_mac)
    now_s += 6
    assert found._foreign_claims(set()) == set()


def test_the_farms_own_virtual_mac_is_not_called_another_host() -> None:
    """The VIPs have moved to the spare MAC. The engine of a node whose farmd is dead still announces the usual one."""
    config = farms.config()
    assert config.spare_mac is not None
    found = AddressConflicts(config, (), MagicMock(), lambda *_: None)
    found.config = replace(config, virtual_mac=config.spare_mac)
    assert "another host" not in found.finding((farms.VIP4, config.virtual_mac)).text
    assert "farmd runs on every node" in found.finding((farms.VIP4, config.virtual_mac)).remedy
    assert "another host" in found.finding((farms.VIP4, b"foreign")).text


@pytest.mark.parametrize("bridges", [(), (("eth0", "br1"),)])
def test_the_switch_is_not_blamed_for_frames_that_a_bridge_takes(monkeypatch: pytest.MonkeyPatch, bridges) -> None:
    now_s = 0.0
    monkeypatch.setattr("farmd.host.frames.reach.time", MagicMock(monotonic=lambda: now_s))
    keeper: Any = object.__new__(HostController)
    keeper._config, keeper._isolation = farms.config(), ""
    keeper._moves, keeper._emit, keeper._bridges = Offenders(1.0), MagicMock(), bridges
    keeper._usual_mac = keeper._config.virtual_mac
    keeper._reach = reach.Reach(keeper._config.virtual_mac, b"spare!", b"key")
    wire, peer = MagicMock(), reach.FrameSigner(b"key")
    keeper._reach._wires = [(wire, b"node 1")]

    for _ in range(15):
        now_s += 1
        wire.recv.side_effect = [peer.frame(b"\xff" * 6, b"node 2"), BlockingIOError]
        asyncio.run(keeper._stay_reachable())

    assert keeper._is_deaf is not bool(bridges)


@pytest.mark.parametrize("failing", ["look", "rivals"])
async def test_a_keeper_that_begins_again_after_a_surprise_listens_again(
    monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    """Its sockets hold the VIPs' multicast groups. Without them a switch that snoops brings no IPv6 client here."""
    keeper = HostController(farms.config(), farms.KEY, None, (), MagicMock(), list, MagicMock())
    keeper._good, surprise = MagicMock(), OSError("no descriptor")
    monkeypatch.setattr(
        keeper, "step", AsyncMock(side_effect=surprise if failing == "look" else None, return_value=StepResult())
    )
    monkeypatch.setattr(keeper._conflicts, "run", AsyncMock(side_effect=surprise))

    with pytest.raises(ExceptionGroup) as failed:
        await asyncio.wait_for(keeper.run(), 30)

    assert surprise in failed.value.exceptions
    assert keeper._good is None, "the next look would take the host for set up"


async def test_a_deaf_node_names_every_way_out() -> None:
    keeper = HostController(farms.config(), farms.KEY, None, (), MagicMock(), list, MagicMock())
    keeper._is_deaf = True

    (problem,) = (await keeper.show()).problems

    for way in ("farmctl rollback", 'virtual_mac = "02:fa:12:00:00:03"', 'delivery = "directed"'):
        assert way in problem["next_step"]


def test_a_farm_that_has_moved_back_blames_nobody(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    now_s, config = 100.0, farms.config(tmp_path)
    for module in (address_conflicts, offenders):
        monkeypatch.setattr(module, "monotonic", lambda: now_s)
    assert config.spare_mac is not None
    keeper = HostController(config, bytes(16), None, (), AsyncMock(), list, MagicMock())
    keeper._reach = wire = MagicMock(is_quiet=False, is_lost=False)
    claim = {(farms.VIP4, config.spare_mac)}
    keeper._impostors.see("10.0.0.9")
    keeper._conflicts._foreign_claims({*claim})  # A peer moves first.
    for mac, problems in ((config.spare_mac, 1), (config.virtual_mac, 0)):
        wire.poll.return_value = mac
        asyncio.run(keeper._stay_reachable())
        assert len(asyncio.run(keeper.show()).problems) == problems
    keeper._conflicts._foreign_claims({*claim})  # A peer moves back last.
    now_s += 6
    assert keeper._conflicts._foreign_claims({*claim}) == set()
    now_s += 6
    assert keeper._conflicts._foreign_claims(set()) == claim, "a claim long after the move counts"


def test_nodes_with_the_same_mac_are_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    config, routes = replace(farms.config(tmp_path), delivery=Delivery.DIRECTED), MagicMock()
    monkeypatch.setattr("farmd.cluster.filter.routes.KernelRoutes", lambda _: routes)
    keeper = HostController(config, bytes(16), None, (), AsyncMock(), list, MagicMock())
    routes.mac_at.return_value = bytes(6)
    assert not asyncio.run(keeper.show()).problems, "unknown addresses are not the same"
    routes.mac_at.return_value = bytes.fromhex("020000000007")
    (problem,) = asyncio.run(keeper.show()).problems
    first, second = (node.name for node in config.nodes if node != config.me)
    assert problem["severity"] == "error"
    assert problem["text"].startswith(f"{first} and {second} have the same MAC address 02:00:00:00:00:07")
