# SPDX-License-Identifier: Apache-2.0
"""Whose buckets another configuration moves: only those of clients whom both serve, and differently."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

from farmd.config.farm.config_id import placement
from farmd.config.farm.values import FarmConfig
from farmd.model.cluster.placement import added, displaced
from farmd.model.network.rules import Affinity, Group, Protocol, Rule
from tests.unit import farms

VIP, OTHER = ip_address("192.0.2.100"), ip_address("192.0.2.101")
KEY = bytes(16)
WEB = Rule(1, "web", VIP, Protocol.TCP, 80, Affinity.CLIENT_IP, 0)
DNS = Rule(2, "dns", VIP, Protocol.UDP, 53, Affinity.CLIENT_IP_PORT, 1)
GROUPS = (Group(0, "default"), Group(1, "names"))


def config(*rules: Rule, drop_without_rule: bool = True) -> FarmConfig:
    return replace(farms.config(), vips=(VIP, OTHER), rules=rules, groups=GROUPS, drop_without_rule=drop_without_rule)


def moved(before: FarmConfig, after: FarmConfig, key: bytes = KEY) -> frozenset[int]:
    return displaced(placement(before, KEY), placement(after, key))


def test_rules_that_come_or_go_move_nobody_else() -> None:
    more = config(WEB, DNS, replace(WEB, index=3, port=8000, last_port=8099), replace(DNS, index=4, vip=OTHER))
    assert moved(config(WEB, DNS), more) == moved(more, config(WEB, DNS)) == frozenset()


def test_clients_that_are_hashed_otherwise_move_their_group() -> None:
    assert moved(config(WEB, DNS), config(replace(WEB, affinity=Affinity.CLIENT_NETWORK), DNS)) == {0}
    assert moved(config(WEB, DNS), config(WEB, replace(DNS, group=0))) == {0}
    assert moved(config(WEB, DNS), config(WEB, DNS), key=bytes(range(16))) == {0, 1}


def test_a_port_that_leaves_a_range_counts() -> None:
    wide = replace(WEB, port=1, last_port=1000)
    split = (replace(wide, last_port=499), replace(WEB, index=3, port=500, affinity=Affinity.CLIENT_IP_PORT, group=1))
    assert moved(config(wide), config(*split, replace(wide, index=4, port=501))) == {1}


def test_ports_without_a_rule_are_in_the_first_group_where_they_are_served() -> None:
    rule = replace(WEB, affinity=Affinity.CLIENT_IP_PORT, group=1)
    assert moved(config(drop_without_rule=False), config(rule, drop_without_rule=False)) == {1}
    assert moved(config(rule, drop_without_rule=False), config(drop_without_rule=False)) == {0}
    assert moved(config(), config(rule)) == frozenset()


def test_what_is_new_is_told_apart() -> None:
    before, after = placement(config(WEB), KEY), placement(config(WEB, DNS), KEY)
    assert added(before, after) == {1}
    assert added(after, before) == frozenset()
