# SPDX-License-Identifier: Apache-2.0
"""Who gave the order that is being carried out: every event of it says so."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True)
class GivenOrder:
    """An order that is being carried out. Events after its answer no longer carry the caller's name."""

    by: str
    is_answered: bool = False
    is_told: bool = False
    """Whether the order has logged an event."""


_current: ContextVar[GivenOrder | None] = ContextVar("order", default=None)


@contextlib.contextmanager
def given(by: str) -> Iterator[GivenOrder]:
    """Events that are logged within the block belong to an order given by `by`."""
    order = GivenOrder(by)
    token = _current.set(order)
    try:
        yield order
    finally:
        order.is_answered = True
        _current.reset(token)


def told_by() -> str | None:
    """The giver's name for an event that is being told now; None if nobody ordered it."""
    order = _current.get()
    if order is None or order.is_answered:
        return None
    order.is_told = True
    return order.by
