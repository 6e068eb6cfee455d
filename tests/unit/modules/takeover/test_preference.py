# SPDX-License-Identifier: Apache-2.0
"""Priorities, failback and the weights of checks."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm import reader
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.interfaces.cli.cluster import firewall
from farmd.model.runtime.resources import ResourceState
from farmd.modules.takeover.preference import STEP_DOWN, Preference
from farmd.modules.takeover.single_owner import OwnerSeen, SingleOwner
from tests.unit import farms

UP, DOWN, INIT = ResourceState.UP, ResourceState.DOWN, ResourceState.INIT
WEIGHTED = """
failback = true
[[check]]
name = "plus"
command = "true"
weight = 2
[[check]]
name = "minus"
command = "true"
weight = -200
"""


def module(text):
    return parse_module('mode = "light"\npriorities = { a = 150 }\n' + text, Path("m/module.toml"))


def seen(me=0, owners=(1,), weight=100, able=(0, 1)):
    return OwnerSeen(me, False, True, frozenset(owners), frozenset(able), owner_weight=weight)


def test_the_highest_priority_is_chosen_but_an_owner_stays():
    owner = SingleOwner({0: 100, 1: 150})
    assert owner.poll(0, seen(1, owners=()), {})
    assert not owner.poll(0, seen(0, owners=()), {})
    assert owner.poll(0, seen(0, owners=(0,)), {})


@pytest.mark.parametrize(("failback", "asks"), [("false", False), ("true", True), ('["a"]', True), ('["b"]', False)])
def test_only_a_node_with_failback_asks_the_owner_to_step_down(failback, asks):
    assert Preference(module(f"failback = {failback}"), "a", 2).should_preempt(0, seen(), is_steady=True) is asks


def test_an_equal_priority_takes_nothing():
    assert not Preference(module("failback = true"), "a", 2).should_preempt(0, seen(weight=150), is_steady=True)


def test_the_delay_begins_again_after_each_fault():
    node = Preference(module('failback = true\nfailback_delay = "10s"'), "a", 2)
    looks = [(0, seen()), (9, seen(able=(1,))), (10, seen()), (19, seen()), (20, seen())]
    assert [node.should_preempt(now_s, one, is_steady=True) for now_s, one in looks] == [False] * 4 + [True]


@pytest.mark.parametrize(("plus", "minus", "priority"), [(UP, UP, 152), (DOWN, UP, 150), (UP, DOWN, 1)])
def test_weights_shift_the_priority_as_in_keepalived(plus, minus, priority):
    node = Preference(module(WEIGHTED), "a", 2)
    node.update_priority({"command.plus": plus, "command.minus": minus})
    assert node.weight(seen()) == priority


def test_a_restart_of_farmd_moves_nothing_before_the_checks_have_answered():
    node = Preference(module(WEIGHTED), "a", 2)
    node.update_priority({"command.plus": UP, "command.minus": INIT})
    assert not node.should_preempt(0, seen(), is_steady=True)
    assert node.weight(seen(owners=(0,), weight=1)) == 1


def test_an_owner_steps_aside_until_another_node_has_long_enough_had_the_module():
    node, states = Preference(module(""), "b", 3), []
    for now_s, owners in enumerate([(0,), (), (1,), (1,), (2,), (2,)]):
        node.follow(now_s, seen(owners=owners, weight=STEP_DOWN if owners == (0,) else 100, able=(1, 2)))
        states.append(node.is_aside)
    assert states == [True] * 5 + [False]


def test_an_owner_stays_if_its_challenger_is_gone():
    node, asked = Preference(module(""), "b", 2), seen(owners=(0,), weight=STEP_DOWN, able=(0,))
    node.follow(0, asked)
    assert (node.is_aside, node.weight(asked)) == (False, 100)


def test_the_writer_says_all_that_the_reader_knows():
    hooks = (
        '[[hook]]\ncommand = "x"\non = ["fault"]\nnodes = ["a"]\n[[hook]]\ncommand = "y"\ngroup = "G"\nuser = "u:g"\n'
    )
    more = '[[check]]\ntcp = "this-node:1"\nelects = true\n[[vip]]\naddress = "192.0.2.1"\n'
    read = module(f"floating = true\n{WEIGHTED}{hooks}{more}")
    assert parse_module(render_module(read), read.file) == read
    assert [(check.phase, check.action) for check in read.checks] == [("before", "none")] * 2 + [("before", "wait")]
    assert [hook.command for hook in read.on_node("b").hooks] == ["y"]


@pytest.mark.parametrize(
    "text",
    [
        "floating = true",
        'mode = "light"\nfailback_delay = "1s"',
        'mode = "light"\npriorities = { a = 255 }',
        'mode = "light"\n[[check]]\ncommand = " "',
        'mode = "light"\n[[check]]\ncommand = "x"\nweight = 1\naction = "stop"',
        'mode = "light"\n[[hook]]\ncommand = "x"\non = ["leader"]',
        'mode = "light"\nfloating = true\n[[vip]]\naddress = "192.0.2.1"\n[[rule]]\nport = 80',
    ],
)
def test_an_error_has_its_place(text):
    with pytest.raises(ConfigError) as caught:
        parse_module(text, Path("m/module.toml"))
    assert caught.value.problems[0].line > 0


def test_adding_a_floating_vip_opens_no_port_of_a_firewall(monkeypatch):
    floating = module('floating = true\n[[vip]]\naddress = "192.0.2.1"')
    offered = []
    monkeypatch.setattr(reader, "load", lambda _: replace(farms.config(), modules=(floating,)))
    monkeypatch.setattr(firewall, "offer_to_open", lambda nodes, yes: offered.extend(nodes))
    firewall.offer_for_module(None, Path("farm.toml"), "m", yes=True)
    assert offered == []
