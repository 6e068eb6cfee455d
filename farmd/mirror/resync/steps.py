# SPDX-License-Identifier: Apache-2.0
"""The order of steps in a resync from the activity log. Pure: `log_resync` carries the steps out.

    first:   receive what the target's own log names
    rounds:  take the log -> send -> wait until it is applied -> (if it was much: sync both disks -> forget it)
    last:    freeze changes -> take the log -> send -> wait until it is applied -> attach the stream -> thaw changes

A *round* sends what the log names at one moment. Applications go on writing meanwhile, except in a *last round*: then
changes are *frozen*, which means that the data path makes them wait. To *take* the log is to set aside what it names
for one round. The *stream* carries each new change to the peer; to *attach* it is to start it.

After the last round both replicas are equal, and every later change goes to both nodes. If some names of a file are not
known, all directories are searched for them while applications go on, and another round follows.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from typing import Protocol

from farmd.base.findings.catalogue.resync import LOG_SAYS_EVERYTHING, PATHS_STILL_MISSING
from farmd.model.runtime.transitions import ANY, BEGIN, Transitions

_ROUNDS = 12
"""At most this many rounds run while applications write."""
_LAST_ROUNDS = 4
"""At most this many rounds run with changes frozen. One is enough, unless it finds a file with unknown names."""


class ResyncStep(StrEnum):
    """One step. The next one begins when it is done."""

    RECEIVE_BITMAP = "receive what the target's own log names"
    """The target may have been a primary that crashed while it wrote. Its replica may differ there, too."""
    FIND_NAMES = "search all directories, if a file has names that are not known; mark paths in the activity log"
    """The marked paths come from the target's log, from the previous round, and from the search."""
    TAKE = "take what the log names, at a moment between two changes"
    SEND = "send what was taken, and what the round before has left"
    AWAIT_APPLIED = "wait until the target has applied it"
    SYNC_DISKS = "sync both disks"
    FORGET_SENT = "remove from the log what both disks have"
    FREEZE = "let changes wait, and wait for those under way"
    ATTACH = "attach the stream: from now on each change goes to both nodes"
    THAW = "let changes go on"
    """This step does nothing if changes are not frozen."""
    GIVE_BACK = "give back to the log what was taken, for the next resync"


AFTER_FAILURE = (ResyncStep.THAW, ResyncStep.GIVE_BACK)
"""The steps that follow when any step has failed."""


STEP_TRANSITIONS: Transitions = {
    (BEGIN, ResyncStep.RECEIVE_BITMAP): "the target is ready",
    (ResyncStep.RECEIVE_BITMAP, ResyncStep.FIND_NAMES): "first round",
    (ResyncStep.FIND_NAMES, ResyncStep.TAKE): "a round while applications write",
    (ResyncStep.FIND_NAMES, ResyncStep.FREEZE): "a last round",
    (ResyncStep.FREEZE, ResyncStep.TAKE): "no change is under way",
    (ResyncStep.TAKE, ResyncStep.SEND): "the log names what differs",
    (ResyncStep.SEND, ResyncStep.AWAIT_APPLIED): "all is sent",
    (ResyncStep.AWAIT_APPLIED, ResyncStep.FIND_NAMES): "next round",
    (ResyncStep.AWAIT_APPLIED, ResyncStep.SYNC_DISKS): "the round sent much, and skipped no file",
    (ResyncStep.SYNC_DISKS, ResyncStep.FORGET_SENT): "both disks have it",
    (ResyncStep.FORGET_SENT, ResyncStep.FIND_NAMES): "next round",
    (ResyncStep.AWAIT_APPLIED, ResyncStep.ATTACH): "a last round skipped no file",
    (ResyncStep.AWAIT_APPLIED, ResyncStep.THAW): "a last round found files with unknown names",
    (ResyncStep.ATTACH, ResyncStep.THAW): "the replicas are equal",
    (ResyncStep.THAW, ResyncStep.FIND_NAMES): "one more last round",
    (ANY, ResyncStep.THAW): "a step has failed",
    (ResyncStep.THAW, ResyncStep.GIVE_BACK): "after a failure",
}
"""Which step may follow which in `resync_steps` and `AFTER_FAILURE`."""


class ResyncProgress(Protocol):
    """The questions about a resync's progress that decide the order of its steps."""

    def log_says_everything(self) -> bool:
        """Return whether the activity log has stopped tracking extents, so that everything must be compared."""

    def has_little(self) -> bool:
        """Return whether so little is left to send that the resync's last round, which freezes writes, can follow."""

    def was_quick(self) -> bool:
        """Return whether the resync's previous round of sending was so short that the last round can follow."""

    def sent_much(self) -> bool:
        """Return whether the resync's previous round sent so much that both disks should be synced to keep that
        progress.
        """

    def is_complete(self) -> bool:
        """Return whether the resync's previous round of sending has left no file for the next round."""


def resync_steps(progress: ResyncProgress) -> Iterator[ResyncStep]:
    """Yield the steps of one resync in order, choosing them by its `progress`. Raises MustCompareAll."""
    yield ResyncStep.RECEIVE_BITMAP
    for _ in range(_ROUNDS):
        if progress.has_little():
            break
        yield ResyncStep.FIND_NAMES
        yield from _round(progress)
        if progress.sent_much() and progress.is_complete():
            yield ResyncStep.SYNC_DISKS
            yield ResyncStep.FORGET_SENT
        if progress.was_quick() and progress.is_complete():  # What a round has left may be large.
            break
    for _ in range(_LAST_ROUNDS):
        yield ResyncStep.FIND_NAMES
        yield ResyncStep.FREEZE
        yield from _round(progress)
        if progress.is_complete():
            yield ResyncStep.ATTACH
            yield ResyncStep.THAW
            return
        yield ResyncStep.THAW
    raise PATHS_STILL_MISSING.error()


def _round(progress: ResyncProgress) -> Iterator[ResyncStep]:
    """Yield the steps of one round of a resync: take the activity log's entries, send them, and wait for the peer.

    Raises MustCompareAll if `progress` says that the log no longer lists the changes.
    """
    yield ResyncStep.TAKE
    if progress.log_says_everything():
        raise LOG_SAYS_EVERYTHING.error()
    yield ResyncStep.SEND
    yield ResyncStep.AWAIT_APPLIED
