# SPDX-License-Identifier: Apache-2.0
"""Servers that are restored from snapshots, and servers that only look so because they have lost power."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.roles import REPLICA_RESTORED, REPLICA_STALE, REPLICA_UNCONFIRMED
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import RequestRefused
from farmd.mirror.protocol.events import Requested
from farmd.mirror.protocol.messages import Hello
from farmd.mirror.protocol.requests import Accept, Promote, Stop
from farmd.mirror.protocol.state import MirrorPhase, MirrorState
from farmd.model.mirror.arbiter import Register
from tests.sim.mirror.restores import Snapshot, let_seconds_pass
from tests.sim.mirror.storm import History, play, restores_in
from tests.sim.mirror.world import Host

SHARED = [seed for seed in range(15) if seed % 5 != 4]
WITHOUT_TIEBREAKER = [4, 9, 14, 19]
BY_FARMD = Promote(by_person=False)


def formed(seed: int) -> tuple[History, Host, Host]:
    """A pair in sync that has been written to, with its primary and its standby."""
    history = History(seed)
    history.world.knows_operator = True
    history.form()
    let_seconds_pass(history)
    roles = history.roles()
    assert roles is not None
    return history, *roles


def refusal_of(history: History, host: Host, request: Promote = BY_FARMD) -> str | None:
    """Boot `host` unless it runs, and promote it. Return the code of the refusal; None if it serves."""
    history.world.power_on(host)
    history.run(lambda: host.phase is MirrorPhase.WAITING and not (host.commands or host.inbox), "it does not start")
    host.answers.clear()
    host.tell(Requested(request))
    history.run(lambda: bool(host.answers), "the promotion is not answered")
    answer = host.answers[-1]
    return answer.error.finding if isinstance(answer, RequestRefused) else None


def lose_power(history: History) -> None:
    for host in history.hosts:
        history.world.crash(host, power=True)


def meet(history: History) -> None:
    for host in history.hosts:
        history.world.power_on(host)
    history.run(lambda: all(host.core.status().peer_history for host in history.hosts), "they do not meet")


def go_on_alone(history: History, primary: Host) -> None:
    history.world.crash(history.world.other(primary), power=True)
    history.run(lambda: primary.core.status().gate is AckGate.ALONE, "it does not go on alone")
    let_seconds_pass(history)


@pytest.mark.parametrize("seed", SHARED + WITHOUT_TIEBREAKER)
@pytest.mark.parametrize("role", [0, 1], ids=["primary", "standby"])
def test_a_snapshot_from_just_before_the_last_commit_does_not_start_without_the_peer(seed: int, role: int) -> None:
    history, *pair = formed(seed)
    world, snapshot = history.world, Snapshot(pair[role])
    before, world.busy, world.sync_share = dict(world.ledger.synced), True, 0.5
    history.run(lambda: world.ledger.synced != before, "nothing is committed")
    lose_power(history)
    snapshot.restore()

    assert refusal_of(history, pair[role]) is not None


@pytest.mark.parametrize("seed", SHARED + WITHOUT_TIEBREAKER)
@pytest.mark.parametrize("role", [0, 1], ids=["primary", "standby"])
def test_beside_its_peer_a_restored_node_is_known_by_its_mark_before_any_checkpoint(seed: int, role: int) -> None:
    history, *pair = formed(seed)
    restored, other = pair[role], pair[1 - role]
    history.world.lazy = True
    snapshot = Snapshot(restored)
    let_seconds_pass(history)
    lose_power(history)
    snapshot.restore()
    meet(history)

    assert refusal_of(history, restored) == REPLICA_RESTORED.code
    assert refusal_of(history, other) is None
    history.settle()


@pytest.mark.parametrize("seed", SHARED)
@pytest.mark.parametrize("peer_returns", [False, True])
def test_the_register_knows_a_snapshot_of_a_node_that_served_alone(seed: int, peer_returns: bool) -> None:
    history, primary, _ = formed(seed)
    go_on_alone(history, primary)
    snapshot = Snapshot(primary)
    if peer_returns:
        history.settle()
    let_seconds_pass(history)
    lose_power(history)
    snapshot.restore()

    assert refusal_of(history, primary) == REPLICA_RESTORED.code

    history.world.ledger.synced.clear()
    history.world.ledger.acknowledged.clear()
    assert refusal_of(history, primary, Promote(Accept.STALE)) is None, "a person may accept the loss"


@pytest.mark.parametrize("seed", SHARED)
@pytest.mark.parametrize("is_alone", [False, True])
def test_a_primary_that_is_restored_with_its_memory_steps_down(seed: int, is_alone: bool) -> None:
    history, primary, _ = formed(seed)
    if is_alone:
        go_on_alone(history, primary)
    snapshot = Snapshot(primary, with_memory=True)
    for _ in range(3):
        let_seconds_pass(history)
    lose_power(history)
    snapshot.restore()
    before, history.world.busy = history.world.counts["acknowledged"], True

    history.run(lambda: primary.phase is MirrorPhase.WAITING, "it serves on")

    assert is_alone or history.world.counts["acknowledged"] == before
    assert refusal_of(history, primary) == REPLICA_RESTORED.code


@pytest.mark.parametrize("seed", SHARED)
def test_a_standby_that_is_restored_with_its_memory_does_not_take_over(seed: int) -> None:
    history, _, standby = formed(seed)
    snapshot = Snapshot(standby, with_memory=True)
    let_seconds_pass(history)
    lose_power(history)
    snapshot.restore()

    assert refusal_of(history, standby) == REPLICA_RESTORED.code


@pytest.mark.parametrize("seed", SHARED + WITHOUT_TIEBREAKER)
def test_after_a_power_cut_of_both_the_first_to_boot_waits_and_starts_when_the_other_is_back(seed: int) -> None:
    history, primary, _ = formed(seed)
    history.world.busy = True
    history.run(lambda: primary.storing is not None, "no mark is written")
    lose_power(history)

    refusal = refusal_of(history, primary)
    assert refusal is not None
    assert history.world.operator or refusal == REPLICA_UNCONFIRMED.code
    meet(history)
    assert refusal_of(history, primary) is None


@pytest.mark.parametrize("seed", SHARED)
@pytest.mark.parametrize("end", ["alone", "stopped"])
def test_a_node_that_served_alone_or_was_shut_down_starts_without_its_peer(seed: int, end: str) -> None:
    history, primary, _ = formed(seed)
    if end == "alone":
        go_on_alone(history, primary)
    else:
        history.world.order(primary, Stop())
        history.run(lambda: primary.core is None, "it does not stop")
        primary.server_boot += 1
    lose_power(history)

    assert refusal_of(history, primary) is None


@pytest.mark.parametrize("seed", WITHOUT_TIEBREAKER)
def test_without_a_tiebreaker_a_lone_node_starts_again_only_within_the_same_boot(seed: int) -> None:
    history, primary, _ = formed(seed)
    go_on_alone(history, primary)

    history.world.crash(primary, power=False)
    assert refusal_of(history, primary) is None
    history.world.crash(primary, power=True)
    assert refusal_of(history, primary) == REPLICA_UNCONFIRMED.code
    assert refusal_of(history, primary, Promote(is_peer_off=True)) is None, "a person may decide"


def test_a_stale_node_that_boots_first_is_told_that_it_is_stale() -> None:
    history, primary, standby = formed(0)
    go_on_alone(history, primary)
    lose_power(history)

    assert refusal_of(history, standby) == REPLICA_STALE.code


def test_a_promotion_that_waits_for_a_silent_arbiter_goes_on_when_the_peer_appears() -> None:
    history, primary, _ = formed(0)
    lose_power(history)
    history.world.power_on(primary)
    history.run(lambda: primary.phase is MirrorPhase.WAITING, "it does not start")
    primary.arbiter = False
    history.world.order(primary, BY_FARMD)
    history.run(lambda: primary.phase is MirrorPhase.CLAIMING, "it does not ask")
    meet(history)
    primary.arbiter = True

    history.run(lambda: primary.serves, "it does not serve")


STORMS = [seed for seed in range(420) if restores_in(seed)]


def test_storms_with_restores_lose_nothing_and_end_in_sync() -> None:
    outcomes = [play(seed) for seed in STORMS]

    assert [(each.seed, each.violation or each.stuck) for each in outcomes if each.violation or each.stuck] == []
    assert sum(each.counts["restores"] for each in outcomes) == 3 * len(STORMS)


def test_the_storms_expose_a_register_without_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Register, "is_ahead_of", lambda *_: False)

    assert any(play(seed).violation for seed in STORMS)


def test_without_the_peers_memory_of_the_mark_a_recent_snapshot_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = Hello.is_restored
    monkeypatch.setattr(Hello, "is_restored", lambda mine, theirs: honest(mine, replace(theirs, seen=0)))

    with pytest.raises(AssertionError):
        test_beside_its_peer_a_restored_node_is_known_by_its_mark_before_any_checkpoint(4, 0)


def test_without_the_wait_for_the_peer_a_recent_snapshot_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MirrorState, "needs_peer_to_start", False)

    with pytest.raises(AssertionError):
        test_a_snapshot_from_just_before_the_last_commit_does_not_start_without_the_peer(0, 0)
