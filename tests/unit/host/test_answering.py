# SPDX-License-Identifier: Apache-2.0
"""Somebody takes from a host what its kernel needs to answer clients: farmd mends it, hands over, or says it."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import KernelError
from farmd.config.farm import reader
from farmd.daemon.network import host as hostkeeper
from farmd.daemon.network.host import HostController
from farmd.host.net import interfaces
from farmd.host.vips import setup
from farmd.model.cluster.nodes import MemberState
from farmd.model.cluster.view import weights_table
from tests.support.host.setup import FARM
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

VIPS = ("10.1.0.100", "fd01::100")
DEFAULT = "route add default via 10.1.0.2"


class KeptHost:
    """A host with its keeper, whose seconds a test counts, and a client at the other end of its eth0."""

    def __init__(self, host: Namespace, client: Namespace, folder: Path) -> None:
        self.host, self.client, self.now_s = host, client, 0.0
        self.engine, self.tell = FakeEngine(), MagicMock()
        self.engine.report.return_value = farms.report(farms.view())
        self.config = replace(
            reader.parse(FARM, folder / "farm.toml", host_name="node1"), gateway=ip_address("10.1.0.2")
        )

    def start(self) -> None:
        self._make_keeper()
        assert self.after(2) == (True, "")
        self.tell.reset_mock()

    def restart(self) -> None:
        self.keeper._stop_listening()
        self._make_keeper()

    def _make_keeper(self) -> None:
        facts = self.host.run(interfaces.facts, self.config.interfaces)
        self.keeper = HostController(self.config, bytes(16), None, facts, self.engine, list, self.tell)
        self.keeper._reach = None
        self.keeper._unserved = AsyncMock(silent=(), unreported=())

    def after(self, seconds: int) -> tuple[bool, str]:
        """Whether the engine was told that the host serves, and the problems in `status`."""

        async def look() -> str:
            for _ in range(seconds):
                self.now_s += 1
                await self.keeper.step()
            return "; ".join(problem["text"] for problem in (await self.keeper.show()).problems)

        problems = self.host.run(lambda: asyncio.run(look()))
        return self.engine.ask.call_args.kwargs["serves"], problems

    def answers(self, vip: str) -> bool:
        """Whether the client gets the kernel's refusal from a port of `vip`."""
        mac = self.host.run(interfaces.facts, ["eth0"])[0].mac.hex(":")
        self.client.ip(f"neighbour replace {vip} lladdr {mac} dev eth0")

        def knock() -> bool:
            try:
                socket.create_connection((vip, 9), 2.5).close()
            except OSError as error:
                return isinstance(error, ConnectionRefusedError)
            return True

        return self.client.run(knock)


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KeptHost]:
    with Namespace() as host, Namespace() as client:
        host.wire("eth0", client, "eth0")
        for side, number in ((host, 1), (client, 2)):
            side.ip(f"address add 10.1.0.{number}/24 dev eth0")
            side.ip(f"address add fd01::{number}/64 dev eth0 nodad")
        one = KeptHost(host, client, tmp_path)
        monkeypatch.setattr(hostkeeper, "monotonic", lambda: one.now_s)
        yield one
        one.keeper._stop_listening()


def bounce(kept: KeptHost) -> None:
    """Down and up, as by hand. The IPv6 address is put back, and the link is up when this returns."""
    kept.host.ip("link set eth0 down")
    kept.host.ip("link set eth0 up")
    kept.host.ip("address add fd01::1/64 dev eth0 nodad")
    assert kept.answers(VIPS[0])


@pytest.mark.parametrize("table", ["main", "7"])
def test_a_node_that_loses_its_default_route_hands_over_until_it_is_back(kept: KeptHost, table: str) -> None:
    kept.host.ip(f"rule add from {VIPS[0]} table {table}")
    kept.host.ip(f"{DEFAULT} table {table}")
    kept.start()
    bounce(kept)
    assert kept.after(4) == (True, ""), "a network manager may be at work"
    serves, problems = kept.after(2)
    assert (serves, "lost its IPv4 default route" in problems) == (False, True)
    kept.host.ip(f"{DEFAULT} table {table}")
    assert kept.after(1) == (True, "")
    assert [call.args[0] for call in kept.tell.mock_calls] == ["host.trouble", "host.mended"]


