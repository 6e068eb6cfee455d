# SPDX-License-Identifier: Apache-2.0
"""Decides when a keep-alive connection may be reset, on a node whose new clients go to other nodes. Pure.

Browsers and proxies open another connection, and repeat a GET that got no answer. They do not repeat a POST, and a
download breaks. So a connection goes between two requests, or when its request is lost anyway.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.cluster.balancing.tallies import HANGS, Symptom
from farmd.model.measured.traffic import ClientWait, SocketActivity

_HANG_MS = 1000
_PATIENCE_MS = 10_000
_ROLL_SILENCE_MS = 3000
_REST_MS = 500
_TRICKLE_S = 2.0
_TRICKLE_BYTES = 1024
_SMALL_ANSWER_BYTES = 2048
"""An error page fits. Clients delay their acknowledgement, so a busy connection is never without one under way."""


class LeaveReason(StrEnum):
    """Why a node's clients of a group should go."""

    PLANNED = "planned"
    """The node is drained, slow or not healthy, but it serves the clients that it has."""
    ROLL = "roll"
    """The node's application is about to be changed, which would cut its clients' connections."""
    FAILS = "fails"
    """They get errors, or very late answers."""
    HANGS = "hangs"
    """They get no answers."""


def leave_reason(failure: Symptom | None, since_late_answer_s: float) -> LeaveReason:
    """Return why a node's clients should leave, given its `failure` symptom (None: the move is planned).

    `since_late_answer_s` is the time since the node last gave a late answer. A node whose late answers still come
    counts as failing, not as hanging.
    """
    if failure is None:
        return LeaveReason.PLANNED
    return LeaveReason.HANGS if failure in HANGS and since_late_answer_s * 1000 > _HANG_MS else LeaveReason.FAILS


def may_reset(reason: LeaveReason, socket: SocketActivity, wait: ClientWait) -> bool:
    """Return whether a keep-alive connection may be reset now, on a node that its clients leave for `reason`.

    `wait` says whether the client waits for an answer. A planned move resets nothing, and a roll only connections that
    have been idle for a while. A failing node also resets those whose request has long had no answer.
    """
    is_idle = _is_between_requests(socket, wait)
    match reason:
        case LeaveReason.PLANNED:
            return False
        case LeaveReason.ROLL:
            return is_idle and not socket.unacknowledged_bytes and socket.silence_ms >= _ROLL_SILENCE_MS
        case _ if socket.unacknowledged_bytes > _SMALL_ANSWER_BYTES:
            return False
        case _ if is_idle:
            return True
    return socket.silence_ms >= (_HANG_MS if reason is LeaveReason.HANGS else _PATIENCE_MS)


@dataclass(slots=True)
class Trickle:
    """Tells one connection's heartbeats and events, which never end, from an answer that is under way."""

    since_s: float
    sent_bytes: int

    def may_reset(self, socket: SocketActivity, wait: ClientWait, now_s: float) -> bool:
        """Return whether the connection may be reset: it has carried almost nothing for `_TRICKLE_S`, and is at rest.

        The period starts anew at `now_s` if a request may be waiting (`wait`), or more than `_TRICKLE_BYTES` have been
        sent.
        """
        if wait is not ClientWait.NONE or socket.sent_bytes - self.sent_bytes > _TRICKLE_BYTES:
            self.since_s, self.sent_bytes = now_s, socket.sent_bytes
        return now_s - self.since_s >= _TRICKLE_S and is_at_rest(socket, wait)


def is_at_rest(socket: SocketActivity, wait: ClientWait) -> bool:
    """Return whether nothing is under way in a connection, as between the messages of a stream."""
    is_busy = socket.unread_bytes or socket.unacknowledged_bytes or not socket.is_accepted
    return not is_busy and wait is not ClientWait.SURE and socket.silence_ms >= _REST_MS


def _is_between_requests(socket: SocketActivity, wait: ClientWait) -> bool:
    """Return whether the connection is idle between requests: its last request has been read and answered."""
    if wait in (ClientWait.MAYBE, ClientWait.SURE) or socket.unread_bytes or not socket.is_accepted:
        return False
    if wait is ClientWait.UNKNOWN:
        return socket.sent_ms < socket.received_ms
    # In HTTP/2 the client often speaks last. But a control frame may also have followed a request.
    return socket.sent_ms <= socket.received_ms or socket.silence_ms >= _HANG_MS
