# SPDX-License-Identifier: Apache-2.0
"""What a primary's data path does beside operations: resyncs, checkpoints and comparisons, each in many steps.

A resync from the log has the shipped order of steps (`farmd.mirror.resync.steps`). Checkpoints and comparisons do what
`farmd.mirror.activitylog.logkeeper` and `farmd.mirror.node.resync` do in threads.
"""

from __future__ import annotations

from collections.abc import Generator

from farmd.mirror.activitylog.activitylog import ActivityLog, Batch
from farmd.mirror.activitylog.extents import Bitmap, Extent
from farmd.mirror.datapath.filesystem import MountState
from farmd.mirror.protocol.events import CheckpointEnded, DisksSynced, Ordered, ResyncSent, VerifyEnded
from farmd.mirror.protocol.orders import ResyncOrder
from farmd.mirror.resync import steps
from farmd.mirror.resync.frames import LogWrong
from farmd.mirror.resync.steps import ResyncStep
from tests.sim.mirror.datapath import Job, LinkBroken, SimDataPath
from tests.sim.mirror.disk import CELLS, HANDLES, coarse


def _log(data_path: SimDataPath, session: int) -> ActivityLog:
    """The log, as long as this connection lives."""
    if data_path.log is None or data_path.session != session:
        raise LinkBroken
    return data_path.log


# ---- resync ----


def resync(data_path: SimDataPath, session: int) -> Job:
    """Make the peer equal and attach the stream: from the log if it says what differs, else by comparing everything."""
    try:
        try:
            yield from _from_log(data_path, session)
        except LogWrong:
            data_path.mark_everything()
            yield from _by_comparing(data_path, session)
        data_path.host.tell(ResyncSent(session))
    except LinkBroken:
        pass
    finally:
        data_path.frozen = False


def _from_log(data_path: SimDataPath, session: int) -> Job:
    if _log(data_path, session).everything:
        raise LogWrong("the activity log", "it says that anything may differ", "")
    resync = _LogResync(data_path, session)
    try:
        for step in steps.resync_steps(resync):
            yield from resync.carry_out(step)
    except BaseException:
        for step in steps.AFTER_FAILURE:
            yield from resync.carry_out(step)
        raise


class _LogResync:
    """Carries the shipped steps out, as `LogResync` does with files. How much there is to do is drawn."""

    def __init__(self, data_path: SimDataPath, session: int) -> None:
        self._data_path, self._session = data_path, session
        self._log = _log(data_path, session)
        self._random = data_path.host.world.random
        self._rounds: int | None = None
        """How many are left before the last one."""
        self._extents: set[Extent] = set()
        """What the next round must send."""

    def has_overflowed(self) -> bool:
        return _log(self._data_path, self._session).everything

    def has_little(self) -> bool:
        if self._rounds is None:
            self._rounds = self._random.randrange(3)
        return self._rounds == 0

    def was_quick(self) -> bool:
        assert self._rounds is not None
        self._rounds -= 1
        return self._rounds == 0

    def sent_much(self) -> bool:
        return self._random.random() < 0.5

    def is_complete(self) -> bool:
        """Files of the model have one name each, and the target always has them."""
        return True

    def carry_out(self, step: ResyncStep) -> Job:
        data_path, session = self._data_path, self._session
        match step:
            case ResyncStep.RECEIVE_BITMAP:
                if data_path.target_bitmap is None or data_path.target_bitmap.everything:
                    raise LogWrong("the target's log", "it says that anything may differ", "")
                self._extents = _named_by(data_path.target_bitmap)
            case ResyncStep.TAKE:
                self._extents |= _extents_of((yield from _taken(data_path, session)))
            case ResyncStep.SEND:
                for extent in sorted(self._extents):
                    _log(data_path, session)
                    data_path.send("extent", data_path.contents({extent}))
                    yield
                self._extents = set()
            case ResyncStep.AWAIT_APPLIED:
                yield from _applied(data_path, session)
            case ResyncStep.SYNC_DISKS:
                data_path.disk.sync()
                _log(data_path, session)
                yield from _durable(data_path, session, data_path.send("flush"))
            case ResyncStep.FORGET_SENT:
                yield from await_tally(data_path, session)
                self._log.sent()
                self._log.write_to(data_path.host.journal)
            case ResyncStep.FREEZE:
                yield from _freeze(data_path)
            case ResyncStep.ATTACH:
                while not data_path.frozen and self._random.random() < 0.95:
                    yield  # Changes come between.
                data_path.attach()
            case ResyncStep.THAW:
                data_path.frozen = False
            case ResyncStep.GIVE_BACK:
                self._log.give_back()


