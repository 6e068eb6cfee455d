# SPDX-License-Identifier: Apache-2.0
"""Failover rules: SafeKit's language read and judged, and the default rules of checks."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from farmd.config.module.failover_rules import RuleError, parse_rules
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig
from farmd.model.runtime.resources import ResourceState
from farmd.modules.decisions import decide, evaluate, failover_rules

UP, DOWN, INIT = ResourceState.UP, ResourceState.DOWN, ResourceState.INIT
FAR = {"remote.tcp.web": UP, "cluster()": UP}
RESOURCES = {"tcp.web": DOWN, "tcp.db": UP, "ip.192.0.2.1": DOWN, "ip.fd00::7": DOWN, "intf.eth0": INIT, **FAR}


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        ("tcp.web == down", True),
        ("local.tcp.web == down", True),
        ("tcp.web != down", False),
        ("tcp.? == down", True),
        ("tcp.* == down", False),
        ("ip.* == down", True),
        ("ip.192.0.2.1 == down", True),
        ("ip.fd00::7 == down", True),
        ("tcp.other == down", False),
        ("other.* == down", False),
        ("!(tcp.db == down)", True),
        ("tcp.web == down && tcp.db == down", False),
        ("tcp.web == down || tcp.db == down", True),
        ("tcp.db == down || tcp.web == down && ip.* == down", True),
        ("(tcp.db == down || tcp.web == down) && intf.? == up", False),
        ("remote.tcp.web == up && tcp.web == down", True),
        ("remote.tcp.? == down", False),
        ("cluster() == up", True),
        ("cluster() != up", False),
        ("intf.? == init /* of this node */", True),
    ],
)
def test_conditions(condition: str, holds: bool) -> None:
    rules = parse_rules(f"// a comment\nlabel: if ({condition}) then stopstart();")

    assert [verdict.rule.label for verdict in evaluate(rules, RESOURCES)] == ["label"] * holds


def test_a_verdict_names_the_values_that_caused_it() -> None:
    rules = parse_rules("x:if(tcp.?==down&&ip.?==down) then stop();")

    assert evaluate(rules, RESOURCES)[0].causes == (("ip.192.0.2.1", DOWN), ("ip.fd00::7", DOWN), ("tcp.web", DOWN))


@pytest.mark.parametrize(
    ("text", "place", "cause"),
    [
        ("x: if (tcp.web = down) then stop();", "=", "no == or !="),
        ("x: if (tcp.web == dead) then stop();", "dead", "not a state"),
        ("x: if (tcp == down) then stop();", "tcp", "not a resource"),
        ("x: if (cluster == down) then stop();", "== down", 'expected "("'),
        ("x: if (remote.tcp == down) then stop();", "remote", "not a resource"),
        ("x: if (a.b == down) then rfs.uptodate=up;", "rfs", "farmd itself decides"),
        ("x: if (a.b == down) then explode();", "explode", "no action"),
        ("x: if (a.b == down) then stop()", "", 'expected ";"'),
        ("x: if (a.b == down) then stop(); x: if (a.b == up) then stop();", "x: if (a.b == up", "two rules"),
        ("x: if (a.b == $) then stop();", "$", "means nothing"),
        ("--Lua Rules", "--", "Lua"),
        ("x: if " + "(" * 50 + "a.b == down", "", "parentheses"),
    ],
)
def test_an_error_has_its_place_and_cause(text: str, place: str, cause: str) -> None:
    with pytest.raises(RuleError) as caught:
        parse_rules(text)

    assert cause in caught.value.cause
    assert caught.value.next_step
    if place:
        assert caught.value.offset == text.rindex(place)


def test_only_a_module_with_two_nodes_has_a_remote_one() -> None:
    with pytest.raises(RuleError, match="one of two nodes"):
        parse_rules("x: if (remote.tcp.a == down) then stop();", has_peer=False)


@given(st.text(alphabet="ab.?*:(){}!&|=; \n\"'x\u00e9", max_size=80))
def test_any_text_is_read_or_refused(text: str) -> None:
    offset = 0
    try:
        parse_rules(text)
    except RuleError as error:
        offset = error.offset
    assert 0 <= offset <= len(text)


def module(*checks: ModuleCheck, failover: str = "", default_rules: bool = True) -> ModuleConfig:
    return ModuleConfig("web", Path("/m"), checks=checks, failover=failover, default_rules=default_rules)


TCP = ModuleCheck(CheckKind.TCP, "web", "192.0.2.1:80")
PING = ModuleCheck(CheckKind.PING, "gw", "192.0.2.254", CheckPhase.BEFORE, ModuleAction.WAIT)
LINK = ModuleCheck(CheckKind.INTERFACE, "eth0", "eth0", CheckPhase.BEFORE, ModuleAction.WAIT)
ADDRESS = ModuleCheck(CheckKind.ADDRESS, "vip", "192.0.2.1", action=ModuleAction.STOPSTART)


def test_each_check_has_safekits_default_rule() -> None:
    rules = {rule.label: rule.action for rule in failover_rules(module(TCP, PING, LINK, ADDRESS))}

    assert rules == {"t_web": "restart", "p_gw": "wait", "interface_failure": "wait", "ip_failure": "stopstart"}


def test_a_rule_of_the_module_replaces_the_default_one_of_its_name() -> None:
    own = "t_web: if (tcp.web == down) then stop();"

    assert [rule.action for rule in failover_rules(module(TCP, failover=own))] == [ModuleAction.STOP]
    assert failover_rules(module(TCP, default_rules=False)) == ()


def test_the_strongest_action_counts_and_its_cause_is_told() -> None:
    rules = failover_rules(module(TCP, ADDRESS, PING, LINK))
    seen = {"ip.vip": "this node does not have 192.0.2.1"}
    due = decide(rules, {"tcp.web": DOWN, "ip.vip": DOWN, "ping.gw": UP, "intf.eth0": INIT}, seen)

    assert (due.action, due.cause) == (ModuleAction.STOPSTART, seen["ip.vip"])
    assert due.unsure
    assert due.waits_for == ""
    assert decide(rules, {"ping.gw": DOWN}, {}).waits_for == "ping.gw is down"
