# SPDX-License-Identifier: Apache-2.0
"""Notes the ways that extents go in the shipped activity log, which keeps sets of extents and no state for each."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from farmd.mirror.activitylog.activitylog import ActivityLog, ExtentState
from farmd.mirror.activitylog.extents import Extent
from tests.sim.arrows import Arrows
from tests.sim.patching import patched

_CHANGES = (
    "note_coarse",
    "note_fine",
    "mark_everything",
    "peer_lost",
    "checkpointed",
    "take",
    "forget_sent",
    "give_back",
    "cool",
)


def _states(log: ActivityLog) -> tuple[dict[Extent, ExtentState], ExtentState]:
    """The state of each extent that the log names, and the state of all others."""
    if log.everything:
        return {}, ExtentState.UNKNOWN
    states = dict.fromkeys((*log._sending.fine, *log._sending.suspect), ExtentState.TAKEN)
    states |= dict.fromkeys((*log._fine, *log._suspect), ExtentState.DIRTY)
    return states | dict.fromkeys(log._hot, ExtentState.HOT), ExtentState.CLEAN


@contextmanager
def extents_gone() -> Iterator[Arrows]:
    """All changes of an extent's state in this context."""
    seen: Arrows = set()

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(log: ActivityLog, *arguments: Any) -> Any:
            before, others_before = _states(log)
            result = method(log, *arguments)
            after, others_after = _states(log)
            ways = {(before.get(extent, others_before), after.get(extent, others_after)) for extent in before | after}
            seen.update(way for way in {*ways, (others_before, others_after)} if way[0] is not way[1])
            return result

        return call

    with patched([(ActivityLog, name, watched(getattr(ActivityLog, name))) for name in _CHANGES]):
        yield seen
