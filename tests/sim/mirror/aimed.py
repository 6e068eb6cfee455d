# SPDX-License-Identifier: Apache-2.0
"""Scripts of faults. Each leads to the moment for which one safeguard exists, and which chance seldom finds.

Each begins with two nodes in sync. `first` is the primary, `second` the secondary. The rules are those of
`farmd.mirror.protocol.core`.
"""

from __future__ import annotations

from collections.abc import Callable

from farmd.mirror.datapath.filesystem import MountState
from farmd.mirror.protocol.commands import Flush, Persist, SendToPeer
from farmd.mirror.protocol.messages import Done, MirrorMessage, TargetReady
from farmd.mirror.protocol.requests import Demote, Promote, ResyncRequest, VerifyRequest
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from tests.sim.mirror.datapath import Op
from tests.sim.mirror.disk import CELLS, NAME, is_large
from tests.sim.mirror.jobs import make_room
from tests.sim.mirror.network import Wire
from tests.sim.mirror.storm import STRUCK, Condition, History, Script
from tests.sim.mirror.world import FlushEnd, Host, Step


def draw_aim(history: History) -> Script:
    """Choose one of the scripts."""
    return history.random.choice(AIMS)(history)


def switch(history: History) -> Script:
    """The primary's agent stalls right after `Done`, the stream breaks, and the primary dies (rule 6)."""
    world = history.world
    first, second = _pair(history)
    world.notice(second)
    yield _said(first, Done)
    first.stalled = True
    world.break_off(second.me, (Wire.STREAM,), keep=1.0)
    yield _later(history, 0.03)
    yield lambda: second.phase is MirrorPhase.SECONDARY
    world.crash(first, power=history.random.random() < 0.5)
    yield from _take_over(history, second)


def overtaken(history: History) -> Script:
    """`Done` overtakes data of the resync, which is then lost with the stream, and the primary dies."""
    world = history.world
    first, second = _pair(history)
    yield from _leave_behind(history, first, second)
    yield lambda: first.core is not None and first.core.status().peer_sync is PeerSync.CONFIRMING
    # Messages still arrive, but the last frames of the stream are lost.
    world.break_off(second.me, (Wire.STREAM,), keep=0.3)
    yield _later(history, 0.03)
    world.crash(first, power=True)
    world.notice(second)
    yield from _take_over(history, second)


def relay(history: History) -> Script:
    """The primary's processes die, the other node takes over, brings it up to date, and loses power (rule 4)."""
    world = history.world
    first, second = _pair(history)
    world.lazy = True
    # Some writes first, so that the other node has received data that it has not flushed.
    yield _later(history, 0.03)
    world.crash(first, power=False)
    world.notice(second)
    world.busy, second.slow = False, True
    yield from _take_over(history, second)
    world.power_on(first)
    yield lambda: first.phase is MirrorPhase.SECONDARY and history.roles() is not None
    world.crash(second, power=True)
    yield from _take_over(history, first)


def power_cut(history: History) -> Script:
    """Both nodes lose power right after the target became up to date, and the target is promoted next (rule 6)."""
    world = history.world
    first, second = _pair(history)
    world.lazy = True
    yield from _leave_behind(history, first, second)
    yield _trusted(second)
    yield _later(history, 0.3)
    for host in history.hosts:
        world.crash(host, power=True)
    world.power_on(second)
    yield lambda: second.phase is MirrorPhase.WAITING
    yield from _take_over(history, second)


def broken_beginning(history: History) -> Script:
    """A primary that crashed while it wrote comes back as target, and the connection breaks at once (rules 5 and 6)."""
    world = history.world
    first, second = _pair(history)
    world.break_off(second.me, (Wire.STREAM,))
    yield _later(history, 0.05)
    world.crash(first, power=False)
    world.notice(second)
    world.busy = False
    yield from _take_over(history, second)
    world.power_on(first)
    yield lambda: world.is_under_way("resync", second)  # The target says what its log names.
    yield _later(history, 0.5)
    world.break_off(second.me, keep=0.0)
    yield _later(history, 0.5)
    if history.random.random() < 0.5:
        world.crash(first, power=False)
        world.power_on(first)