@pytest.mark.parametrize("others", ["are out", "have failed", "have no weight"])
def test_a_node_that_nobody_can_replace_serves_its_neighbours_while_the_fault_lasts(
    kept: KeptHost, others: str
) -> None:
    kept.host.ip(DEFAULT)
    kept.start()
    kept.host.ip("route del default")
    assert not kept.after(7)[0]
    me, view, well = kept.config.me.id, farms.view(), kept.engine.report.return_value
    kept.engine.report.return_value = {
        "are out": replace(well, view=farms.view(frozenset({me}))),
        "have failed": replace(well, peers=tuple(replace(peer, state=MemberState.FAILED) for peer in well.peers)),
        "have no weight": replace(well, view=replace(view, weights=(view.weights[0], weights_table({me: 100})))),
    }[others]
    assert kept.after(1)[0]
    kept.engine.report.return_value = well
    serves, problems = kept.after(1)
    assert (serves, "default route" in problems) == (True, True)
    kept.host.ip(DEFAULT)
    assert kept.after(1) == (True, "")
    kept.host.ip("route del default")
    assert not kept.after(7)[0]


def test_a_node_that_never_had_a_default_route_is_well(kept: KeptHost) -> None:
    kept.start()
    bounce(kept)
    assert kept.after(7) == (True, "")


@pytest.mark.parametrize(
    ("origin", "gateway", "stood_s", "is_missed"),
    [
        ("proto ra expires 4", None, 4, False),
        ("proto ra expires 9000", None, 9000, False),
        ("proto ra expires 1800", None, 2200, True),
        ("proto ra", None, 400, True),
        ("proto ra expires 1800", "fd01::2", 4, True),
        ("proto static", None, 4, True),
    ],
)
def test_an_advertised_default_route_is_missed_only_if_a_router_has_kept_it_up(
    kept: KeptHost, origin: str, gateway: str | None, stood_s: int, is_missed: bool
) -> None:
    kept.config = replace(kept.config, gateway=ip_address(gateway) if gateway else None)
    kept.start()
    for _ in range(2):  # The time between two routes does not count.
        kept.host.ip(f"-6 route add default via fd01::2 {origin}")
        kept.after(1)
        kept.now_s += stood_s
        kept.after(1)
        kept.host.ip("-6 route del default")
        assert ("lost its IPv6 default route" in kept.after(7)[1]) == is_missed
        kept.now_s += 1000


@pytest.mark.parametrize("change", ["route add blackhole 203.0.113.0/24", "route del default"])
def test_routes_that_are_changed_and_still_lead_to_clients_are_no_fault(kept: KeptHost, change: str) -> None:
    kept.host.ip(DEFAULT)
    kept.start()
    if "del" in change:
        kept.host.ip(f"{DEFAULT} table 7")
        kept.host.ip(f"rule add from {VIPS[0]} table 7")
    kept.host.ip(change)
    assert kept.after(7) == (True, "")


def test_a_rule_that_drops_all_answers_from_a_vip_is_a_fault(kept: KeptHost) -> None:
    kept.start()
    kept.host.ip(f"rule add from {VIPS[0]} blackhole")
    assert "cannot answer clients" in kept.after(7)[1]


@pytest.mark.parametrize("doubt", ["no gateway", "narrower route"])
def test_a_node_that_may_not_need_its_default_route_says_so_and_serves_on(kept: KeptHost, doubt: str) -> None:
    kept.host.ip(DEFAULT)
    if doubt == "no gateway":
        kept.config = replace(kept.config, gateway=None)
    else:
        kept.host.ip("route add 10.0.0.0/8 via 10.1.0.2")
    kept.start()
    kept.host.ip("route del default")
    serves, problems = kept.after(7)
    assert (serves, "lost its IPv4 default route" in problems) == (True, True)


