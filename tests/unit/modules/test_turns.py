# SPDX-License-Identifier: Apache-2.0
"""Turns for restarts. `tests/sim/joint/test_all_nodes.py` has them with engines and daemons."""

import random

import pytest

from farmd.modules.turns import RestartTurns, Turn


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("seed", range(10))
def test_nodes_that_claim_at_the_same_moment_restart_one_by_one(count, seed):
    chance = random.Random(seed)
    everyone = serving = frozenset(range(count))
    nodes = [RestartTurns(node) for node in everyone]
    claims = set()
    back_s = {}
    for tick in range(600):
        now_s = tick / 10
        for node, turns in enumerate(nodes):
            turns.record_view(now_s, serving, everyone - serving)
            is_due = node not in back_s and now_s >= (count - node) / 2  # That cancels the stagger.
            turn = turns.decide(now_s, is_due=is_due, hangs=False)
            claims = claims | {node} if turn is Turn.CLAIM else claims - {node}
            if turn is Turn.RESTART:
                assert serving == everyone - {node}
                back_s[node] = now_s + 3
        heard = {node for node in claims if node not in serving or chance.random() < 0.5}
        serving = everyone - heard - {node for node in back_s if now_s < back_s[node]} or serving
    assert back_s.keys() == everyone


@pytest.mark.parametrize(
    ("serving", "hangs", "first"),
    [
        ({0}, False, None),
        ({0}, True, (61, Turn.RESTART)),
        ({0, 1}, False, (301, Turn.CLAIM)),
        ({1}, False, (2, Turn.CLAIM)),
    ],
)
def test_beside_a_node_that_never_returns_only_the_last_that_answers_waits_for_ever(serving, hangs, first):
    turns = RestartTurns(0)
    turns.record_view(0, frozenset(serving), frozenset({2}))
    steps = ((now_s, turns.decide(now_s, is_due=True, hangs=hangs)) for now_s in range(1000))
    assert next((step for step in steps if step[1] is not Turn.WAIT), None) == first
