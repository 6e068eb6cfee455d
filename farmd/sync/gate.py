# SPDX-License-Identifier: Apache-2.0
"""Whether a node may have clients, by what its sync agent says. Pure; farmd runs it, so it outlasts the agent."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TypedDict

from farmd.base.phrases import some_of
from farmd.config.shared_paths import SYNC_PORT
from farmd.findings.catalogue.sync import (
    SYNC_BEHIND,
    SYNC_LOCAL_CHANGE,
    SYNC_NOT_RELOADED,
    SYNC_PATH_LOST,
    SYNC_PEER_BEHIND,
    SYNC_PEER_SILENT,
    SYNC_UNCONFIRMED,
)
from farmd.findings.finding import Finding
from farmd.model.sync import FIT_STATES, SharedPathData

_NAMED = 3


class SyncStatus(TypedDict):
    """The agent's answer to `status`. Times are of CLOCK_BOOTTIME."""

    settings: str
    sure_ns: int
    """When it last began to ask the other nodes, and learned the newest versions for certain; 0: never."""
    away_ns: int
    """When any farmd last saw this node without a lease."""
    paths: list[SharedPathData]
    nodes: dict[str, int]
    lagging: list[str]
    silent: dict[str, str]


@dataclass(slots=True)
class SyncGate:
    """A restart of farmd or of the agent neither opens nor closes it."""

    away_ns: int = 0
    """When this node was last without a lease, as long as its agent has not asked the others since; else 0."""
    said: SyncStatus | None = None

    def hear(self, said: SyncStatus) -> None:
        """Take the agent's answer."""
        away_ns = max(self.away_ns, said["away_ns"])
        self.said, self.away_ns = said, 0 if said["sure_ns"] > away_ns else away_ns

    @property
    def is_closed(self) -> bool:
        """The node must give its clients away."""
        return bool(self.away_ns) or any(
            one["state"] not in FIT_STATES for one in (self.said["paths"] if self.said else ())
        )

    @property
    def is_open(self) -> bool:
        """The node may get its clients back. While the gate is neither open nor closed, they stay where they are."""
        return not self.is_closed and self.said is not None and self.said["sure_ns"] > 0

    def findings(self, me: str, *, has_lease: bool) -> Iterator[Finding]:
        """What is wrong."""
        if (said := self.said) is None:
            return
        for one in said["paths"]:
            values = {"me": me, "path": one["path"], "cause": one["cause"]}
            if one["state"] == "behind":
                yield SYNC_BEHIND(newest=one["newest"], **values)
            elif one["state"] == "not-reloaded":
                yield SYNC_NOT_RELOADED(version=one["version"], **values)
            elif one["state"] not in FIT_STATES:
                yield SYNC_PATH_LOST(state=one["state"], **values)
            elif count := one["change_count"]:
                names = [change["name"] or "." for change in one["changes"][:_NAMED]]
                names += [f"{count - _NAMED:,} more"] if count > _NAMED else []
                yield SYNC_LOCAL_CHANGE(names=names, **values)
        if not has_lease:
            return
        yield from (SYNC_PEER_BEHIND(peer=peer) for peer in said["lagging"])
        if self.away_ns and said["paths"]:
            cause = f"{some_of(sorted(said['silent']))} did not answer" if said["silent"] else ""
            yield SYNC_UNCONFIRMED(me=me, cause=cause, port=SYNC_PORT)
        else:
            yield from (SYNC_PEER_SILENT(me=me, peer=n, cause=why, port=SYNC_PORT) for n, why in said["silent"].items())
