# SPDX-License-Identifier: Apache-2.0
"""Some histories of the model, for every test run. `python -m bench.models.mirror --mutants` plays many more."""

from __future__ import annotations

import pytest

from bench.models.mirror import caught
from farmd.mirror.activitylog.activitylog import EXTENT_TRANSITIONS
from farmd.mirror.datapath.filesystem import MOUNT_TRANSITIONS, MountState
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import ReadRegister
from farmd.mirror.protocol.messages import Hello
from farmd.mirror.protocol.requests import Demote, Promote
from farmd.mirror.protocol.state import PEER_SYNC_TRANSITIONS, ROLE_TRANSITIONS, MirrorPhase, MirrorState
from farmd.model.mirror.arbiter import Register
from farmd.model.runtime.transitions import BEGIN
from tests.sim.arrows import differences, gone
from tests.sim.batches import batches
from tests.sim.mirror.datapath import SimDataPath
from tests.sim.mirror.extentways import extents_gone
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.mutants import ModelFault, Mutant, mutated
from tests.sim.mirror.restores import Snapshot
from tests.sim.mirror.storm import History, play, restores_in
from tests.sim.mirror.world import Host

BATCH = 50


@pytest.mark.parametrize("batch", batches(6))
def test_no_promise_is_broken_and_every_pair_recovers(batch: int) -> None:
    outcomes = [play(seed) for seed in range(batch * BATCH, (batch + 1) * BATCH)]

    assert [(each.seed, each.violation) for each in outcomes if each.violation] == []
    assert [(each.seed, each.stuck) for each in outcomes if each.stuck] == []
    assert sum(each.served for each in outcomes) / BATCH > 0.3, "safety of a mirror that never serves"
    assert sum(each.counts["acknowledged"] for each in outcomes) > 20 * BATCH
    assert sum(each.counts["promotions"] for each in outcomes) > 2 * BATCH


def test_aimed_faults_break_nothing_either_and_take_the_ways_of_the_tables() -> None:
    with (
        gone(MirrorState, "phase") as phases,
        gone(MirrorState, "peer_sync") as syncs,
        gone(SimDataPath, "state") as states,
        extents_gone() as extents,
    ):
        outcomes = [play(seed, aimed=True) for seed in range(120)]
        outcomes += [play(seed, aimed=True) for seed in (128, 151, 152)]  # More runs of verify.
        outcomes += [play(seed) for seed in (7, 11, 17)]  # Rare ways: a primary steps down, others stop.
        assert survives_a_lost_register(0)  # A secondary in sync learns a new generation.

    states.remove((BEGIN, MountState.REFUSING))  # The model begins so. Each mount begins where it leaves that.
    mounts = {(BEGIN if before is MountState.REFUSING else before, after) for before, after in states}
    assert differences(ROLE_TRANSITIONS, phases) == []
    assert differences(PEER_SYNC_TRANSITIONS, syncs) == []
    assert differences(MOUNT_TRANSITIONS, mounts) == []
    assert differences(EXTENT_TRANSITIONS, extents) == []
    assert [(each.seed, each.violation or each.stuck) for each in outcomes if each.violation or each.stuck] == []
    assert sum(each.counts["verified"] for each in outcomes) > 5
    assert sum(each.counts["late"] for each in outcomes) > 10


def test_a_swap_that_nothing_disturbs_ends_with_the_other_node_as_primary() -> None:
    assert [seed for seed in range(60) if not swapped(seed)] == []


def swapped(seed: int) -> bool:
    history = History(seed)
    history.form()
    roles = history.roles()
    assert roles is not None
    history.world.busy = True
    history.world.order(roles[0], Demote(handover=True))
    history.run(lambda: bool(roles[0].answers), "the order is not answered")
    history.run(lambda: roles[1].phase in {MirrorPhase.PRIMARY, MirrorPhase.WAITING}, "the peer does nothing")
    return roles[1].phase is MirrorPhase.PRIMARY


def test_a_seed_always_gives_the_same_history() -> None:
    assert play(7) == play(7)


