# SPDX-License-Identifier: Apache-2.0
"""The list of removed modules. Pure: every node has the same list, made equal by `merged`.

A revision says only which modules exist. It cannot tell a node that was away where a removed module's data count, or
that a module of the same name is another one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

from farmd.base.findings.catalogue.leaving import NOT_REMOVALS
from farmd.base.net.codec import from_json

FILE = "removals.json"
_FINISHED_KEPT = 200
"""Finished removals stay for a while, or a node with an older list would open them again."""


@dataclass(frozen=True, slots=True)
class ModuleRemoval:
    """The removal of one module. Nodes are named by their numbers, which outlast a renaming."""

    module: str
    made_at: str
    """That of the revision which removed it."""
    nodes: tuple[int, ...]
    """The nodes on which it could run."""
    done: tuple[int, ...] = ()
    keeper: int | None = None
    """The node that keeps the data of its mirror: the last primary."""
    epoch: int = 0
    """In which that node became primary. A former primary that was away knows only an earlier one."""

    @property
    def key(self) -> str:
        """Its key in the list."""
        return f"{self.made_at} {self.module}"

    @property
    def lagging(self) -> set[int]:
        """The nodes that have not carried it out."""
        return set(self.nodes).difference(self.done)


Removals = Mapping[str, ModuleRemoval]


def merged(ours: Removals, theirs: Removals) -> dict[str, ModuleRemoval]:
    """Merge two lists of removals: what either node knows to be done is done."""
    removals = {}
    for key in sorted({*ours, *theirs}):
        versions = [known[key] for known in (ours, theirs) if key in known]
        newest = max(versions, key=lambda removal: (removal.epoch, removal.keeper or 0, removal.nodes))
        removals[key] = replace(newest, done=tuple(sorted({node for removal in versions for node in removal.done})))
    finished = [key for key, removal in removals.items() if not removal.lagging]
    for key in finished[:-_FINISHED_KEPT]:
        del removals[key]
    return removals


def missed_by(removals: Removals, node: int, had_at: str, gets_at: str) -> list[ModuleRemoval]:
    """Return the removals that `node` passes when it goes from the revision of `had_at` to that of `gets_at`."""
    return [removal for removal in removals.values() if node in removal.nodes and had_at < removal.made_at <= gets_at]


def render(removals: Removals) -> str:
    """Serialize the removals as JSON, for the disk and for other nodes. The inverse of `parse`."""
    return json.dumps([asdict(removals[key]) for key in sorted(removals)]) + "\n"


def parse(text: str) -> dict[str, ModuleRemoval]:
    """Parse the JSON that `render` wrote. Raises BadRequest if it is no list of removals."""
    try:
        return {removal.key: removal for removal in from_json(list[ModuleRemoval], json.loads(text))}
    except (ValueError, TypeError, KeyError, RecursionError):
        raise NOT_REMOVALS.error() from None
