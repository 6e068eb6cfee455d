# SPDX-License-Identifier: Apache-2.0
"""The state of a mirror's two replicas, combined from the reports of the nodes that answer. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from farmd.base.phrases import with_node_name
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import abbreviated_list, say
from farmd.model.answers import MirrorData
from farmd.model.cluster.nodes import SILENT


@dataclass(frozen=True, slots=True)
class ReplicaPair:
    """A mirror's two replicas. `reports` has the status that each answering node gives of its own replica."""

    name: str
    reports: Mapping[str, Mapping[str, Any]]
    servers: tuple[str, ...]
    """Both servers, as far as they are known."""
    away: tuple[str, ...]
    """Those of them that nobody hears."""

    @property
    def silent(self) -> str:
        """The names of the mirror's silent nodes as one text; empty if there are none."""
        return abbreviated_list(self.away)

    @property
    def primary(self) -> str:
        """The node where programs use the data; empty if there is none. A replaced primary may still claim the role."""
        claims = [node for node, replica in self.reports.items() if replica["role"] == "primary"]
        return max(claims, key=lambda node: self.reports[node]["serving"], default="")

    @property
    def second(self) -> str:
        """The node with the replica that is not the primary's, even if it is silent; empty if unknown."""
        return next((node for node in self.reports if node != self.primary), self.silent)

    @property
    def in_sync(self) -> bool:
        """Whether the mirror has a primary that reports the standby's replica as in sync.

        The property `ack` says how closely the standby follows.
        """
        return bool(self.primary) and bool(self.reports[self.primary]["in_sync"])

    @property
    def ack(self) -> str:
        """The mirror's `ack` mode: `strict`, `barrier` or `async`. If the nodes differ, the one that promises less."""
        modes = {replica.get("ack") for replica in self.reports.values()}
        return next((mode for mode in ("async", "barrier") if mode in modes), "strict")

    @property
    def second_has(self) -> str:
        """The phrase for how current the standby's replica is, such as `has every write`."""
        is_left_behind = not self.in_sync and bool(self.primary or self.away)
        return say(f"state.has_{'async' if is_left_behind else self.ack}")

    @property
    def differences(self) -> int:
        """The number of files that differ between the replicas, by the primary's latest `verify` job.

        0 if that job repaired them, or if the primary's latest job is not a finished `verify`.
        """
        report = self.reports.get(self.primary, {})
        job = report.get("job") or {}
        result = job.get("result", {}) if job.get("what") == "verify" and job.get("state") == "done" else {}
        return 0 if result.get("repaired") else int(result.get("differences", 0))

    @property
    def is_new(self) -> bool:
        """Whether the mirror is new: nobody has chosen yet which node's files it begins with."""
        return len(self.reports) > 1 and all(replica.get("generation") == "0" for replica in self.reports.values())

    @property
    def newest_away(self) -> str:
        """The name of the silent node that alone has the newest data; empty if there is none.

        That is so when no answering node is primary or secondary, and none has a consistent replica.
        """
        roles = {replica["role"] for replica in self.reports.values()}
        is_old = not any(replica.get("consistent", True) for replica in self.reports.values())
        return self.silent if self.reports and is_old and not roles & {"primary", "secondary"} else ""

    @property
    def holder(self) -> str:
        """The name of the node that is known to have the newest data; empty if unknown, or after a split brain.

        That is the serving primary, or else the node that reports its replica as newer. A consistent replica may be
        stale.
        """
        if any(replica.get("split") for replica in self.reports.values()):
            return ""
        serving = [
            node for node, replica in self.reports.items() if replica["role"] == "primary" and replica["serving"]
        ]
        newest = serving or [node for node, replica in self.reports.items() if replica.get("newer") == "this"]
        return newest[0] if len(newest) == 1 else ""

    @property
    def speaker(self) -> str:
        """The name of the node whose report on the mirror counts most; empty if no node reports.

        That is the node with the newest data, or else the primary, or else any node that reports.
        """
        return self.holder or self.primary or next(iter(self.reports), "")

    @property
    def catches_up(self) -> bool:
        """Whether one replica is the target of a resync."""
        return any(replica["role"] == "target" for replica in self.reports.values())

    @property
    def resync(self) -> Mapping[str, Any] | None:
        """The progress of the running resync, or None if there is none. A comparison of replicas in sync does not
        count.
        """
        if self.in_sync:
            return None
        resyncs = (replica.get("resync") for replica in self.reports.values())
        return next((resync for resync in resyncs if resync and "share" in resync), None)

    @property
    def why(self) -> str:
        """Why the replicas are not in sync: a resync's progress, a silent node, or the mirror's own reason."""
        if (resync := self.resync) is not None:
            return progress_text(resync)
        if self.silent:
            return say("data.silent", node=self.silent)
        return self.speaker and with_node_name(self.speaker, str(self.reports[self.speaker]["why"]))


def progress_text(resync: Mapping[str, Any]) -> str:
    """Describe the progress in a mirror's `resync` status, such as `71 %, about 2 min left`.

    `resync` has the finished `share`, from 0 to 1, and may have the remaining seconds `eta_s`.
    """
    done = f"{100 * resync['share']:.0f} %"
    left_s = resync.get("eta_s")
    return done if left_s is None else say("data.left", done=done, minutes=max(1, round(left_s / 60)))


def mirrors(seen: Seen, name: str) -> Iterator[tuple[str, MirrorData]]:
    """Yield (node, its status of the mirror `name`) for each answering node that has that mirror."""
    for member in seen.nodes:
        if (status := seen.of(member["name"])) is not None:
            yield from ((member["name"], mirror) for mirror in status.get("mirrors", []) if mirror["name"] == name)


def replica_pair(seen: Seen, name: str) -> ReplicaPair | None:
    """Return the two replicas of the mirror `name`, or None if no node knows such a mirror."""
    reports = {node: cast(Mapping[str, Any], replica) for node, replica in mirrors(seen, name)}
    servers = seen.status.get("pairs", {}).get(name)
    if servers is None:  # Only the two servers of a mirror without a module know each other.
        peers = (str(replica.get("peer", {}).get("address", "")) for replica in reports.values())
        places = {peer.rpartition(":")[0].strip("[]") for peer in peers}
        servers = [
            member["name"] for member in seen.nodes if member["name"] in reports or member.get("address") in places
        ]
    away = (member["name"] for member in seen.nodes if member["state"] in SILENT and member["name"] in servers)
    return ReplicaPair(name, reports, tuple(servers), tuple(away)) if servers else None


def replica_pairs(seen: Seen) -> list[ReplicaPair]:
    """Return the replicas of all mirrors in the cluster, sorted by name."""
    reported = {mirror["name"] for status in seen.everybody() for mirror in status.get("mirrors", [])}
    names = sorted(reported.union(seen.status.get("pairs", ())))
    return [replicas for name in names if (replicas := replica_pair(seen, name)) is not None]