def half_synced(history: History) -> Script:
    """A resync is cut in the middle, and the target is ordered to become primary (rule 5)."""
    world = history.world
    first, second = _pair(history)
    yield from _leave_behind(history, first, second)
    yield lambda: second.phase is MirrorPhase.TARGET
    yield _later(history, 0.05)
    world.crash(first, power=history.random.random() < 0.5)
    world.notice(second)
    world.order(second, Promote())
    yield _later(history, 0.02)


def cut_resync(history: History) -> Script:
    """The connection breaks in the middle of a resync. What was lost on its way must be sent again."""
    world = history.world
    first, second = _pair(history)
    yield from _leave_behind(history, first, second)
    world.busy = False
    yield lambda: world.is_under_way("resync", second)
    world.break_off(second.me, keep=0.0)
    yield _later(history, 0.05)


def forgotten_round(history: History) -> Script:
    """The log forgets a round of a resync, and one node loses power before the resync ends."""
    world = history.world
    first, second = _pair(history)
    world.lazy = True
    yield from _leave_behind(history, first, second)
    data_path = first.data_path
    if data_path is not None:
        syncs = data_path.syncs
        yield lambda: data_path.may_forget > syncs or history.roles() is not None
        yield _later(history, 0.1)
        world.crash(history.random.choice((first, second)), power=True)


def late_room(history: History) -> Script:
    """The primary makes room in its activity log just when a resync ends, and loses power a little later."""
    world = history.world
    first, second = _pair(history)
    world.lazy = True
    yield from _leave_behind(history, first, second)
    yield lambda: world.is_under_way("resync", second)
    if first.data_path is not None:
        first.data_path.jobs.append(make_room(first.data_path))
    yield lambda: history.roles() is not None
    yield _later(history, 0.02)
    world.busy = False
    world.crash(first, power=True)
    world.power_on(first)
    yield from _take_over(history, first)


def torn(history: History) -> Script:
    """The target's agent stalls when the resync has overwritten something, and then its power goes (rule 5).

    The arbiter cannot be reached. So the register stays at the old generation, and only the target's record shows that
    its replica is not to be trusted.
    """
    world = history.world
    first, second = _pair(history)
    first.arbiter = False
    world.break_off(second.me, (Wire.STREAM,))
    yield _later(history, 0.05)
    world.notice(second)
    yield _said(second, TargetReady)
    second.stalled = True
    yield _later(history, 0.03)
    world.crash(first, power=True)
    world.crash(second, power=history.random.random() < 0.5)
    world.power_on(second)
    yield lambda: second.phase is MirrorPhase.WAITING
    world.order(second, Promote())
    yield _later(history, 0.02)


def late_done(history: History) -> Script:
    """`Done` of a broken session arrives in the next session, whose resync has just begun."""
    world = history.world
    first, second = _pair(history)
    yield from _leave_behind(history, first, second)
    world.hold_late = True
    yield _said(first, Done)
    first.arbiter = False
    world.break_off(second.me, (Wire.STREAM,), keep=0.3)
    world.notice(second)
    yield _said(second, TargetReady)
    world.hold_late = False
    yield _later(history, 0.05)
    world.crash(first, power=True)
    world.notice(second)
    world.order(second, Promote())
    yield _later(history, 0.02)


