# SPDX-License-Identifier: Apache-2.0
"""Compares two configurations: which groups have clients that would move to another bucket."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Placed:
    """How the clients of some ports of a service are placed in buckets. Ports of one service do not overlap."""

    service: str
    """A VIP and a protocol."""
    first: int
    last: int
    group: int
    way: int
    """Stands for the affinity and the hash key. If this number differs, clients get other buckets."""


def displaced(before: Sequence[Placed], after: Sequence[Placed]) -> frozenset[int]:
    """Return the groups of `after` with clients that `before` puts into other buckets. Only shared ports count."""
    return frozenset(
        new.group for new, old in _shared(sorted(before), sorted(after)) if (new.group, new.way) != (old.group, old.way)
    )


def _shared(before: Sequence[Placed], after: Sequence[Placed]) -> Iterator[tuple[Placed, Placed]]:
    """Yield each pair (new, old) from the sorted `after` and `before` that has a port in common."""
    at = 0
    for new in after:
        while at < len(before) and (before[at].service, before[at].last) < (new.service, new.first):
            at += 1
        place = at
        while place < len(before) and (before[place].service, before[place].first) <= (new.service, new.last):
            yield new, before[place]
            place += 1


def added(before: Sequence[Placed], after: Sequence[Placed]) -> frozenset[int]:
    """Return the groups of those entries of `after` that `before` does not have in exactly this form."""
    return frozenset(entry.group for entry in set(after) - set(before))
