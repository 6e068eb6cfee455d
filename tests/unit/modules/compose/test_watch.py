# SPDX-License-Identifier: Apache-2.0
"""When a stack's containers may have clients, have settled, have failed, and are restarted."""

from dataclasses import replace

import pytest

from farmd.modules.compose.watch import ContainerSeen, StackWatch
from tests.unit.modules.compose.shop import shop

WEB = ContainerSeen("w", "web", "1", health="healthy", listens=True)
WORKER = ContainerSeen("k", "worker", "1")
DB = ContainerSeen("d", "db", "1", health="healthy")


def ended(container, exit_code, run=1):
    listens = None if container.listens is None else False
    return replace(container, is_running=False, exit_code=exit_code, started=str(run), listens=listens)


def crash_again_and_again(watch, seconds, db=DB):
    """Return the state after the worker has failed at each start for so long, and the times of its restarts."""
    restarts = []
    for tick in range(seconds * 4):
        state, to_start = watch.poll(tick / 4, [WEB, ended(WORKER, 3, len(restarts)), db])
        restarts += [tick / 4] * len(to_start)
    return state, restarts


def test_containers_have_clients_at_once_and_settle_after_two_seconds():
    watch = StackWatch(shop())
    first, later = (watch.poll(now_s, [WEB, WORKER, DB])[0] for now_s in (0, 2))
    assert (first.failure, first.awaited, first.is_settled, later.is_settled) == ("", "", False, True)


@pytest.mark.parametrize(("is_mirrored", "is_awaited"), [(True, False), (False, True)])
def test_only_on_all_nodes_do_clients_wait_for_the_first_health_check(is_mirrored, is_awaited):
    watch = StackWatch(shop(is_mirrored=is_mirrored))
    states = [watch.poll(now_s, [replace(WEB, health="starting"), WORKER, DB])[0] for now_s in (0, 60)]
    assert (bool(states[1].awaited), states[1].is_settled) == (is_awaited, False)


def test_an_unhealthy_container_is_a_failure_with_its_checks_words():
    state, _ = StackWatch(shop()).poll(0, [replace(WEB, health="unhealthy", health_output="500"), WORKER, DB])
    assert (state.failure, state.answers) == ("web is unhealthy: 500", True)


def test_a_worker_restarts_at_once_and_takes_no_clients_away():
    state, to_start = StackWatch(shop()).poll(0, [WEB, ended(WORKER, 1), DB])
    assert (to_start, state.failure, state.awaited, state.is_settled) == (["k"], "", "", False)


def test_a_web_server_that_restarts_has_no_clients_meanwhile():
    state, to_start = StackWatch(shop()).poll(0, [ended(WEB, 137), WORKER, DB])
    assert (to_start, state.awaited, state.answers) == (["w"], "web starts again", False)


@pytest.mark.parametrize(
    ("policy", "exit_code", "is_started", "failure"),
    [
        ("no", 0, False, ""),
        ("no", 2, False, "worker has ended with status 2"),
        ("on-failure:3", 0, False, ""),
        ("on-failure:3", 2, True, ""),
        ("always", 0, True, ""),
    ],
)
def test_the_files_policy_decides(policy, exit_code, is_started, failure):
    state, to_start = StackWatch(shop(worker={"restart": policy})).poll(0, [WEB, ended(WORKER, exit_code), DB])
    assert (bool(to_start), state.failure) == (is_started, failure)


def test_restarts_slow_down_and_a_loop_is_a_failure_until_a_steady_run():
    watch = StackWatch(shop())
    state, restarts = crash_again_and_again(watch, 20)
    assert (state.failure, len(restarts)) == ("worker keeps ending with status 3", 6)

    steady = [WEB, replace(WORKER, started="steady"), DB]
    assert [bool(watch.poll(now_s, steady)[0].failure) for now_s in (21, 30, 31)] == [True, True, False]


def test_a_worker_may_fail_while_its_database_recovers():
    state, _ = crash_again_and_again(StackWatch(shop()), 120, db=replace(DB, health="starting"))
    assert state.failure == ""


def test_a_database_has_all_the_time_that_its_recovery_takes():
    watch, recovering = StackWatch(shop()), replace(DB, health="unhealthy")
    states = [watch.poll(now_s, [replace(WEB, health="unhealthy"), WORKER, recovering])[0] for now_s in (50, 50_000)]
    assert {(state.failure, state.is_recovering, state.is_settled) for state in states} == {("", True, False)}
    assert all(state.excused for state in states)

    assert watch.poll(50_001, [WEB, WORKER, DB])[0].is_settled
    assert watch.poll(50_002, [WEB, WORKER, recovering])[0].failure == "db is unhealthy"


def test_a_database_without_a_health_check_is_not_killed_for_a_worker_that_waits_for_it():
    watch, unchecked = StackWatch(shop()), replace(DB, health="")
    state, _ = crash_again_and_again(watch, 120, db=unchecked)
    assert (state.failure, state.excused) == ("", "worker keeps ending with status 3")
    assert crash_again_and_again(watch, 1000, db=unchecked)[0].failure


def test_a_job_that_had_ended_in_the_users_stack_may_fail():
    watch = StackWatch(replace(shop(worker={"restart": "no"}), jobs=["worker"]))
    state = [watch.poll(now_s, [WEB, ended(WORKER, 1), DB])[0] for now_s in (0, 2)][-1]
    assert (state.failure, state.is_settled) == ("", True)


def test_a_removed_container_is_a_failure_unless_its_scale_is_zero():
    assert StackWatch(shop()).poll(0, [WEB, DB])[0].failure == "the container of worker is gone"
    assert StackWatch(shop(worker={"scale": 0})).poll(0, [WEB, DB])[0].failure == ""
