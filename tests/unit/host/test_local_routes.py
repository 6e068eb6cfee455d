# SPDX-License-Identifier: Apache-2.0
"""Programs on a server that has a VIP, and whose service runs on its neighbour."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.config.module.values import ModuleConfig, ModuleMode, ModuleRule
from farmd.daemon.network import setup as node_setup
from farmd.host.net import interfaces
from farmd.host.vips import local_routes
from farmd.host.vips.local_routes import WayOut
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.unit import farms
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

VIPS = [ip_address("10.1.0.100"), ip_address("fd01::100")]
RULES = [
    Rule(index, f"db{index}", vip, Protocol.TCP, 5432, Affinity.CLIENT_IP, 1) for index, vip in enumerate(VIPS, start=1)
]
LOCAL = "from all lookup local"


@dataclass
class Pair:
    """Two servers with the same VIPs on lo."""

    here: Namespace
    other: Namespace
    way: WayOut

    def follow(self, *rules: Rule, unsure: Sequence[Rule] = ()) -> None:
        self.here.run(local_routes.follow, rules, self.way, unsure)

    def rules(self, *options: str) -> list[str]:
        """Those that are asked before all others, in order."""
        lines = self.here.ip(" ".join((*options, "rule"))).splitlines()
        return [line.removeprefix("0:").strip() for line in lines if line.startswith("0:")]

    def reaches(self, rule: Rule, port: int = 5432) -> str:
        """Where a program here gets to that connects to the VIP: `here`, `other`, or nowhere."""
        return self.here.run(_ask, str(rule.vip), port)


def _listen(port: int) -> socket.socket:
    return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)


def _ask(address: str, port: int) -> str:
    try:
        with socket.create_connection((address, port), 2) as made:
            return "here" if made.getsockname()[0] == address else "other"
    except OSError:
        return "nowhere"


@pytest.fixture
def pair() -> Iterator[Pair]:
    with Namespace() as here, Namespace() as other:
        here.wire("eth0", other, "eth0")
        for number, host in enumerate((here, other), start=1):
            host.shell("sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2")
            host.shell("sysctl -qw net.ipv4.conf.all.rp_filter=1")
            host.ip(f"addr add 10.1.0.{number}/24 dev eth0")
            host.ip(f"addr add fd01::{number}/64 dev eth0")
            for vip in VIPS:
                host.ip(f"addr add {vip}/{vip.max_prefixlen} dev lo")
        mac = other.run(interfaces.facts, ["eth0"])[0].mac
        with other.run(partial(_listen, 5432)):
            yield Pair(here, other, WayOut(["eth0"], (), mac))


def test_a_service_elsewhere_is_reached_at_its_vip(pair: Pair) -> None:
    assert [pair.reaches(rule) for rule in RULES] == ["nowhere"] * 2
    pair.follow(*RULES)
    assert [pair.reaches(rule) for rule in RULES] == ["other"] * 2
    with pair.here.run(partial(_listen, 81)):
        assert pair.reaches(RULES[0], 81) == "here"

    pair.follow(unsure=RULES)
    assert pair.reaches(RULES[0]) == "other"

    waiting = [pair.here.run(socket.create_connection, (str(vip), 5432), 5) for vip in VIPS]
    pair.follow()
    for one in waiting:
        with one, pytest.raises(ConnectionAbortedError):
            one.recv(1)
    with pair.here.run(partial(_listen, 5432)):
        assert [pair.reaches(rule) for rule in RULES] == ["here"] * 2
    assert (pair.rules(), pair.rules("-6")) == ([LOCAL], [LOCAL])
    assert pair.here.ip("neigh show nud permanent") == ""


def test_a_booting_server_leads_its_programs_out_and_a_restart_of_farmd_does_not(
    pair: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = tuple(ModuleRule(one.name, one.vip, one.protocol, one.ports) for one in RULES)
    module = ModuleConfig("heavy", Path(), ModuleMode.LIGHT, vips=tuple(VIPS), rules=wanted)
    assert pair.way.mac is not None
    config = replace(farms.config(tmp_path), vips=tuple(VIPS), rules=tuple(RULES), modules=(module,))
    config = replace(config, virtual_mac=pair.way.mac)
    monkeypatch.setattr(node_setup, "Filter", MagicMock())
    set_up = partial(pair.here.run, node_setup.set_up, config, MagicMock(waits=False, serving=None))
    set_up()
    assert pair.rules() == [LOCAL], "the VIPs were there, so the module may serve here"

    for vip in VIPS:
        pair.here.ip(f"addr del {vip}/{vip.max_prefixlen} dev lo")
    set_up()
    assert all(str(vip) in pair.here.ip("addr show dev lo") for vip in VIPS)
    assert [pair.reaches(rule) for rule in RULES] == ["other"] * 2


def test_a_container_reaches_it_too(pair: Pair) -> None:
    with Namespace() as container:
        pair.here.wire("docker0", container, "eth0")
        pair.here.ip("addr add 172.17.0.1/24 dev docker0")
        pair.here.shell("sysctl -qw net.ipv4.ip_forward=1")
        pair.here.shell("nft add table nat")
        pair.here.shell("nft add chain nat out { type nat hook postrouting priority 100 ; }")
        pair.here.shell("nft add rule nat out oifname eth0 masquerade")
        container.ip("addr add 172.17.0.2/24 dev eth0")
        container.ip("route add default via 172.17.0.1")
        asks = partial(container.run, _ask, str(VIPS[0]), 5432)
        assert asks() == "nowhere"
        pair.follow(*RULES)
        assert asks() == "other"


@pytest.mark.parametrize(
    "left",
    [
        ["rule add priority 0 lookup local protocol 4"],
        ["rule add priority 0 lookup local protocol 4", "rule del priority 0 lookup local protocol kernel"],
        ["rule add priority 0 lookup local protocol 3"],
    ],
    ids=["before", "between", "by somebody"],
)
def test_this_server_stays_reachable_whatever_was_left_half_done(pair: Pair, left: list[str]) -> None:
    for command in left:
        pair.here.ip(command)
    pair.follow(*RULES)
    ours, last = pair.rules()
    assert "goto 4804" in ours
    assert last == LOCAL
    pair.follow()
    assert pair.rules() == [LOCAL]