def test_routes_have_their_time_to_come_back_after_a_link_was_down(kept: KeptHost) -> None:
    kept.host.ip(DEFAULT)
    kept.start()
    kept.host.ip("link set eth0 down")
    assert kept.after(7) == (True, "eth0 is down, or its cable is out"), "the engine sees that itself"
    bounce(kept)
    assert kept.after(4) == (True, "")


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("sysctl -w net.ipv6.conf.eth0.disable_ipv6=1", "IPv6 is switched off on eth0"),
        ("ip address del fd01::1/64 dev eth0", "lost its route to the network of VIP fd01::100"),
    ],
)
def test_a_node_that_cannot_answer_ipv6_clients_hands_over(kept: KeptHost, command: str, text: str) -> None:
    kept.start()
    kept.host.shell(command)
    serves, problems = kept.after(7)
    assert (serves, text in problems) == (False, True)
    kept.host.shell("sysctl -w net.ipv6.conf.eth0.disable_ipv6=0")
    kept.host.ip("address add fd01::1/64 dev eth0 nodad")
    assert kept.after(1) == (True, "")


def test_a_farm_without_an_ipv6_vip_needs_no_ipv6(kept: KeptHost) -> None:
    kept.config = replace(kept.config, vips=kept.config.vips[:1])
    kept.start()
    kept.host.shell("sysctl -w net.ipv6.conf.eth0.disable_ipv6=1")
    assert kept.after(7) == (True, "")


@pytest.mark.parametrize(
    ("command", "vip"),
    [*((f"route del local {vip} table local", vip) for vip in VIPS), *(("link set eth0 arp off", vip) for vip in VIPS)],
)
def test_a_local_route_and_arp_are_mended(kept: KeptHost, command: str, vip: str) -> None:
    kept.start()
    for _ in range(2):
        kept.host.ip(command)
        assert kept.after(2) == (True, "")
        assert kept.answers(vip)
        assert kept.after(1) == (True, "")
    assert [call.args[0] for call in kept.tell.mock_calls] == ["host.mended"] * 2


@pytest.mark.parametrize("when", ["before the start", "later"])
def test_a_missing_link_local_address_is_added_and_no_client_moves(kept: KeptHost, when: str) -> None:
    """So a farm in which all nodes lack it serves on, too."""
    if when == "later":
        kept.start()
    kept.host.shell("sysctl -w net.ipv6.conf.eth0.addr_gen_mode=1")
    kept.host.ip("-6 address flush dev eth0 scope link")
    if when == "later":
        assert not kept.answers(VIPS[1])
    else:
        kept.start()
    assert kept.after(7) == (True, "")
    assert kept.answers(VIPS[1])
    assert all(call.kwargs["serves"] for call in kept.engine.ask.mock_calls if call.args == ("host",))


