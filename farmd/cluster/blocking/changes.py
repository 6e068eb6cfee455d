# SPDX-License-Identifier: Apache-2.0
"""One command about blocks, its source, and the row as which nodes store and send it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import NamedTuple

from farmd.model.network.networks import PackedNetwork, split_networks
from farmd.model.refusals import SourceKind
from farmd.model.runtime.callers import account_of

FOR_GOOD = 2**63 - 1

ChangeRow = tuple[int, str, str, int, bytes]
"""The time, the node, the author, the end, and the joined networks."""


class BlockSource(NamedTuple):
    """Who holds a block. A source's commands leave the blocks of other sources alone."""

    kind: SourceKind
    name: str = ""
    node: str = ""
    """Only a jail has one, because each node's fail2ban counts and unbans by itself."""


EVERY_SOURCE = BlockSource(SourceKind.PERSON)
"""The source of a person's removal, which ends the older blocks of all sources."""
ALLOWED = BlockSource(SourceKind.ALLOWED)
"""The source of the networks that pass in spite of any block."""


@dataclass(eq=False, slots=True)
class BlockChange:
    """One command. Times count from 1970."""

    at_ns: int
    node: str
    by: str
    until_ns: int
    """0 for a removal."""
    networks: set[PackedNetwork]
    """Those for which no newer change is known."""
    source: BlockSource
    lacks_line_end: bool = False
    """The list's file ended within a line. Some publishers always write it so."""
    serial: int = 0
    """The order in which this node has learned of changes. A peer asks for those after the last that it got."""

    def is_newer_than(self, other: BlockChange) -> bool:
        """Return whether this change was made after `other`. All nodes give the same answer."""
        return (self.at_ns, self.node) > (other.at_ns, other.node)


def source_of(kind: SourceKind, name: str, node: str, by: str, is_removal: bool) -> BlockSource:
    """Return the source on whose behalf the user `by` blocks or unblocks networks on `node`.

    `name` is that of a jail or a list. A person's unblocking (`is_removal`) has the source `EVERY_SOURCE`, because it
    ends the blocks of all sources.
    """
    match kind:
        case SourceKind.PERSON:
            return EVERY_SOURCE if is_removal else BlockSource(kind, account_of(by))
        case SourceKind.JAIL:
            return BlockSource(kind, name, node)
        case _:
            return BlockSource(kind, name)


def encode_change(change: BlockChange) -> ChangeRow:
    """Serialize a change. The inverse of `decode_change`.

    The five values are a row of the stored table. The source follows the author after a tab, and the end of an
    allowance is negative.
    """
    author = change.by.replace("\t", " ")
    if change.source.kind is not SourceKind.PERSON:
        details: dict[str, object] = {"source": change.source.kind, "name": change.source.name}
        if change.lacks_line_end:
            details["lacks_line_end"] = True
        author += f"\t{json.dumps(details)}"
    until_ns = -change.until_ns if change.source == ALLOWED else change.until_ns
    return change.at_ns, change.node, author, until_ns, b"".join(change.networks)


def decode_change(row: ChangeRow, serial: int = 0) -> BlockChange:
    """Parse a `row` of `encode_change` back into a change. A row without a source is a person's.

    `serial` is the change's position in this node's ledger; 0 lets the ledger assign one.
    """
    at_ns, node, author, until_ns, joined = row
    by, _, tail = author.partition("\t")
    try:
        details = json.loads(tail) if tail else {"source": SourceKind.PERSON, "name": ""}
        kind, name, lacks_line_end = SourceKind(details["source"]), details["name"], "lacks_line_end" in details
    except (ValueError, TypeError, KeyError):  # The tab is a part of the name.
        by, kind, name, lacks_line_end = author, SourceKind.PERSON, "", False
    source = source_of(kind, name, node, by, is_removal=not until_ns)
    return BlockChange(at_ns, node, by, abs(until_ns), set(split_networks(joined)), source, lacks_line_end, serial)
