# SPDX-License-Identifier: Apache-2.0
"""Delivery external in farm.toml, in the doctor and in explanations."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from ipaddress import IPv4Address, ip_address
from pathlib import Path

import pytest

from farmd.cluster.engine.config_store import ConfigStore, EngineStart, KeyedConfig
from farmd.cluster.engine.filter_controls import FilterControls
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.cluster.filter import lone_fence
from farmd.config.farm.values import Delivery, Listen, dropped_services
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.network.fence import BalancerFence
from farmd.daemon.policy.explain import explain
from farmd.interfaces.doctor import behind_balancer
from farmd.interfaces.doctor.facts import HealthFacts, VipFacts
from farmd.interfaces.doctor.finding import Level
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.question import Question
from farmd.model.network.rules import Rule
from tests.support.config.farm_file_problems import GOOD, problems
from tests.unit import farms
from tests.unit.alone import write_farm
from tests.unit.farms import parse

EXTERNAL = GOOD.replace('name = "web"\n', 'name = "web"\ndelivery = "external"\n', 1)


def test_external_serves_health_urls_and_leaves_vips_to_the_balancer() -> None:
    config = parse(EXTERNAL)
    assert config.delivery is Delivery.EXTERNAL
    assert not config.filters
    assert config.health == Listen(IPv4Address(0), 4806)
    assert config.vips == (ip_address("10.77.0.100"),)
    assert config.host_vips == ()


def test_a_vip_that_packets_keep_is_put_on_the_host() -> None:
    config = parse(EXTERNAL.replace('"10.77.0.100"\n', '"10.77.0.100"\non_host = true\n', 1))
    assert config.host_vips == config.vips


def test_other_deliveries_have_filter_and_vips_and_health_urls_on_request() -> None:
    config = parse(GOOD)
    assert config.filters
    assert config.host_vips == config.vips
    assert config.health is None
    assert parse(GOOD + "[health]\n").health == Listen(IPv4Address(0), 4806)
    assert parse(GOOD + '[health]\nlisten = "[::1]:8001"\n').health == Listen(ip_address("::1"), 8001)


def test_a_vip_may_be_a_nodes_own_address_only_where_nothing_filters() -> None:
    own = EXTERNAL.replace("10.77.0.100", "10.77.0.11")
    assert parse(own).vips == (ip_address("10.77.0.11"),)
    assert "is an address of node" in problems(own.replace('delivery = "external"\n', ""))[0]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            GOOD.replace('"10.77.0.100"\n', '"10.77.0.100"\non_host = false\n', 1),
            '14:1: "on_host" is for delivery "external"; with "flood" a VIP is on every node.',
        ),
        (EXTERNAL + '[health]\nlisten = "0.0.0.0:80"\n', '29:10: rule "web" uses port 80 already.'),
        (
            EXTERNAL + '[metrics]\nlisten = "127.0.0.1:4806"\n[health]\n',
            "30:2: [metrics] uses port 4806 already.",
        ),
        (
            EXTERNAL + '[health]\nlisten = "here"\n',
            '29:10: "listen" in [health] is "here", not an IP address and a port.',
        ),
        (EXTERNAL + '[health]\nlistn = "0.0.0.0:1"\n', '29:1: unknown key "listn" in [health]. Did you mean "listen"?'),
        (
            EXTERNAL.replace('"external"', '"externl"'),
            '3:12: "delivery" in [farm] is "externl". Did you mean "external"?',
        ),
    ],
)
def test_errors_have_their_place(text: str, problem: str) -> None:
    assert any(problem in found for found in problems(text)), problems(text)


def test_people_are_told_which_servers_a_change_takes_out_of_the_farm() -> None:
    flood = farms.config()
    node3 = replace(flood.members[2], id=NodeId(7))
    assert needing_new_engine(flood, replace(flood, delivery=Delivery.DIRECTED)) == []
    assert needing_new_engine(flood, replace(flood, delivery=Delivery.EXTERNAL)) == ["node1", "node2", "node3"]
    assert needing_new_engine(flood, replace(flood, farm="other")) == ["node1", "node2", "node3"]
    assert needing_new_engine(flood, replace(flood, members=(*flood.members[:2], node3))) == ["node3"]
    assert needing_new_engine(flood, replace(flood, port=4900, vips=flood.vips[:1], members=flood.members[:2])) == []


def test_people_are_told_what_a_change_stops_to_serve() -> None:
    """A port that another rule takes over, or two neighbours together, is still served."""
    before = farms.config()
    first = replace(before.rules[0], port=80, last_port=89)
    halves = replace(first, last_port=84), replace(first, port=85)

    def ended(*rules: Rule) -> list[str]:
        return dropped_services(replace(before, rules=(first,)), replace(before, rules=rules))

    assert ended(*reversed(halves)) == ended(replace(first, last_port=None, port=1), first) == []
    assert ended() == [f"{first.vip}:80-89/tcp"]
    assert ended(replace(first, port=81, last_port=84)) == [f"{first.vip}:80/tcp", f"{first.vip}:85-89/tcp"]


def test_a_port_without_a_rule_ends_only_when_such_ports_are_dropped() -> None:
    strict = farms.config()
    lax = replace(strict, drop_without_rule=False)

    assert dropped_services(lax, replace(lax, rules=())) == dropped_services(strict, lax) == []
    assert f"{strict.vips[0]}:0-79/tcp" in dropped_services(lax, strict)


def test_a_node_that_cannot_load_the_fence_says_so(tmp_path: Path) -> None:
    database = ModuleConfig("db", Path(), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv",)))
    config = replace(parse(EXTERNAL), pin_dir=tmp_path / "on-no-bpffs")
    assert not asyncio.run(BalancerFence(config).show()).problems

    part = BalancerFence(replace(config, modules=(database,)))
    (problem,) = asyncio.run(part.show()).problems
    assert part.fence is None
    assert "no fence in the kernel" in problem["text"]
    assert "not on a bpffs" in problem["text"]
    assert FilterControls.open(config) == FilterControls(), "the engine starts without it"
    assert behind_balancer.check_fence(lone_fence.is_pinned_in(config.pin_dir), running=True).level is Level.WARN


def test_an_explanation_says_who_decides() -> None:
    config = replace(farms.config(), delivery=Delivery.EXTERNAL)
    question = Question(ip_address("203.0.113.7"))
    told = explain(config, bytes(16), farms.report(farms.view()), question, None, 0)
    assert (told["owner"], told["proof"]) == (None, None)
    assert told["why"].startswith("no filter: a load balancer outside decides")


@pytest.mark.parametrize(
    ("facts", "running", "level", "words"),
    [
        (HealthFacts("u", 200, "node1 takes new clients", 0), True, Level.OK, "says 200"),
        (HealthFacts("u", 503, "node1 is drained", 0), True, Level.WARN, "says 503: node1 is drained"),
        (HealthFacts("u", None, "", errno.ECONNREFUSED), False, Level.OK, "serves it when it starts"),
        (HealthFacts("u", None, "", errno.ECONNREFUSED), True, Level.FAIL, "does not answer"),
        (HealthFacts("u", None, "", errno.ETIMEDOUT), False, Level.FAIL, "does not answer"),
    ],
)
def test_the_doctor_asks_the_health_url(facts: HealthFacts, running: bool, level: Level, words: str) -> None:
    found = behind_balancer.check_health(facts, running)
    assert found.level is level
    assert words in found.text


def test_the_doctor_knows_where_a_vip_belongs() -> None:
    vip = ip_address("10.77.0.100")
    here, absent = VipFacts(vip, ("lo",), ()), VipFacts(vip, (), ())
    assert behind_balancer.check_vip(here, on_host=True, running=True).level is Level.OK
    assert behind_balancer.check_vip(absent, on_host=False, running=True).level is Level.OK
    assert behind_balancer.check_vip(absent, on_host=True, running=True).level is Level.FAIL
    assert behind_balancer.check_vip(absent, on_host=True, running=False).level is Level.OK


@pytest.mark.parametrize("before", [Delivery.DIRECTED, Delivery.EXTERNAL])
@pytest.mark.parametrize("after", [Delivery.DIRECTED, Delivery.EXTERNAL])
def test_an_engine_starts_with_no_configuration_for_which_its_host_is_not_set_up(
    tmp_path: Path, before: Delivery, after: Delivery
) -> None:
    """Or a node without a filter and VIPs would join the nodes that filter, and own clients that it cannot answer."""
    path = write_farm(tmp_path)
    text = path.read_text()
    path.write_text(text.replace("external", before))
    old = KeyedConfig.load(path)
    path.write_text(text.replace("external", after).replace("port = 80\n", "port = 81\n"))
    new, store = KeyedConfig.load(path), ConfigStore(old.config.state_dir)
    store.keep(old)
    store.put_in_force(old.id, new.id)

    known = [one.settings.config_id for one in EngineStart.read(new, None).configs]

    assert known == ([new.id, old.id] if before is after else [new.id])