def test_a_node_that_cannot_get_a_link_local_address_hands_over(
    kept: KeptHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept.start()
    monkeypatch.setattr(setup, "add_link_local", MagicMock(side_effect=KernelError("eth0", "refused", "")))
    kept.host.ip("-6 address flush dev eth0 scope link")
    serves, problems = kept.after(7)
    assert (serves, "eth0 has no IPv6 link-local address" in problems) == (False, True)


@pytest.mark.parametrize("lacking", ["VIP", "address"])
def test_no_link_local_address_is_added_where_ipv6_is_not_used(kept: KeptHost, lacking: str) -> None:
    kept.host.shell("sysctl -w net.ipv6.conf.eth0.addr_gen_mode=1")
    kept.host.ip("-6 address flush dev eth0" + " scope link" * (lacking == "VIP"))
    if lacking == "VIP":
        kept.config = replace(kept.config, vips=kept.config.vips[:1])
    kept.start()
    assert kept.after(7) == (True, "")
    assert "fe80" not in kept.host.ip("address show eth0")


def test_arp_that_was_always_off_stays_off(kept: KeptHost) -> None:
    kept.host.ip("link set eth0 arp off")
    kept.start()
    assert kept.after(7) == (True, "")
    assert "NOARP" in kept.host.ip("link show eth0")


def test_a_vip_is_put_on_lo_anew_only_once_if_that_does_not_help(kept: KeptHost) -> None:
    kept.start()
    kept.host.ip("rule add pref 9 table local")
    kept.host.ip("rule del pref 0")
    kept.host.ip(f"rule add pref 1 to {VIPS[0]} prohibit")
    serves, problems = kept.after(7)
    assert (serves, "no local route for VIP 10.1.0.100" in problems) == (False, True)
    assert [call.args[0] for call in kept.tell.mock_calls] == ["host.mended", "host.trouble"]


def test_a_restart_of_farmd_does_not_forget_a_lost_route_unless_a_person_follows_the_advice(kept: KeptHost) -> None:
    kept.host.ip(DEFAULT)
    kept.start()
    kept.host.ip("route del default")
    assert not kept.after(7)[0]
    for _ in range(2):
        kept.restart()
        serves, problems = kept.after(1)
        assert (serves, "lost its IPv4 default route" in problems) == (False, True), "not for a moment"
    (fault,) = kept.keeper._answers.faults
    Path(fault.remedy.partition(" remove ")[2].removesuffix(" and restart farmd")).unlink()
    kept.restart()
    assert kept.after(7) == (True, "")


def test_a_route_that_is_lost_while_no_farmd_runs_is_missed(kept: KeptHost) -> None:
    kept.host.ip(DEFAULT)
    kept.start()
    kept.host.ip("route del default")
    kept.restart()
    assert not kept.after(7)[0]


def test_a_node_hands_over_while_a_blackhole_replaces_the_local_route_of_a_vip(kept: KeptHost) -> None:
    kept.start()
    kept.host.ip(f"route replace blackhole {VIPS[0]} table local")
    serves, problems = kept.after(7)
    assert (serves, "no local route" in problems) == (False, True)
    kept.host.ip(f"route flush {VIPS[0]} table local")
    assert kept.after(7) == (True, "")
    assert kept.answers(VIPS[0])


@pytest.mark.parametrize(("dropped", "is_told"), [("fd01::/64", True), ("10.1.0.0/25", True), ("10.1.0.101", False)])
def test_a_blackhole_for_a_vips_network_is_told_but_not_for_a_host(kept: KeptHost, dropped: str, is_told: bool) -> None:
    kept.start()
    kept.host.ip(f"route add blackhole {dropped} metric 1")
    serves, problems = kept.after(7)
    assert (serves, "drops this node's answers" in problems) == (True, is_told)
    kept.host.ip(f"route del blackhole {dropped} metric 1")
    assert kept.after(1) == (True, "")


def wait_for_neighbour(kept: KeptHost, router: str, state: str) -> None:
    deadline_s = time.monotonic() + 10
    while state not in str(kept.host.ip(f"neighbour show {router}")):
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def ask_in_vain(kept: KeptHost, router: str) -> None:
    for table in ("arp_cache", "ndisc_cache"):
        kept.host.ip(f"ntable change name {table} dev eth0 retrans 50")
    kept.host.ip(f"neighbour replace {router} dev eth0 use")
    wait_for_neighbour(kept, router, "FAILED")


@pytest.mark.parametrize(
    ("router", "route"),
    [
        ("10.1.0.77", "default via 10.1.0.77 table 7"),
        ("10.1.0.77", "default nexthop via 10.1.0.2 nexthop via 10.1.0.77"),
        ("fd01::77", "default via fd01::77"),
        ("fd01::77", "0.0.0.0/0 via inet6 fd01::77"),
    ],
)
def test_status_names_a_silent_router_until_it_is_back(kept: KeptHost, router: str, route: str) -> None:
    kept.host.ip(f"rule add from {VIPS[0]} table 7")
    kept.host.ip(f"route add {route}")
    kept.start()
    ask_in_vain(kept, router)
    assert kept.after(4) == (True, "")
    text = f"the router {router} does not answer on eth0, so clients behind it get no answer from this node"
    for _ in range(2):  # The first look of each round finds FAILED, the second INCOMPLETE.
        assert kept.after(2) == (True, text)
        wait_for_neighbour(kept, router, "FAILED")
    kept.client.ip(f"address add {router} dev eth0 nodad")
    kept.after(1)
    wait_for_neighbour(kept, router, "lladdr")
    assert kept.after(1) == (True, "")


@pytest.mark.parametrize("routes", [["via fd01::77 proto ra"], ["via fd01::2 metric 1", "via fd01::77 metric 2"]])
def test_a_silent_router_is_no_fault_if_it_is_a_stranger_or_a_spare(kept: KeptHost, routes: list[str]) -> None:
    for route in routes:
        kept.host.ip(f"route add default {route}")
    kept.start()
    ask_in_vain(kept, "fd01::77")
    assert kept.after(7) == (True, "")
