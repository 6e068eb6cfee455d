# SPDX-License-Identifier: Apache-2.0
"""Both ends of a resync from the log, as they are shipped: `LogResync` and `LogResyncTarget`, on the files of `files`.

The primary pauses after each frame that it sends, and the target applies one frame a step. So applications write,
connections break and nodes crash between any two frames. The model stands in for the socket and for `LogManager`.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, cast

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.resync import LOG_SAYS_EVERYTHING, MustCompareAll
from farmd.mirror.activitylog.activitylog import ActivityLog, Batch
from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.activitylog.log_manager import LogManager
from farmd.mirror.resync import log_resync
from farmd.mirror.resync.frames import FrameSocket, Meta, Op
from farmd.mirror.resync.log_target import LogResyncTarget
from tests.sim.mirror.files import end, files_of, pause
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.network import Frame, LinkBroken

if TYPE_CHECKING:
    from tests.sim.mirror.datapath import Job, SimDataPath

_HONEST_CAUSE = LOG_SAYS_EVERYTHING.text
"""After any other MustCompareAll a comparison of everything would hide that a log has missed a change."""


class ResyncSocket:
    """One end of a resync's connection. Each resync has its own, which `token` names."""

    def __init__(self, data_path: SimDataPath, token: int) -> None:
        self._data_path, self._session, self.token = data_path, data_path.session, token
        self.arrived: deque[bytes] = deque()

    @property
    def is_open(self) -> bool:
        return self._data_path.session == self._session

    def sendall(self, data: bytearray) -> None:
        if not self.is_open:
            raise BrokenPipeError
        self._data_path.transmit(Frame("resync", self.token, data=bytes(data)))

    def makefile(self, *_: object, **__: object) -> ResyncSocket:
        return self

    def read(self, size: int) -> bytes:
        while self.is_open and not self.arrived:
            pause()
        if not self.is_open:
            return b""
        data = self.arrived.popleft()
        if len(data) > size:
            self.arrived.appendleft(data[size:])
        return data[:size]

    def settimeout(self, _: float | None) -> None:
        pass


# ---- the primary ----


class _FrameByFrame(FrameSocket):
    def send(self, op: Op, meta: Meta | None = None, data: bytes | memoryview = b"") -> None:
        super().send(op, meta, data)
        if "soon" not in (meta or ()):  # A hint changes nothing, so it goes with the next frame.
            self.flush()
            pause()


def _wait_for(job: Job) -> None:
    with closing(job):
        for _ in job:
            pause()


class _Keeper:
    """What `LogResync` needs of `LogManager`, and of its `fs`."""

    def __init__(self, data_path: SimDataPath, session: int) -> None:
        self._data_path, self._session, self._log = data_path, session, data_path.log_in(session)
        self.fs, self.give_back = self, self._log.give_back

    @property
    def everything(self) -> bool:
        return self._log.everything

    def has_little(self, extents: int, blocks: int) -> bool:
        return self._data_path.host.world.random.random() < 0.5 and self._log.has_little(extents, blocks)

    @contextmanager
    def changing_for(self, _: str) -> Iterator[ActivityLog]:
        yield self._log
        self._log.write_to(self._data_path.host.journal)

    def take(self) -> Batch:
        found, given_up = list[Batch](), False

        def at_mark() -> None:
            if not given_up:
                self._log.cool()
                found.append(self._log.take())

        _wait_for(self._data_path.between_changes())
        self._data_path.tell(at_mark)
        try:
            while not found:
                pause()
        finally:
            given_up = True
        return found[0]

    def await_tally(self, _: Callable[[], bool]) -> None:
        _wait_for(self._data_path.await_tally(self._session))

    def freeze(self) -> None:
        _wait_for(self._data_path.freeze())

    def thaw(self) -> None:
        self._data_path.frozen = False


class _DrawnResync(log_resync.LogResync):
    """Draws whether a round was quick and whether it sent much. The clock and the model's few blocks cannot say it."""

    chance: Callable[[], float]

    def was_quick(self) -> bool:
        return self.chance() < 0.7

    def sent_much(self) -> bool:
        return self.chance() < 0.5


def send_resync(data_path: SimDataPath, session: int) -> Job:
    """Make the peer equal and attach the stream. Raises LinkBroken, MustCompareAll."""
    keeper, chance = cast(LogManager, _Keeper(data_path, session)), data_path.host.world.random.random
    files = files_of(data_path.host.me)
    sock = data_path.resync_socket = ResyncSocket(data_path, data_path.send("announce"))
    resync = _DrawnResync(keeper, files.root, _FrameByFrame(cast(socket.socket, sock)), lambda: 0, math.inf, ())
    resync.chance = chance

    def attach() -> None:
        while not data_path.frozen and chance() < 0.95:
            pause()  # Changes come between.
        data_path.log_in(session)
        data_path.attach()

    call = files.begin(data_path.disk, lambda: resync.run(attach))
    try:
        while not call.dead:
            yield
            files.go_on()
    except MustCompareAll as error:
        if _HONEST_CAUSE in str(error):
            raise
        raise Violation(f"a resync finds the log wrong: {error}") from error
    except PeerError as error:
        if not sock.is_open:
            raise LinkBroken from error
        raise Violation(f"a resync fails although its connection is whole: {error}") from error
    finally:
        end(call)


# ---- the target ----


class ResyncReceiver:
    """The target of one resync. It begins by sending what `bitmap`, its own journal, names."""

    def __init__(self, data_path: SimDataPath, token: int, bitmap: Bitmap) -> None:
        self.socket, self._files = ResyncSocket(data_path, token), files_of(data_path.host.me)
        root = self._files.root
        target = LogResyncTarget(
            root, FrameSocket(cast(socket.socket, self.socket)), data_path.host.invalidate_old_record
        )
        self._call = self._files.begin(data_path.disk, lambda: target.run(log_resync.differences_by_path(root, bitmap)))
        self._files.go_on()

    def apply(self, data: bytes) -> bool:
        """Apply one frame. Returns whether it has changed the replica."""
        self.socket.arrived.append(data)
        try:
            self._files.go_on()
        except PeerError as error:
            raise Violation(f"a target cannot apply a frame: {error}") from error
        self._files.check_shape()
        return self._files.read_back()
