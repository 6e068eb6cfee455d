# SPDX-License-Identifier: Apache-2.0
"""Checks a command about blocks, and enters it into the ledger. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.base.findings.catalogue.blocking import LIST_LACKS_LINE_END, LIST_SHRINKS, TOO_MANY_ALLOWED, TOO_MANY_BLOCKS
from farmd.cluster.blocking.changes import ALLOWED, EVERY_SOURCE, FOR_GOOD, BlockChange, BlockSource
from farmd.cluster.blocking.ledger import BlockLedger
from farmd.model.network.networks import PackedNetwork
from farmd.model.refusals import MAX_BLOCKED, MAX_EXEMPT, SourceKind

_HARMLESS_LOSS = 10
"""A list may always shrink by this many entries, so that a short one can be edited freely."""


@dataclass(frozen=True, slots=True)
class BlockOrder:
    """A command that somebody gives on this node."""

    source: BlockSource
    by: str
    networks: set[PackedNetwork]
    for_s: int | None = None
    lacks_line_end: bool = False
    is_forced: bool = False


def check_hold(ledger: BlockLedger, order: BlockOrder) -> set[PackedNetwork]:
    """Return the networks that `order` drops from its source, if that is a list.

    Raises Refused if there would be too many networks, or if an order that is not forced looks like a cut-off list.
    """
    held = ledger.held_by(order.source)
    dropped = set(held - order.networks) if order.source.kind is SourceKind.LIST else set()
    if dropped and not order.is_forced:
        _refuse_cut_off_list(ledger, order)
    if order.source == ALLOWED:
        if (total := len(held | order.networks)) > MAX_EXEMPT:
            raise TOO_MANY_ALLOWED.error(count=f"{total:,}", most=f"{MAX_EXEMPT:,}")
    elif len(ledger.blocked) + len(order.networks) > MAX_BLOCKED:
        freed = ledger.held_only_by(order.source, dropped)
        if (total := len(ledger.blocked) + len(order.networks - ledger.blocked) - len(freed)) > MAX_BLOCKED:
            raise TOO_MANY_BLOCKS.error(count=f"{total:,}", most=f"{MAX_BLOCKED:,}")
    return dropped


def hold(ledger: BlockLedger, order: BlockOrder, node: str, now_ns: int) -> int:
    """Enter a block or an allowance of the networks of `order` into `ledger`, as a change made on `node`.

    If the source is a list, the order replaces it: returns how many networks the list has dropped, else 0. Raises as
    `check_hold` does, and then changes nothing.
    """
    dropped = check_hold(ledger, order)
    until_ns = FOR_GOOD if order.for_s is None else now_ns + order.for_s * 10**9
    dropped_count = len(dropped)
    ledger.order(BlockChange(now_ns, node, order.by, 0, dropped, order.source))
    ledger.order(BlockChange(now_ns, node, order.by, until_ns, set(order.networks), order.source, order.lacks_line_end))
    return dropped_count


def release(ledger: BlockLedger, order: BlockOrder, node: str, now_ns: int) -> int:
    """Enter into `ledger` that the source of `order` no longer blocks or allows the order's networks.

    The removal is recorded as made on `node`, and also ends blocks that only other nodes know of yet. Returns how many
    of the networks the source held in this ledger.
    """
    held = ledger.blocked if order.source == EVERY_SOURCE else ledger.held_by(order.source)
    count = len(order.networks & held)
    ledger.order(BlockChange(now_ns, node, order.by, 0, set(order.networks), order.source))
    return count


def _refuse_cut_off_list(ledger: BlockLedger, order: BlockOrder) -> None:
    """Raise Refused if a list's new version looks like the beginning of a file, compared with its earlier version."""
    name, count_before, count = order.source.name, len(ledger.held_by(order.source)), len(order.networks)
    if count < count_before / 2 and count < count_before - _HARMLESS_LOSS:
        raise LIST_SHRINKS.error(name=name, before=f"{count_before:,}", count=f"{count:,}")
    if order.lacks_line_end and (earlier := ledger.latest_of(order.source)) and not earlier.lacks_line_end:
        raise LIST_LACKS_LINE_END.error(name=name)