CATCHING_SEEDS = {
    Mutant.ALONE_BEFORE_CAS: 3,
    Mutant.CLAIM_REPLACED: 8,
    Mutant.CONSISTENT_BEFORE_FLUSH: 13,
    Mutant.JOURNAL_CLEARED_EARLY: 9,
    Mutant.ANY_BASE: 10,
    Mutant.OVERWRITTEN_FIRST: 211,
    Mutant.OLD_FLUSH: 19,
    Mutant.CLAIM_TAKEN_UP: 34,
    Mutant.READING_BELIEVED: 3,
    Mutant.HANDOVER_FORGOTTEN: 29,
    Mutant.MARK_AFTER_WRITE: 2,
    Mutant.MASK_BELIEVED: 2,
    Mutant.EVICTED_EARLY: 2,
    Mutant.COOLED_PAIRED: 194,
    Mutant.LOSS_FORGIVEN: 4,
    Mutant.SENT_TOO_MUCH: 2,
    Mutant.FAILURE_FORGOTTEN: 7,
    Mutant.NO_INHERITANCE: 265,
    Mutant.STALE_REPLICA: 2,
    Mutant.SETTLED_IN_CACHE: 37,
    Mutant.ACK_BEFORE_SWITCH: 2,
    Mutant.THAWED_EARLY: 6,
    Mutant.LOG_IGNORED: 11,
    Mutant.DONE_OVERTAKES: 51,
    Mutant.SOURCE_UNSYNCED: 37,
    Mutant.TARGET_UNSYNCED: 51,
    Mutant.PATH_UNMARKED: 15,
    Mutant.STRAY_NAME_KEPT: 109,
    Mutant.NO_ARBITER: 1,
    Mutant.LATE_MESSAGES: 265,
    ModelFault.REMOVAL_UNREPORTED: 91,
    ModelFault.SYNC_NOT_AWAITED: 7,
    ModelFault.REPAIR_UNMARKED: 29,
    ModelFault.CHANGE_UNNOTED: 3,
}


@pytest.mark.parametrize("mutant", [*Mutant, *ModelFault], ids=lambda mutant: mutant.name)
def test_the_mutant_or_the_fault_of_the_model_is_caught(mutant: Mutant | ModelFault) -> None:
    seed = CATCHING_SEEDS[mutant]
    with mutated(mutant):
        assert caught(seed), f"seed {seed} no longer exposes it: run bench.models.mirror --mutants"
    assert caught(seed) is None, "the mirror as it is survives the same seed"


def test_a_register_that_lost_everything_is_written_anew_and_either_node_serves_on() -> None:
    assert [seed for seed in range(60) if seed % 5 != 4 and not survives_a_lost_register(seed)] == []


def survives_a_lost_register(seed: int) -> bool:
    """The arbiter is another machine, which knows nothing. The primary reads there, and then one of both dies."""
    history = History(seed)
    history.form()
    roles, world = history.roles(), history.world
    assert roles is not None
    world.busy = True
    if seed % 2:
        world.crash(roles[1], power=True)
        history.run(lambda: _alone(roles[0]), "the primary does not go on alone")
    world.register = Register()

    def renewed() -> bool:
        world.requests.append((roles[0], roles[0].boot, ReadRegister()))
        record = roles[0].record.content
        return record is not None and record.claim is None and world.register.generation == record.generation

    history.run(renewed, "the register stays blank")
    world.power_on(roles[1])
    history.run(lambda: history.roles() is not None, "the replicas are not in sync")
    dies = roles[seed % 3 == 0]
    world.crash(dies, power=True)
    if dies is roles[0]:
        world.notice(roles[1])
        world.order(roles[1], Promote())
    history.run(lambda: _alone(roles[dies is roles[0]]), "nobody serves")
    history.settle()
    return True


@pytest.mark.parametrize("was_primary", [False, True])
def test_a_node_that_is_restored_from_a_snapshot_gets_what_it_lacks(was_primary: bool) -> None:
    for seed in range(40):
        restore_a_node(seed, was_primary=was_primary)


def test_without_the_tally_a_restored_node_passes_for_in_sync() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Hello, "is_restored", lambda *_: False)
        with pytest.raises(Violation, match="the replicas differ"):
            test_a_node_that_is_restored_from_a_snapshot_gets_what_it_lacks(was_primary=False)


def restore_a_node(seed: int, *, was_primary: bool) -> None:
    """A secondary may be restored at any moment. A primary's log must have forgotten something since the snapshot."""
    history = History(seed)
    history.form()
    roles, world = history.roles(), history.world
    assert roles is not None
    host, other = roles if was_primary else roles[::-1]
    world.busy = True
    _go_on(history)
    snapshot = Snapshot(host)
    _go_on(history)
    if was_primary:
        history.world.order(host, Demote(handover=True))
        history.run(lambda: _alone(other) or history.roles() == (other, host), "the peer does not take over")
    snapshot.restore()
    history.run(lambda: _alone(other), "the other node does not go on alone")
    history.settle()


def _go_on(history: History) -> None:
    for _ in range(history.random.randrange(1500)):
        history.step()


@pytest.mark.long
def test_no_crash_makes_a_node_look_restored() -> None:
    """Else a power cut would cost a comparison of everything, or look like a split brain."""
    seen, honest = list[bool](), Hello.is_restored

    def noted(one: Hello, other: Hello) -> bool:
        seen.append(honest(one, other))
        return seen[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Hello, "is_restored", noted)
        for seed in range(100):
            if not restores_in(seed):
                play(seed)
    assert set(seen) == {False}


def _alone(host: Host) -> bool:
    return host.core is not None and host.core.status().gate is AckGate.ALONE
