# SPDX-License-Identifier: Apache-2.0
"""Decides for which host name to ask the certificate authority next, within its rate limits. Pure.

Let's Encrypt allows five failed validations for a name in an hour, and 300 orders for an account in three hours. It
pauses a name that fails several times a day for months.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

_HOUR_S = 3600.0
_FIRST_PAUSE_S = 120.0
_LONGEST_PAUSE_S = 24 * _HOUR_S
_HOURLY_FOR_NAME = 4
_HOURLY_RETRIES = 40
"""For all names together. The account's other orders are left for first tries and renewals."""
_DETAIL = re.compile(r"^\s*Detail: (.+)", re.MULTILINE)
_MOST_CHARACTERS = 300


@dataclass(frozen=True, slots=True)
class HostOrders:
    """The orders for one host name that have brought no certificate yet."""

    count: int = 0
    times_s: tuple[float, ...] = ()
    """The Unix times of the latest ones."""
    addresses: tuple[str, ...] = ()
    """The name's addresses at the latest one, by this node's resolver."""

    def with_order(self, now_s: float, addresses: Sequence[str]) -> HostOrders:
        """Return this record after one more order, at the Unix time `now_s`, when the name had `addresses`."""
        return HostOrders(self.count + 1, (*self.times_s, now_s)[-_HOURLY_FOR_NAME:], tuple(addresses))

    def count_in_last_hour(self, now_s: float) -> int:
        """Return how many orders were made in the hour before `now_s`."""
        return sum(abs(now_s - time_s) < _HOUR_S for time_s in self.times_s)  # The clock may have been set back.

    def is_due(self, now_s: float, addresses: Sequence[str]) -> bool:
        """Return whether to order again: the name has got new `addresses`, or a pause has passed that doubles."""
        if self.count_in_last_hour(now_s) >= _HOURLY_FOR_NAME:
            return False
        pause_s = min(_FIRST_PAUSE_S * 2 ** min(self.count - 1, 20), _LONGEST_PAUSE_S)
        return bool(set(addresses) - set(self.addresses)) or abs(now_s - self.times_s[-1]) >= pause_s


def next_host(addresses: Mapping[str, Sequence[str]], orders: Mapping[str, HostOrders], now_s: float) -> str | None:
    """Return the host name to order a certificate for at the Unix time `now_s`, or None.

    `addresses` has each name that lacks a certificate, with what it resolves to. Names without an earlier order come
    first, and among equals those that resolve. A name that this node cannot resolve is tried too: the authority's
    resolver may know it.
    """
    may_retry = sum(record.count_in_last_hour(now_s) for record in orders.values()) < _HOURLY_RETRIES
    due = []
    for host, host_addresses in addresses.items():
        record = orders.get(host)
        if record is None or (may_retry and record.is_due(now_s, host_addresses)):
            due.append((record.count if record else 0, not host_addresses, host))
    return min(due)[2] if due else None


def failure_cause(output: str) -> str:
    """Return the authority's reason in the `output` of a failed certbot, or else the end of that output."""
    if detail := _DETAIL.search(output):
        return detail[1][:_MOST_CHARACTERS].rstrip(". ")
    lines = [line for line in output.splitlines() if not line.startswith("Ask for help")]
    return " ".join(" ".join(lines).split())[-_MOST_CHARACTERS:].rstrip(". ")
