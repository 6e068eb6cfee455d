# SPDX-License-Identifier: Apache-2.0
"""While farmd holds an application's writes up, the checks that ask it do not fail."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from farmd.model.runtime.resources import ResourceState
from farmd.modules.checks import looping, watch
from farmd.modules.checks.looping import LoopingScript
from farmd.modules.checks.probe import ModuleProbe
from farmd.modules.checks.watch import CheckWatch, PollPace
from tests.unit.waiting import until


class Mirror:
    is_frozen, questions = True, 0

    async def was_held(self, _: float) -> bool:
        self.questions += 1
        return self.is_frozen


async def test_a_bad_look_counts_only_after_the_freeze(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_LEAST_S", 0.0)
    answers = iter(["answers"])

    async def poll() -> str:
        return next(answers, "") or await asyncio.Future()

    mirror, probe = Mirror(), ModuleProbe()
    probe.poll = poll
    check = CheckWatch(probe, PollPace(0.001, 0.001, rise=1, fall=1), Mock(), was_held=mirror.was_held)
    await until(lambda: mirror.questions > 3)
    assert (check.state, check.good) == (ResourceState.UP, True)
    mirror.is_frozen = False
    await until(lambda: check.state is ResourceState.DOWN)
    check.stop()


@pytest.mark.parametrize("last_word", [ResourceState.UP, ResourceState.DOWN])
async def test_a_checker_may_take_back_what_it_said_in_a_freeze(
    monkeypatch: pytest.MonkeyPatch, last_word: ResourceState
) -> None:
    monkeypatch.setattr(looping, "_ASK_S", 0.0)
    monkeypatch.setattr(LoopingScript, "_run", lambda _: asyncio.Event().wait())

    mirror, seen = Mirror(), []
    checker = LoopingScript(["checker"], Mock(), {}, lambda: seen.append(checker.state), was_held=mirror.was_held)
    checker.set(ResourceState.DOWN)
    await until(lambda: mirror.questions > 3)
    assert seen == []
    checker.set(last_word)
    mirror.is_frozen = False
    await until(lambda: len(asyncio.all_tasks()) == 2)
    assert seen == [last_word]
    checker.stop()
