# SPDX-License-Identifier: Apache-2.0
"""Why a call of farmd's API gets no answer. Every run of farmctl imports this file, so it imports no other one."""

from farmd.base.errors import AnswerLost, DaemonUnreachable, NotPermitted, TimedOut
from farmd.base.findings.finding import refusal

SOCKET_FORBIDDEN = refusal(
    "socket-forbidden",
    "socket {socket}",
    "you may not open it",
    "Run farmctl as root, or as a member of the socket's group",
    raises=NotPermitted,
)
NO_SOCKET = refusal(
    "farmd-unreachable",
    "socket {socket}",
    "there is no such socket, so farmd does not run, or listens on another socket",
    "See `systemctl status farmd`: if it is active, try again in some seconds. --socket names another socket",
    raises=DaemonUnreachable,
)
NOBODY_LISTENS = NO_SOCKET.variant(text="nobody listens on it: farmd is starting, or has stopped")
FARMD_CANNOT_START = NO_SOCKET.variant(
    about="farmd", text="it cannot start: {why}", remedy="`journalctl -u farmd` has its log"
)
ANSWER_LOST = refusal(
    "answer-lost", "socket {socket}", "the connection failed ({cause})", NO_SOCKET.remedy, raises=AnswerLost
)
REMEDY_IN_LAB = (
    "If farmd has ended, as after `farmctl node leave`, run `farmctl lab start --name {lab} {host}`: a lab "
    "has no systemd"
)
FARMD_TIMED_OUT = refusal(
    "farmd-timed-out",
    "farmd on {socket}",
    "it did not answer within {within_s:g} s{may_be_done:?; what you asked for may still be done}",
    "See `journalctl -u farmd`, or wait longer with --timeout",
    raises=TimedOut,
)
ANSWER_NOT_FARMDS = refusal(
    "answer-not-understood",
    "{subject}",
    "what answers there does not speak {version} ({cause})",
    "Check --socket, and that farmd and farmctl are of the same release",
    raises=DaemonUnreachable,
)
