# SPDX-License-Identifier: Apache-2.0
"""Whether a farm under load serves all its clients, new ones and those with a connection, and how long they waited."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from farmd.lab.connections import Connections
from farmd.lab.observer import Asked, Observer
from farmd.lab.packets import Flow

_POLL_S = 0.1


def unserved(observer: Observer, flows: Sequence[Flow], connections: Connections, patience_s: float) -> list[str]:
    """Wait until each probed flow and each connection has asked again and was answered. Says who was not."""
    began_ns, began_s = time.time_ns(), time.monotonic()
    while True:
        time.sleep(_POLL_S)
        asked = observer.asked(began_ns)
        silent = set(flows) - {one.flow for one in asked if one.answers}
        hanging = connections.unanswered_since(began_s)
        if not (silent or hanging) or time.monotonic() - began_s > patience_s:
            break
    found = [] if asked else ["the observer saw no SYN"]
    if silent:
        found.append(f"{len(silent)} of {len(flows)} new clients get no answer, such as {min(silent, key=str)}")
    if hanging:
        found.append(f"{hanging} connections hang")
    return found


def longest_wait_ms(asked: Iterable[Asked]) -> float:
    """The longest time from a SYN to the first answer that its flow got then or later. `asked` is in order."""
    waiting: dict[Flow, int] = {}
    longest_ns = 0
    for one in asked:
        waiting.setdefault(one.flow, one.at_ns)
        if one.answers:
            longest_ns = max(longest_ns, one.answers[0][0] - waiting.pop(one.flow))
    return longest_ns / 1e6
