# SPDX-License-Identifier: Apache-2.0
"""Gives `farmctl undrain` to a node that leaves or has left, and sees it back: a script reboots the next one."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError, Refused, TimedOut
from farmd.base.phrases import duration
from farmd.findings.legacy import departing_node
from farmd.model.nodes import SILENT, MemberState
from farmd.operations.progress import wait_until

if TYPE_CHECKING:
    from farmd.client import Answer, Client
    from farmd.model.answers import FarmStatus, Operation

AWAY = SILENT | {MemberState.JOINING}
_JOIN_S = 20.0
_SHUTDOWN_S = 5.0
"""A server that shuts down orders its leave again within this time (`farmd/install/scripts/drain-before-shutdown`)."""


def order_ready(client: Client, node: str) -> Answer[Operation]:
    """farmd's answer to `ready`. Raises TimedOut if `node` does not come back, and Refused if it leaves again."""
    has_left = is_leaving = is_joining = False
    with suppress(FarmError):
        before = client.status().data
        has_left, is_leaving = _has_left(before, node), _is_leaving(before, node)
        is_joining = not is_leaving and _state(before, node) == MemberState.JOINING
    answer = client.ready(node)
    if has_left or (is_joining and answer.data["accepted"]):
        # A server outside of the farm cannot end its own drain.
        return client.ready(node) if _comes_back_drained(client, node) else answer
    is_called_back = is_leaving and answer.data["accepted"]
    if is_called_back and wait_until(lambda: _is_leaving(client.status().data, node), _SHUTDOWN_S):
        step = f"If {node} reboots, `farmctl status --wait` waits until it is back"
        raise Refused(f"ready of {node}", "it leaves all the same, as a server does that shuts down", step)
    return answer


def _state(status: FarmStatus, node: str) -> str:
    return next((one["state"] for one in status["members"] if one["name"] == node), "")


def _has_left(status: FarmStatus, node: str) -> bool:
    """A server that has left takes `ready` only for itself, so its phase is that of `node`."""
    return status["phase"] == "left" or _state(status, node) == MemberState.LEFT


def _is_leaving(status: FarmStatus, node: str) -> bool:
    """Whether `node` waits to leave, or has left."""
    leaving = (departing_node(one) for one in status.get("problems", ()) if one.get("is_departure"))
    return _has_left(status, node) or node in leaving


def _comes_back_drained(client: Client, node: str) -> bool:
    """Wait until `node` is in the farm again, and return whether it is drained there. Raises TimedOut."""
    state = ""

    def is_back() -> bool:
        nonlocal state
        state = _state(client.status().data, node)
        return bool(state) and state not in AWAY

    if not wait_until(is_back, _JOIN_S):
        step = "It goes on trying: see `farmctl status`. If it comes back drained, run this again"
        raise TimedOut(f"ready of {node}", f"it is not in the farm after {duration(_JOIN_S)}", step)
    return state in (MemberState.DRAINING, MemberState.DRAINED)
