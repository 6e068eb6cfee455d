# SPDX-License-Identifier: Apache-2.0
"""The comparison of ways with a table, and the table of a resync's steps."""

from __future__ import annotations

import random
from enum import Enum
from itertools import pairwise

from farmd.base.findings.catalogue.resync import MustCompareAll
from farmd.mirror.resync.steps import AFTER_FAILURE, STEP_TRANSITIONS, resync_steps
from farmd.model.cluster.nodes import Power
from farmd.model.runtime.transitions import ANY, BEGIN, Transitions
from tests.sim.arrows import Arrows, differences


def test_a_way_without_a_row_and_a_row_that_nobody_takes_are_both_named() -> None:
    table: Transitions = {(BEGIN, Power.ON): "", (Power.ON, Power.OFF): "", (ANY, Power.CUT): ""}
    ways: Arrows = {(BEGIN, Power.ON), (Power.ON, Power.OFF), (Power.ON, Power.CUT)}

    assert differences(table, ways) == []
    assert differences(table, ways | {(Power.OFF, Power.ON)}) == ["no row: off -> on"]
    assert differences(table, ways - {(Power.ON, Power.CUT)}) == ["not seen: any -> cut"]


class Chance:
    """Answers each question about a resync's progress by chance."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def log_says_everything(self) -> bool:
        return self._random.random() < 0.1

    def has_little(self) -> bool:
        return self._random.random() < 0.5

    was_quick = sent_much = is_complete = has_little


def test_the_steps_of_a_resync_follow_each_other_as_their_table_says() -> None:
    ways: Arrows = set()
    for seed in range(200):
        steps: list[Enum] = []
        try:
            for step in resync_steps(Chance(seed)):
                steps += [step]
        except MustCompareAll:
            steps += AFTER_FAILURE
        ways |= {(BEGIN, steps[0]), *(way for way in pairwise(steps) if way[0] is not way[1])}

    assert differences(STEP_TRANSITIONS, ways) == []