def slow_disk(history: History) -> Script:
    """A flush of an earlier session ends in the next one, and then the power goes (rule 6)."""
    world = history.world
    first, second = _pair(history)
    world.lazy = second.slow = True
    yield from _leave_behind(history, first, second)
    yield _executed(second, lambda command: isinstance(command, Flush))
    yield from _leave_behind(history, first, second)
    yield _executed(second, lambda command: isinstance(command, Flush))
    second.slow = False
    yield _executed(second, lambda command: isinstance(command, FlushEnd))
    second.slow = True
    trusted = _trusted(second)
    steps = history.steps + 300
    yield lambda: trusted() or history.steps > steps
    for host in history.hosts:
        world.crash(host, power=True)
    world.power_on(second)
    yield lambda: second.phase is MirrorPhase.WAITING
    yield from _take_over(history, second)


def whole_tree(history: History) -> Script:
    """Everything is compared while applications write, and then something breaks."""
    world = history.world
    first, second = _pair(history)
    world.order(first, ResyncRequest())
    yield lambda: second.phase is MirrorPhase.TARGET
    yield _later(history, 0.02)
    draw = history.random.random()
    if draw < 0.4:
        world.crash(first, power=draw < 0.2)
    elif draw < 0.6:
        world.crash(second, power=True)
    elif draw < 0.8:
        world.notice(second)


def struck_swap(history: History) -> Script:
    """Roles change in the planned way, and a node crashes right after a certain command."""
    world, rng = history.world, history.random
    first, second = _pair(history)
    world.order(first, Demote(handover=rng.random() < 0.7))
    kind, host = rng.choice(STRUCK), rng.choice((first, second))
    yield _executed(host, lambda command: type(command) is kind)
    world.crash(host, power=rng.random() < 0.5)
    if rng.random() < 0.3:
        world.crash(world.other(host), power=True)
    yield from _take_over(history, rng.choice((first, second)))


def second_thoughts(history: History) -> Script:
    """The administrator swaps the roles, and promotes the old primary again before the other node has taken over."""
    world = history.world
    first, _ = _pair(history)
    world.order(first, Demote(handover=True))
    yield lambda: first.phase is MirrorPhase.WAITING
    world.order(first, Promote())
    yield _later(history, 0.02)


def late_reading(history: History) -> Script:
    """A node with an open claim reads the register. The answer comes only when the node is primary and claims again."""
    world = history.world
    first, _ = _pair(history)
    world.hold_readings = True
    first.arbiter = False
    yield from _cut(history)
    yield lambda: first.record.content is not None and first.record.content.claim is not None
    world.crash(first, power=True)
    world.power_on(first)
    first.arbiter = True
    yield lambda: bool(world.held)
    yield from _take_over(history, first)
    world.cut = False
    yield lambda: history.roles() is not None
    first.arbiter = False
    yield from _cut(history)
    yield lambda: first.core is not None and first.core.record.claim is not None
    world.replies.extend(world.held)
    world.held.clear()
    yield _later(history, 0.02)
    first.arbiter = True


def crossed(history: History) -> Script:
    """A node that was away is ordered to become primary just when the primary tells it to follow."""
    world = history.world
    first, second = _pair(history)
    yield from _leave_behind(history, first, second)
    yield lambda: second.data_path is not None and second.data_path.session is not None
    yield _later(history, 0.3)
    world.order(second, Promote())
    yield _later(history, 0.02)


def rot(history: History) -> Script:
    """A block of the secondary's disk changes by itself. Verify finds it and sends it again; a crash may end that."""
    world = history.world
    first, second = _pair(history)
    cell = history.random.choice(CELLS)
    world.busy = False
    yield _later(history, 0.02)
    roles = history.roles()
    if roles is None or roles[1] is not second or world.verifying():
        return
    second.disk.rot(cell)
    world.rotten = second.disk.content[cell] != roles[0].disk.content[cell]
    world.order(roles[0], VerifyRequest(repair=True))
    if history.random.random() < 0.5:
        yield lambda: world.is_under_way("repair", second) or not world.rotten
        struck = history.random.choice((first, second))
        world.crash(struck, power=True)
        world.rotten = False
        # The good replica serves on: nothing helps if it stays away.
        world.power_on(struck)
        yield from _take_over(history, first)
    yield lambda: not world.rotten


