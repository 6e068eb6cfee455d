# SPDX-License-Identifier: Apache-2.0
"""Failures that no busy machine excuses. Campaigns count them apart from missed deadlines."""

from __future__ import annotations

from farmd.lab.observer import Observation


class BrokenPromise(AssertionError):
    """Two nodes answered, or data were lost or damaged. That a second run passes would prove nothing."""


def never(found: object, what: str) -> None:
    """Raises BrokenPromise unless `found` is empty, 0 or false."""
    if found:
        raise BrokenPromise(f"{what}: {found}")


def assert_clean(seen: Observation) -> None:
    """One node at most answered each SYN, and the observer missed nothing."""
    never(seen.examples, f"{seen.doubles} SYNs were answered twice")
    assert seen.clean, seen
