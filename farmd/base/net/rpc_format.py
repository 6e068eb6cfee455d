# SPDX-License-Identifier: Apache-2.0
"""The format of messages between farmd's processes: one JSON object on each line.

    {"ask": "report", "n": 7, ...}           a request; with `"fds": 2`, two descriptors were sent with it
    {"n": 7, ...}                            its answer
    {"n": 7, "error": [...], "accept": ""}   its refusal: code, subject, cause, next step; what a person may accept;
                                             and `finding` and `values`, if it has a finding
    {"event": {"type": "lost", ...}}         what the called process reports on its own

`farmd.base.net.rpc` has both ends for asyncio. This module imports no asyncio, so that a mirror's children stay small.
"""

from __future__ import annotations

import json
from typing import Any

from farmd.base.errors import FarmError, error_from

Message = dict[str, Any]


def request_line(what: str, number: int, arguments: Message, fd_count: int = 0) -> bytes:
    """Encode the request `what` with `arguments` as a JSON line. Its answer will have the same `number`.

    `fd_count` announces how many file descriptors are sent with the line.
    """
    return _line({"ask": what, "n": number, **arguments} | ({"fds": fd_count} if fd_count else {}))


def answer_line(number: int, answer: Message | FarmError) -> bytes:
    """Encode the `answer` to request `number`, or the error that refuses it, as a JSON line."""
    if isinstance(answer, FarmError):
        finding = {"finding": answer.finding, "values": dict(answer.values)} if answer.finding else {}
        parts = [answer.code, answer.subject, answer.cause, answer.next_step]
        answer = {"error": parts, "accept": answer.accept, **finding}
    return _line({"n": number, **answer})


def event_line(event: Message) -> bytes:
    """Encode `event` as a JSON line."""
    return _line({"event": event})


def answer_or_error(answer: Message) -> Message | FarmError:
    """Return the decoded `answer` itself, or the FarmError that it carries if it is a refusal."""
    if "error" not in answer:
        return answer
    return error_from(answer | dict(zip(("code", "subject", "cause", "next_step"), answer["error"], strict=True)))


def _line(message: Message) -> bytes:
    return json.dumps(message).encode() + b"\n"
