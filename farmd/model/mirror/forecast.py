# SPDX-License-Identifier: Apache-2.0
"""How long the clients of a module of mode `mirror` will wait when its server fails. Measured: docs/figures.md."""

from __future__ import annotations

GONE_MS = 500
"""Until a majority is certain that the server is gone: one lease. This is the default's."""
MOVED_MS = 150
"""From then until the replica may be written."""


def in_words(start_s: float, lease_ms: int) -> str:
    """Return a sentence on how long clients wait in a failover, if the application starts in `start_s` (0: unknown).

    `lease_ms` is the cluster's lease, after which a failover begins.
    """
    own_s = (lease_ms + MOVED_MS) / 1000
    if start_s:
        wait = f"about {own_s + start_s:.1f} s, of which its start takes {start_s:.1f} s"
    else:
        wait = f"about {own_s:.1f} s and then for its start, whose length farmd does not know"
    return f"if its node fails, clients wait {wait}. Its recovery from the crash comes on top, and grows with its load"
