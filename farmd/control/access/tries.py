# SPDX-License-Identifier: Apache-2.0
"""Limits how often an address may guess a password, and how often that is logged. Pure."""

from __future__ import annotations

from collections import OrderedDict
from ipaddress import IPv6Address
from math import inf

from farmd.base.findings.catalogue.accounts import TOO_MANY_LOGINS

FREE = 5
"""Wrong passwords from one address before it has to wait."""
WAIT_S = 60.0
REPORT_S = 300.0
_MOST_ADDRESSES = 4096


class LoginTries:
    """Counts wrong passwords by address. A count is forgotten `WAIT_S` after the address's last wrong password.

    An IPv6 address counts with its whole /64: one host can take any address there.
    """

    def __init__(self) -> None:
        self._wrong: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def check(self, address: str, now_s: float) -> None:
        """Raise NotPermitted if `address` has sent too many wrong passwords and must still wait."""
        key = _counting_key(address)
        count, last_s = self._wrong.get(key, (0, 0.0))
        left_s = last_s + WAIT_S - now_s
        if left_s <= 0:
            self._wrong.pop(key, None)
        elif count >= FREE:
            raise TOO_MANY_LOGINS.error(count=count, left_s=left_s)

    def count_wrong_password(self, address: str, now_s: float) -> None:
        """Count a wrong password from `address`."""
        key = _counting_key(address)
        self._wrong[key] = (self._wrong.get(key, (0, 0.0))[0] + 1, now_s)
        self._wrong.move_to_end(key)
        while len(self._wrong) > _MOST_ADDRESSES:
            self._wrong.popitem(last=False)


class FailedLogins:
    """Sums up wrong passwords for the event log, so that a guesser cannot push other events out of it."""

    def __init__(self) -> None:
        self._count = 0
        self._last = ("", "")
        self._quiet_until_s = -inf

    def add(self, account: str, address: str) -> None:
        """Count a wrong password. `account` is "" for an unknown name, which may be a password in the wrong field."""
        self._count += 1
        self._last = (account, address)

    def take_due(self, now_s: float) -> tuple[int, str, str] | None:
        """Return the number of wrong passwords since the last report, with the last one's account and address.

        The count then starts anew. Returns None if there was no wrong password, or the last report is less than
        `REPORT_S` old.
        """
        if not self._count or now_s < self._quiet_until_s:
            return None
        count, self._count = self._count, 0
        self._quiet_until_s = now_s + REPORT_S
        return count, *self._last


def _counting_key(address: str) -> str:
    """Return the key under which wrong passwords from `address` are counted: its /64 for IPv6, else itself."""
    try:
        ipv6 = IPv6Address(address)
    except ValueError:
        return address
    return address if ipv6.ipv4_mapped else ipv6.packed[:8].hex()
