# SPDX-License-Identifier: Apache-2.0
"""The two replicas of a mirror, from what the servers that answer say of theirs. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from farmd.base.phrases import with_node_name
from farmd.console.seen import Seen
from farmd.console.texts import say, some
from farmd.model.answers import MirrorData
from farmd.model.nodes import SILENT


@dataclass(frozen=True, slots=True)
class ReplicaPair:
    """Which server has which replica. `reports` has what each server that answers says of its own."""

    name: str
    reports: Mapping[str, Mapping[str, Any]]
    servers: tuple[str, ...]
    """Both servers, as far as they are known."""
    away: tuple[str, ...]
    """Those of them that nobody hears."""

    @property
    def silent(self) -> str:
        """The servers that are away, for a sentence; empty if there is none."""
        return some(self.away)

    @property
    def primary(self) -> str:
        """The node where programs use the data; empty if there is none. A replaced primary may still claim the role."""
        claims = [node for node, replica in self.reports.items() if replica["role"] == "primary"]
        return max(claims, key=lambda node: self.reports[node]["serving"], default="")

    @property
    def second(self) -> str:
        """The server with the other replica."""
        return next((node for node in self.reports if node != self.primary), self.silent)

    @property
    def in_sync(self) -> bool:
        """Whether the second replica follows the primary. `ack` says how closely."""
        return bool(self.primary) and bool(self.reports[self.primary]["in_sync"])

    @property
    def ack(self) -> str:
        """When a write returns: `strict`, `barrier` or `async`. If the servers differ, the one that promises less."""
        modes = {replica.get("ack") for replica in self.reports.values()}
        return next((mode for mode in ("async", "barrier") if mode in modes), "strict")

    @property
    def second_has(self) -> str:
        """What can be said of a replica that calls itself in sync, such as `has every write`."""
        is_left_behind = not self.in_sync and bool(self.primary or self.away)
        return say(f"state.has_{'async' if is_left_behind else self.ack}")

    @property
    def differences(self) -> int:
        """Names that a comparison found to differ, and that nobody has made equal since."""
        report = self.reports.get(self.primary, {})
        job = report.get("job") or {}
        result = job.get("result", {}) if job.get("what") == "verify" and job.get("state") == "done" else {}
        return 0 if result.get("repaired") else int(result.get("differences", 0))

    @property
    def is_new(self) -> bool:
        """Nobody has said yet which server's files count."""
        return len(self.reports) > 1 and all(replica.get("generation") == "0" for replica in self.reports.values())

    @property
    def newest_away(self) -> str:
        """The silent server that alone has the newest data; empty if there is none."""
        roles = {replica["role"] for replica in self.reports.values()}
        is_old = not any(replica.get("consistent", True) for replica in self.reports.values())
        return self.silent if self.reports and is_old and not roles & {"primary", "secondary"} else ""

    @property
    def holder(self) -> str:
        """The server that is known to have the newest data; empty if none is. A consistent replica may be stale."""
        if any(replica.get("split") for replica in self.reports.values()):
            return ""
        serving = [
            node for node, replica in self.reports.items() if replica["role"] == "primary" and replica["serving"]
        ]
        newest = serving or [node for node, replica in self.reports.items() if replica.get("newer") == "this"]
        return newest[0] if len(newest) == 1 else ""

    @property
    def speaker(self) -> str:
        """The server whose word about the mirror counts most; empty if neither answers."""
        return self.holder or self.primary or next(iter(self.reports), "")

    @property
    def catches_up(self) -> bool:
        """Whether one replica gets what it lacks from the other one."""
        return any(replica["role"] == "target" for replica in self.reports.values())

    @property
    def resync(self) -> Mapping[str, Any] | None:
        """How the other replica catches up, if it does. Replicas that are only compared say the same of themselves."""
        if self.in_sync:
            return None
        found = (replica.get("resync") for replica in self.reports.values())
        return next((one for one in found if one and "share" in one), None)

    @property
    def why(self) -> str:
        """Why a replica is missing."""
        if (resync := self.resync) is not None:
            return progress(resync)
        if self.silent:
            return say("data.silent", node=self.silent)
        return self.speaker and with_node_name(self.speaker, str(self.reports[self.speaker]["why"]))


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


def pair(seen: Seen, name: str) -> ReplicaPair | None:
    """The mirror `name`; None if nobody speaks of one."""
    reports = {node: cast(Mapping[str, Any], replica) for node, replica in mirrors(seen, name)}
    servers = seen.status.get("pairs", {}).get(name)
    if servers is None:  # Only the two servers of a mirror without a module know each other.
        peers = (str(replica.get("peer", {}).get("address", "")) for replica in reports.values())
        places = {peer.rpartition(":")[0].strip("[]") for peer in peers}
        servers = [one["name"] for one in seen.nodes if one["name"] in reports or one.get("address") in places]
    away = (one["name"] for one in seen.nodes if one["state"] in SILENT and one["name"] in servers)
    return ReplicaPair(name, reports, tuple(servers), tuple(away)) if servers else None


def pairs(seen: Seen) -> list[ReplicaPair]:
    """All mirrors of the cluster, by name."""
    reported = {one["name"] for said in seen.everybody() for one in said.get("mirrors", [])}
    names = sorted(reported.union(seen.status.get("pairs", ())))
    return [found for name in names if (found := pair(seen, name)) is not None]
