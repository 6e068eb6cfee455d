# SPDX-License-Identifier: Apache-2.0
"""The joint simulator's short form. `python -m bench.models.joint` is the long one."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from farmd.modules.takeover.pair import PAIR_TRANSITIONS, TakeoverMachine
from tests.sim.arrows import differences, gone
from tests.sim.joint import aimed
from tests.sim.joint.history import JointHistory, formed, play
from tests.sim.joint.mutants import HUNTS, JointMutant, exposed
from tests.sim.joint.server import Third

AIMED = dict.fromkeys([*((hunt.story, hunt.third) for hunt in HUNTS.values()), (aimed.all_cables_out, Third.WITNESS)])


def test_a_farmd_that_starts_ends_an_application_without_files_before_its_engine_answers() -> None:
    """Else it restarts the application in vain meanwhile, gives it up, and this server cannot take over any more."""
    assert play(0, aimed.farmd_starts_as_secondary, Third.WITNESS).problem == ""


@pytest.mark.parametrize("story", [aimed.needs_no_processes, aimed.runs_out_and_loses_its_agent])
def test_a_server_out_of_processes_keeps_only_what_it_serves(story: Callable[[JointHistory], None]) -> None:
    with formed(0, Third.NODE) as history:
        story(history)


@pytest.mark.long
def test_whatever_happens_it_serves_again_by_itself_and_nothing_is_lost() -> None:
    with gone(TakeoverMachine, "state") as states:
        outcomes = [play(seed) for seed in range(15)]
        outcomes += [play(0, story) for story in (aimed.swap, aimed.lost_during_handover)]

    assert [one for one in outcomes if one.problem] == []
    assert differences(PAIR_TRANSITIONS, states) == []


@pytest.mark.parametrize(("third", "within_s"), [(Third.WITNESS, 6), (Third.STORE, 1.5)])
@pytest.mark.parametrize("source", [0, 1])
def test_a_one_way_cut_stops_commits_no_longer_than_the_docs_say(third: Third, within_s: float, source: int) -> None:
    with formed(0, third) as history:
        sender = history.world.pair[source]
        history.world.network.cut.add((sender.host.id, sender.other.host.id))
        history.wait(0.2)  # For commits that were under way.
        history.commits(*history.world.pair, within_s=within_s - 0.2)


@pytest.mark.long
@pytest.mark.parametrize("seed", [25, 187, 602])
def test_a_view_that_voters_have_forgotten_lets_no_old_database_answer(seed: int) -> None:
    """The long form found that defect in these storms."""
    assert play(seed).problem == ""


@pytest.mark.parametrize(("story", "third"), AIMED)
def test_the_shipped_code_stands_what_a_mutant_does_not(story: Callable[[JointHistory], None], third: Third) -> None:
    with formed(0, third) as history:
        story(history)


@pytest.mark.parametrize("mutant", JointMutant, ids=lambda mutant: mutant.name)
def test_shipped_code_that_lacks_a_safeguard_is_caught(mutant: JointMutant) -> None:
    assert any(exposed(mutant, seed) for seed in range(10))


@pytest.mark.long
@pytest.mark.parametrize("third", Third)
def test_a_seed_is_the_same_history_each_time(third: Third) -> None:
    """Else nobody could look into a seed that fails."""
    logs = []
    for _ in range(2):
        with formed(1, third) as history:
            aimed.cut_off(history)
        logs.append(history.world.log)

    assert logs[0] == logs[1]
