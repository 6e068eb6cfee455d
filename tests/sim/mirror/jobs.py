# SPDX-License-Identifier: Apache-2.0
"""What a primary's data path does beside operations: resyncs, checkpoints and comparisons, each in many steps.

A resync from the log is shipped code: see `fromlog`. Checkpoints and comparisons are models. They do what
`farmd.mirror.activitylog.log_manager` and `farmd.mirror.node.replication.resync` do in threads.
"""

from __future__ import annotations

from farmd.base.findings.catalogue.resync import LOG_SAYS_EVERYTHING, MustCompareAll
from farmd.mirror.datapath.filesystem import MountState
from farmd.mirror.protocol.events import CheckpointEnded, Requested, ResyncSent, VerifyEnded
from farmd.mirror.protocol.requests import ResyncRequest
from tests.sim.mirror.datapath import Job, SimDataPath
from tests.sim.mirror.disk import CELLS, HANDLES
from tests.sim.mirror.fromlog import send_resync
from tests.sim.mirror.network import LinkBroken

# ---- resync ----


def resync(data_path: SimDataPath, session: int) -> Job:
    """Make the peer equal and attach the stream: from the log if it says what differs, else by comparing everything."""
    try:
        try:
            yield from _from_log(data_path, session)
        except MustCompareAll:
            data_path.mark_everything()
            yield from _by_comparing(data_path, session)
        data_path.host.tell(ResyncSent(session))
    except LinkBroken:
        pass
    finally:
        data_path.frozen = False


def _from_log(data_path: SimDataPath, session: int) -> Job:
    if data_path.log_in(session).everything:
        raise LOG_SAYS_EVERYTHING.error()
    yield from send_resync(data_path, session)


def _by_comparing(data_path: SimDataPath, session: int) -> Job:
    for handle in HANDLES:
        data_path.log_in(session)
        data_path.send("extent", data_path.contents({extent for extent, _ in CELLS if extent.handle == handle}))
        yield
    yield from data_path.freeze()
    yield from data_path.between_changes()
    data_path.log_in(session)
    data_path.send("extent", data_path.contents())
    yield from _applied(data_path, session)
    data_path.attach()


def _applied(data_path: SimDataPath, session: int) -> Job:
    """Wait until the peer has applied everything that was sent."""
    sent = data_path.sent
    while data_path.applied < sent:
        data_path.log_in(session)
        yield
    data_path.log_in(session)  # A later connection counts from 0 again.


def _durable(data_path: SimDataPath, session: int, frame: int) -> Job:
    """Wait until the peer's disk has what it got up to this frame."""
    while frame not in data_path.durable:
        data_path.log_in(session)
        yield


# ---- checkpoints ----


def checkpoint(data_path: SimDataPath, session: int, *, requested: bool) -> Job:
    """Sync both disks, and tell the log. `requested`: the core waits for it."""
    try:
        log = data_path.log_in(session)
        yield from data_path.between_changes()
        if data_path.state is not MountState.PAIRED:
            raise LinkBroken
        number, done = data_path.last_event, list[int]()
        data_path.disk.sync()
        data_path.when_durable[data_path.send("flush")] = lambda: done.append(number)
        while not done:
            data_path.log_in(session)
            yield
        yield from data_path.await_tally(session)
        if data_path.state is not MountState.PAIRED:
            raise LinkBroken
        log.checkpointed(number)
        log.write_to(data_path.host.journal)
        if requested:
            data_path.host.tell(CheckpointEnded(session))
    except LinkBroken:
        if requested and data_path.session == session:
            data_path.host.world.notice(data_path.host)


def make_room(data_path: SimDataPath) -> Job:
    """Keep the number of hot extents low, as the thread of `LogManager` does."""
    log, done = data_path.log, list[bool]()
    if log is None or (log.is_quiet and not log.hot_extents):
        return
    if data_path.state is MountState.PAIRED and data_path.session is not None:
        yield from checkpoint(data_path, data_path.session, requested=False)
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
    """Compare both replicas while changes are frozen, and make them equal if that was ordered."""
    host = data_path.host
    try:
        yield from data_path.freeze()
        data_path.log_in(session)
        number = data_path.send("digest", data_path.contents())
        while number not in data_path.compared:
            data_path.log_in(session)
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
            host.tell(Requested(ResyncRequest()))
    finally:
        data_path.frozen = data_path.verifying = False
