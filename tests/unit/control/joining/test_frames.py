# SPDX-License-Identifier: Apache-2.0
"""Which delivery a network allows, asked through a real bridge that floods, that does not, or that forbids more."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest

from farmd.base.findings.catalogue.changes import VIP_INVALID, VIP_TAKEN
from farmd.base.findings.catalogue.founding import FORWARDED_FRAMES_BLOCKED, NEW_SERVER_NOT_FLOODED
from farmd.base.findings.catalogue.interfaces import VIP_CONFIGURED_ELSEWHERE
from farmd.config.farm import reader
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.control.joining import farm_text, frames
from farmd.daemon.changes.host_rules import check_node_table
from farmd.daemon.changes.reload import Reloader
from farmd.daemon.changes.startup import examine
from farmd.host.net import interfaces
from tests.raising import raises_kind
from tests.support.joining.frames import (
    HERE,
    TEXT,
    THERE,
)
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

FLOOD = reader.parse(TEXT, Path("farm.toml"), host_name="node1")


class Network:
    """Two servers at one switch."""

    def __init__(self, switch: Namespace, here: Namespace, there: Namespace) -> None:
        self._switch, self._here, self._there = switch, here, there
        switch.ip("link add name switch type bridge")
        switch.ip("link set switch up")
        for number, server in enumerate((here, there), start=1):
            switch.wire(f"port{number}", server, "eth0")
            switch.ip(f"link set port{number} master switch")
            server.ip(f"address add 10.1.0.{number}/24 dev eth0")

    def each_port(self, setting: str) -> None:
        for number in (1, 2):
            self._switch.shell(f"bridge link set dev port{number} {setting}")

    def allow_own_addresses_only(self) -> None:
        """As hypervisors do that forbid forged transmits."""
        for number, server in enumerate((self._here, self._there), start=1):
            mac = server.run(interfaces.facts, ["eth0"])[0].mac.hex(":")
            self._switch.shell(f"bridge fdb replace {mac} dev port{number} master static")
        self.each_port("learning off locked on")

    def fitting(self, delivery: Delivery, **how: Any) -> Delivery:
        config = reader.parse(farm_text.with_delivery(TEXT, delivery), Path("farm.toml"), host_name="node1")
        answering = frames.answering(THERE)
        self._there.run(answering.__enter__)
        try:
            return self._here.run(frames.fitting, config, **how)
        finally:
            self._there.run(answering.__exit__, None, None, None)

    def floods(self) -> bool:
        return self._here.run(frames.floods, HERE, THERE, reader.virtual_mac("web"))

    def objections(self, wanted: FarmConfig, now: FarmConfig) -> list[str]:
        """What the first server objects to when `farmctl apply` asks it."""
        return [one.subject for one in self._here.run(examine, wanted, False, now)]

    def check_edit(self, edited: FarmConfig, now: FarmConfig) -> None:
        """As `farmctl apply --dry-run` and `reload` do on the first server."""
        self._here.run(check_node_table, edited, now)

    def reload_faults(self, edited: FarmConfig, now: FarmConfig) -> list[str]:
        reloader = Reloader(None, now, None, None)
        return [one.finding for one in self._here.run(reloader.edit_faults, edited)]

    def own_mac(self) -> bytes:
        return self._here.run(interfaces.facts, ["eth0"])[0].mac


@pytest.fixture
def network() -> Iterator[Network]:
    with Namespace() as switch, Namespace() as here, Namespace() as there:
        yield Network(switch, here, there)


def test_a_switch_that_floods_needs_nothing_else(network: Network) -> None:
    assert network.floods()
    assert network.fitting(Delivery.FLOOD, may_change=True) is Delivery.FLOOD


def test_where_nothing_is_flooded_servers_pass_clients_on(network: Network) -> None:
    network.each_port("flood off")

    assert not network.floods()
    assert network.fitting(Delivery.FLOOD, may_change=True) is Delivery.DIRECTED
    with raises_kind(NEW_SERVER_NOT_FLOODED) as caught:
        network.fitting(Delivery.FLOOD, may_change=False)
    assert caught.value.cause == NEW_SERVER_NOT_FLOODED.text  # Its variant has the same code.


def test_directed_needs_no_foreign_source_address(network: Network) -> None:
    network.each_port("flood off")
    network.allow_own_addresses_only()

    for delivery in (Delivery.FLOOD, Delivery.DIRECTED):
        assert network.fitting(delivery, may_change=True) is Delivery.DIRECTED


def test_a_switch_that_isolates_the_servers_is_refused(network: Network, monkeypatch) -> None:
    network.each_port("isolated on")
    monkeypatch.setattr(frames, "_TRIES", 1)  # No answer can come.

    for delivery in (Delivery.FLOOD, Delivery.DIRECTED):
        with raises_kind(FORWARDED_FRAMES_BLOCKED) as caught:
            network.fitting(delivery, may_change=True)
        assert caught.value.cause == FORWARDED_FRAMES_BLOCKED.text


@pytest.mark.parametrize("asked", ["gateway", "node"])
def test_a_change_to_flood_needs_a_switch_that_floods(network: Network, asked: str) -> None:
    other = replace(FLOOD.me, name="node2", addresses=(THERE,))
    flood = replace(FLOOD, gateway=THERE) if asked == "gateway" else replace(FLOOD, members=(FLOOD.me, other))
    directed = replace(flood, delivery=Delivery.DIRECTED)
    assert network.objections(flood, directed) == []

    network.each_port("flood off")

    assert network.objections(flood, directed) == ['delivery "flood"']
    assert network.objections(flood, flood) == [], "other changes go on"
    assert network.objections(directed, flood) == [], "the way back is open"


@pytest.mark.parametrize("vip", ["10.1.0.255", "10.1.0.0"])
def test_a_server_objects_to_a_vip_that_no_host_can_have(network: Network, vip: str) -> None:
    wanted = replace(FLOOD, vips=(IPv4Address(vip), IPv4Address("10.1.0.254"), IPv4Address("10.2.0.255")))

    assert network.objections(wanted, FLOOD) == [f"VIP {vip}"]
    with raises_kind(VIP_INVALID, vip=vip) as caught:
        network.check_edit(wanted, FLOOD)
    assert "10.1.0.0/24" in caught.value.values["cause"]
    network.check_edit(wanted, wanted)


@pytest.mark.parametrize("spare_bit", [0, 1])
def test_a_server_objects_to_its_own_mac_as_the_virtual_one(network: Network, spare_bit: int) -> None:
    *head, last = network.own_mac()
    mac = bytes((*head, last ^ spare_bit))

    assert network.objections(replace(FLOOD, virtual_mac=mac), FLOOD) == [f"virtual_mac {mac.hex(':')}"]


@pytest.mark.parametrize(("vip", "kind"), [(THERE, VIP_TAKEN), (HERE, VIP_CONFIGURED_ELSEWHERE)])
def test_a_reload_refuses_a_new_vip_that_is_in_use(network: Network, vip: IPv4Address, kind) -> None:
    wanted = replace(FLOOD, vips=(vip,))

    assert network.reload_faults(wanted, FLOOD) == [kind.code]
    assert network.reload_faults(wanted, wanted) == [], "other changes go on"