def _taken(data_path: SimDataPath, session: int) -> Generator[None, None, Batch]:
    """All differences, taken out of the log at one moment between two changes."""
    log, found, given_up = _log(data_path, session), list[Batch](), False

    def at_mark() -> None:
        if not given_up:
            log.cool()
            found.append(log.take())

    yield from data_path.between_changes()
    data_path.tell(at_mark)
    try:
        while not found:
            yield
    finally:
        given_up = True
    return found[0]


def _extents_of(batch: Batch) -> set[Extent]:
    """What a directory's extent covers is compared file by file."""
    return {extent for extent, _ in CELLS if {extent, coarse(extent)} & (batch.fine.keys() | batch.suspect.keys())}


def _named_by(bitmap: Bitmap) -> set[Extent]:
    """What a target's journal names: it may differ there, too."""
    return {extent for extent, _ in CELLS if {extent, coarse(extent)} & bitmap.marks.keys()}


def _by_comparing(data_path: SimDataPath, session: int) -> Job:
    for handle in HANDLES:
        _log(data_path, session)
        data_path.send("extent", data_path.contents({extent for extent, _ in CELLS if extent.handle == handle}))
        yield
    yield from _freeze(data_path)
    yield from data_path.between_changes()
    _log(data_path, session)
    data_path.send("extent", data_path.contents())
    yield from _applied(data_path, session)
    data_path.attach()


def _freeze(data_path: SimDataPath) -> Job:
    """Freeze changes. None is under way at the end."""
    data_path.frozen = True
    yield from data_path.between_changes()


def _applied(data_path: SimDataPath, session: int) -> Job:
    """Wait until the peer has applied everything that was sent."""
    sent = data_path.sent
    while data_path.applied < sent:
        _log(data_path, session)
        yield
    _log(data_path, session)  # A later connection counts from 0 again.


def _durable(data_path: SimDataPath, session: int, frame: int) -> Job:
    """Wait until the peer's disk has what it got up to this frame."""
    while frame not in data_path.durable:
        _log(data_path, session)
        yield


# ---- checkpoints ----


def await_tally(data_path: SimDataPath, session: int) -> Job:
    """Both disks are synced. Wait until the core lets the log forget what they have."""
    data_path.syncs = number = data_path.syncs + 1
    data_path.host.tell(DisksSynced(session, number))
    while data_path.may_forget < number:
        _log(data_path, session)
        yield
    _log(data_path, session)


def checkpoint(data_path: SimDataPath, session: int, *, ordered: bool) -> Job:
    """Sync both disks, and tell the log. `ordered`: the core waits for it."""
    try:
        log = _log(data_path, session)
        yield from data_path.between_changes()
        if data_path.state is not MountState.PAIRED:
            raise LinkBroken
        number, done = data_path.last_event, list[int]()
        data_path.disk.sync()
        data_path.when_durable[data_path.send("flush")] = lambda: done.append(number)
        while not done:
            _log(data_path, session)
            yield
        yield from await_tally(data_path, session)
        if data_path.state is not MountState.PAIRED:
            raise LinkBroken
        log.checkpointed(number)
        log.write_to(data_path.host.journal)
        if ordered:
            data_path.host.tell(CheckpointEnded(session))
    except LinkBroken:
        if ordered and data_path.session == session:
            data_path.host.world.notice(data_path.host)


def make_room(data_path: SimDataPath) -> Job:
    """Keep the number of hot extents low, as the thread of `LogKeeper` does."""
    log, done = data_path.log, list[bool]()
    if log is None or (log.is_quiet and not log.hot_extents):
        return
    if data_path.state is MountState.PAIRED and data_path.session is not None:
        yield from checkpoint(data_path, data_path.session, ordered=False)
        return

    def cool() -> None:
        log.cool()
        done.append(True)

    # The look at the state may be old when changes are frozen: a resync may have ended meanwhile.
    while data_path.host.world.random.random() < 0.98:
        yield
    yield from data_path.between_changes()
    data_path.tell(cool)
    while not done:
        yield


# ---- verify ----


def verify(data_path: SimDataPath, session: int, *, repair: bool) -> Job:
    """Compare both copies while changes are frozen, and make them equal if that was ordered."""
    host = data_path.host
    try:
        yield from _freeze(data_path)
        _log(data_path, session)
        number = data_path.send("digest", data_path.contents())
        while number not in data_path.compared:
            _log(data_path, session)
            yield
        differences = data_path.compared[number]
        if repair and differences:
            host.note_repair(True)
            yield from _durable(data_path, session, data_path.send("repair", data_path.contents()))
            host.note_repair(False)
        host.world.verified(differences)
        host.tell(VerifyEnded(session, 0 if repair else differences))
    except LinkBroken:
        if host.repairing:
            host.tell(Ordered(ResyncOrder()))
    finally:
        data_path.frozen = data_path.verifying = False
