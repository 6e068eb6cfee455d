# SPDX-License-Identifier: Apache-2.0
"""The two copies of a mirror, from what the servers that answer say of theirs. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from farmd.base.phrases import with_node_name
from farmd.console.seen import GONE, Seen
from farmd.console.texts import say
from farmd.model.answers import MirrorData


@dataclass(frozen=True, slots=True)
class CopyPair:
    """Which server has which copy. `told` has what each server that answers says of its own."""

    name: str
    told: Mapping[str, Mapping[str, Any]]
    silent: str
    """The other server, if it does not answer; empty if it does, or is not known."""

    @property
    def primary(self) -> str:
        """The node where programs use the data; empty if there is none."""
        return next((node for node, copy in self.told.items() if copy["role"] == "primary"), "")

    @property
    def second(self) -> str:
        """The server with the other copy."""
        return next((node for node in self.told if node != self.primary), self.silent)

    @property
    def is_safe(self) -> bool:
        """Whether every write is on both servers."""
        return bool(self.primary) and bool(self.told[self.primary]["in_sync"])

    @property
    def differences(self) -> int:
        """Names that a comparison found to differ, and that nobody has made equal since."""
        told = self.told.get(self.primary, {})
        job = told.get("job") or {}
        result = job.get("result", {}) if job.get("what") == "verify" and job.get("state") == "done" else {}
        return 0 if result.get("repaired") else int(result.get("differences", 0))

    @property
    def is_new(self) -> bool:
        """Nobody has said yet which server's files count."""
        return len(self.told) > 1 and all(copy.get("generation") == "0" for copy in self.told.values())

    @property
    def newest_away(self) -> str:
        """The silent server that alone has the newest data; empty if there is none."""
        roles = {copy["role"] for copy in self.told.values()}
        is_old = not any(copy.get("consistent", True) for copy in self.told.values())
        return self.silent if is_old and not roles & {"primary", "secondary"} else ""

    @property
    def holder(self) -> str:
        """A server that has all data."""
        whole = (node for node, copy in self.told.items() if copy["in_sync"] or copy.get("consistent", False))
        return self.primary or next(whole, next(iter(self.told)))

    @property
    def catches_up(self) -> bool:
        """Whether one copy gets what it lacks from the other one."""
        return any(copy["role"] == "target" for copy in self.told.values())

    @property
    def resync(self) -> Mapping[str, Any] | None:
        """How the other copy catches up, if it does. Copies that are only compared say the same of themselves."""
        if self.is_safe:
            return None
        found = (copy.get("resync") for copy in self.told.values())
        return next((one for one in found if one and "share" in one), None)

    @property
    def why(self) -> str:
        """Why a copy is missing."""
        if (resync := self.resync) is not None:
            return progress(resync)
        if self.silent:
            return say("data.silent", node=self.silent)
        return with_node_name(self.holder, self.named(str(self.told[self.holder]["why"])))

    def named(self, text: str) -> str:
        """`text` of a mirror with the servers' names for its `node 1` and `node 2`."""
        numbers = {copy["node"]: node for node, copy in self.told.items() if "node" in copy}
        if len(numbers) == 1 and self.silent:
            numbers[3 - next(iter(numbers))] = self.silent
        for number, node in numbers.items():
            text = text.replace(f"node {number}", node)
        return text


def progress(resync: Mapping[str, Any]) -> str:
    """Such as `71 %, about 2 min left`."""
    done = f"{100 * resync['share']:.0f} %"
    left_s = resync.get("eta_s")
    return done if left_s is None else say("data.left", done=done, minutes=max(1, round(left_s / 60)))


def mirrors(seen: Seen, name: str) -> Iterator[tuple[str, MirrorData]]:
    """A mirror as each node that has it says it is."""
    for member in seen.nodes:
        if (said := seen.of(member["name"])) is not None:
            yield from ((member["name"], one) for one in said.get("mirrors", []) if one["name"] == name)


def pair(seen: Seen, name: str) -> CopyPair | None:
    """The mirror `name`; None if nobody speaks of one."""
    told = {node: cast(Mapping[str, Any], copy) for node, copy in mirrors(seen, name)}
    if not told:
        return None
    places = {str(copy.get("peer", {}).get("address", "")).rpartition(":")[0].strip("[]") for copy in told.values()}
    away = (one["name"] for one in seen.nodes if one["state"] in GONE and one.get("address") in places)
    return CopyPair(name, told, next(away, ""))


def pairs(seen: Seen) -> list[CopyPair]:
    """All mirrors of the cluster, by name."""
    names = sorted({one["name"] for said in seen.everybody() for one in said.get("mirrors", [])})
    return [found for name in names if (found := pair(seen, name)) is not None]
