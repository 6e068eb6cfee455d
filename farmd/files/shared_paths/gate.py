# SPDX-License-Identifier: Apache-2.0
"""Whether a node may have clients, by what its sync agent says. Pure; farmd runs it, so it outlasts the agent."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import PurePath
from typing import TypedDict

from farmd.base.findings.catalogue import application_data
from farmd.base.findings.catalogue.sync import (
    SYNC_BEHIND,
    SYNC_LOCAL_CHANGE,
    SYNC_LOCAL_DELETION,
    SYNC_NOT_RELOADED,
    SYNC_PATH_LOST,
    SYNC_PEER_BEHIND,
    SYNC_PEER_SILENT,
    SYNC_UNCONFIRMED,
)
from farmd.base.findings.finding import Finding, Severity
from farmd.base.phrases import some_of
from farmd.config.shared_paths import SYNC_PORT
from farmd.model.sync import FIT_STATES, SharedPathData, UnprotectedData
from farmd.modules.apps.places import example_folder
from farmd.modules.apps.refused_writes import DATABASE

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
    """Decides whether this node's shared paths are fit for clients. A restart of farmd or of the agent neither opens
    nor closes the gate.
    """

    away_ns: int = 0
    """When this node was last without a lease, as long as its agent has not asked the others since; else 0."""
    last_status: SyncStatus | None = None

    def record_status(self, status: SyncStatus) -> None:
        """Store the sync agent's latest `status`.

        If the agent has asked the other nodes for their versions since this node last had no lease, that absence no
        longer keeps clients away.
        """
        away_ns = max(self.away_ns, status["away_ns"])
        self.last_status, self.away_ns = status, 0 if status["sure_ns"] > away_ns else away_ns

    def without(self, paths: Collection[str]) -> SyncGate:
        """Return the gate for clients that do not need the shared `paths`, which are other applications'."""
        if self.last_status is None or not paths:
            return self
        status = self.last_status.copy()
        status["paths"] = [path for path in status["paths"] if path["path"] not in paths]
        return SyncGate(self.away_ns, status)

    @property
    def is_closed(self) -> bool:
        """Whether the node must be drained: a shared path is unfit, or may have changed while the node was away."""
        return bool(self.away_ns) or any(
            path["state"] not in FIT_STATES for path in (self.last_status["paths"] if self.last_status else ())
        )

    @property
    def is_open(self) -> bool:
        """Whether the node may get clients: its shared paths are fit, and its agent has asked the others for their
        versions.

        While neither this nor `is_closed` is true, the node's clients stay where they are.
        """
        return not self.is_closed and self.last_status is not None and self.last_status["sure_ns"] > 0

    def why_closed(self, me: str) -> Finding | None:
        """Return why the gate of this node, `me`, is closed; None if it is not."""
        if not self.is_closed:
            return None
        errors = (finding for finding in self.findings(me, has_lease=True) if finding.kind.severity is Severity.ERROR)
        return next(errors, SYNC_UNCONFIRMED(me=me, cause="", port=SYNC_PORT))

    def findings(self, me: str, *, has_lease: bool) -> Iterator[Finding]:
        """Yield the findings about the shared paths of this node, `me`, and its peers; first those that keep clients
        away.

        Findings about peers need `has_lease`. Nothing is yielded before the agent's first status.
        """
        if (status := self.last_status) is None:
            return
        for path in status["paths"]:
            values = {"me": me, "path": path["path"], "cause": path["cause"]}
            if path["state"] == "behind":
                yield SYNC_BEHIND(newest=path["newest"], **values)
            elif path["state"] == "not-reloaded":
                yield SYNC_NOT_RELOADED(version=path["version"], **values)
            elif path["state"] not in FIT_STATES:
                yield SYNC_PATH_LOST(state=path["state"], **values)
        if has_lease:
            yield from (SYNC_PEER_BEHIND(peer=peer) for peer in status["lagging"])
        if has_lease and self.away_ns and status["paths"]:
            cause = f"{some_of(sorted(status['silent']))} did not answer" if status["silent"] else ""
            yield SYNC_UNCONFIRMED(me=me, cause=cause, port=SYNC_PORT)
        elif has_lease:
            yield from (
                SYNC_PEER_SILENT(me=me, peer=peer, cause=why, port=SYNC_PORT) for peer, why in status["silent"].items()
            )
        for path in status["paths"]:
            if path["state"] in FIT_STATES and path["change_count"]:
                yield _local_change_finding(me, path)
            if path["state"] in FIT_STATES and "unprotected" in path:
                yield from _unprotected_findings(me, str(PurePath(path["directory"]).parent), path["unprotected"])


def _unprotected_findings(me: str, folder: str, data: UnprotectedData) -> Iterator[Finding]:
    values = {"me": me, "module": data["application"]}
    if names := data["databases"]:
        yield application_data.DATABASE_ON_ONE_NODE(names=names, path=folder, **values)
    if names := data["uploaded_databases"]:
        yield application_data.DATABASE_AMONG_UPLOADS(names=names, path=folder, **values)
    if names := data["files"]:
        yield application_data.FILES_ON_ONE_NODE(names=names, folder=example_folder(names), **values)
    if DATABASE in data["refused"]:
        yield application_data.DATABASE_WRITE_REFUSED(**values)
    elif names := data["refused"]:
        yield application_data.WRITE_REFUSED(names=names, folder=example_folder(names), **values)


def _local_change_finding(me: str, path: SharedPathData) -> Finding:
    names = [change["name"] or "." for change in path["changes"][:_NAMED]]
    names += [f"{path['change_count'] - _NAMED:,} more"] if path["change_count"] > _NAMED else []
    kind = SYNC_LOCAL_DELETION if path["removed_count"] and path["state"] == "current" else SYNC_LOCAL_CHANGE
    return kind(me=me, path=path["path"], cause=path["cause"], names=names)
