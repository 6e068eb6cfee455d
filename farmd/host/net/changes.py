# SPDX-License-Identifier: Apache-2.0
"""Tells by the kernel's reports whether this network namespace may have changed. That is much cheaper than a poll."""

from __future__ import annotations

import math
import socket
import struct

_GROUPS = 0x1 | 0x4 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 1 << 18 | 1 << 23 | 1 << 24 | 1 << 31
"""Links, neighbours; addresses, routes, rules and settings (netconf) of both IP versions; next hops."""
_NEIGHBOUR = struct.Struct("=4xH18xH")
"""The type of a message, and the state if it is about a neighbour."""
_NEIGHBOURS, _FAILED = (28, 29), 0x20
_AT_ONCE = 256
_ANYWAY_S = 5.0
"""The kernel does not report everything."""


class KernelChanges:
    """Watches netlink for changes of the network. The socket is opened at the first question, in the namespace of the
    asking thread.
    """

    def __init__(self) -> None:
        self._news: socket.socket | None = None
        self._yes_s = -math.inf

    def may_have_happened(self, now_s: float) -> bool:
        """Return whether this host's links, addresses or routes may have changed since the last call.

        `now_s` is the current time. The result is True at the first call, and at least every five seconds, because the
        kernel does not report everything.
        """
        if self._has_news() or now_s - self._yes_s >= _ANYWAY_S:
            self._yes_s = now_s
            return True
        return False

    def close(self) -> None:
        """Close the netlink socket. The next question opens a new one."""
        if self._news is not None:
            self._news.close()
            self._news = None

    def _has_news(self) -> bool:
        """Read the waiting netlink reports, and return whether one tells of a change, or some may have been missed.

        Opens the socket if it is closed, and closes it after a change to discard the remaining reports.

        Reports about neighbours count only if the neighbour has failed.
        """
        try:
            if self._news is None:
                self._news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
                self._news.bind((0, _GROUPS))
                return True
            for _ in range(_AT_ONCE):
                kind, state = _NEIGHBOUR.unpack(self._news.recv(_NEIGHBOUR.size).ljust(_NEIGHBOUR.size))
                if kind not in _NEIGHBOURS or state & _FAILED:
                    break
        except BlockingIOError:
            return False
        except OSError:  # News were lost, or there is no socket to be had.
            pass
        # A new socket is empty: a router may have thousands of news. What happens before it is bound is still seen,
        # because the next answer is yes, too.
        self.close()
        return True