def revived(history: History) -> Script:
    """A program replaces a large file by one of the same size. The peer gets that, and the primary loses power."""
    world = history.world
    first, second = _pair(history)
    yield from _large_file_on_both_disks(history, first)
    yield from _replace_name(history, first, large=True)
    yield lambda: second.disk.content[NAME] == first.disk.content[NAME]
    world.crash(first, power=True)


def unfinished_file(history: History) -> Script:
    """An old primary has removed a large file. The connection breaks while a resync makes that file there again."""
    world = history.world
    first, second = _pair(history)
    yield from _large_file_on_both_disks(history, first)
    world.break_off(second.me, (Wire.STREAM,))
    yield from _replace_name(history, first, large=False)
    world.crash(first, power=False)
    world.notice(second)
    yield from _take_over(history, second)
    world.power_on(first)
    yield lambda: first.disk.content[NAME] < 0
    yield _later(history, 0.1)
    world.notice(first)


AIMS: tuple[Callable[[History], Script], ...] = (
    switch, overtaken, relay, power_cut, broken_beginning, half_synced, cut_resync, forgotten_round, late_room,
    torn, late_done, slow_disk, whole_tree, struck_swap, second_thoughts, late_reading, crossed, rot, revived,
    unfinished_file,
)  # fmt: skip


# ---- acts ----


def _cut(history: History) -> Script:
    """The network is cut, and both nodes notice at once."""
    history.world.cut = True
    for host in history.hosts:
        history.world.break_off(host.me)
        history.world.notice(host)
    yield lambda: True


def _leave_behind(history: History, first: Host, second: Host) -> Script:
    """The secondary is cut off until the primary goes on alone."""
    world = history.world
    world.cut = True
    for host in history.hosts:
        world.break_off(host.me)
    yield lambda: first.data_path is None or first.data_path.state is MountState.ALONE
    yield _later(history, 0.01)
    world.cut = False


def _replace_name(history: History, host: Host, *, large: bool) -> Script:
    """A program removes the file at `NAME` and makes a new one, while no other program writes."""
    world = history.world
    world.busy = False
    yield lambda: host.data_path is not None and not host.data_path.ops
    assert host.data_path is not None
    while is_large(world.ledger.new_version(0) + 1) != large:
        pass
    host.data_path.submit(op := Op((NAME,), False))
    yield lambda: op.done_here


def _large_file_on_both_disks(history: History, primary: Host) -> Script:
    """`NAME` becomes a large file, and a checkpoint removes its mark from the log."""
    yield from _replace_name(history, primary, large=True)
    yield lambda: primary.data_path is not None and (log := primary.data_path.log) is not None and log.is_quiet
    history.world.lazy = True


def _take_over(history: History, host: Host) -> Script:
    """The administrator orders this node to become primary until it is."""
    world = history.world

    def serves() -> bool:
        if (
            not host.serves
            and host.phase in {MirrorPhase.WAITING, MirrorPhase.SECONDARY}
            and not host.inbox
            and not host.commands
        ):
            world.order(host, Promote())
        return host.serves

    yield serves


# ---- conditions ----


def _pair(history: History) -> tuple[Host, Host]:
    roles = history.roles()
    assert roles is not None, "an aim begins with a pair in sync"
    return roles


def _later(history: History, chance: float) -> Condition:
    return lambda: history.random.random() < chance


def _executed(host: Host, which: Callable[[Step], bool]) -> Condition:
    last = host.world
    return lambda: last.last is not None and last.last[0] is host and which(last.last[1])


def _said(host: Host, kind: type[MirrorMessage]) -> Condition:
    return _executed(host, lambda command: isinstance(command, SendToPeer) and isinstance(command.message, kind))


def _trusted(host: Host) -> Condition:
    return _executed(host, lambda command: isinstance(command, Persist) and command.record.consistent)
