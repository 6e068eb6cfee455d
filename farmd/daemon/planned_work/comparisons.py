# SPDX-License-Identifier: Apache-2.0
"""Compares the replicas of each mirror at regular times, so that a disk that rots is found before it is needed.

The primary's agent does the work, and reports a difference as it does for `farmctl mirror verify`. Both nodes keep the
time of the last comparison, so neither a restart nor a failover begins another.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.comparisons import REPLICAS_NOT_COMPARED
from farmd.base.phrases import duration
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.cluster.nodes import MemberState
from farmd.model.mirror.agent_status import AgentStatus
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.diagnosis.links import UNDER_WAY

_NIGHT_HOURS = range(4, 6)
"""Local time, after the backups' usual 03:00."""
_EARLIEST, _LATEST = 0.95, 1.25
"""Parts of the interval. Between them a comparison waits for the night, and later it begins at any time."""
_RETRY = 0.1
"""The part of the interval after which a comparison that has not come to its end is repeated."""
_OVERDUE = 2.0
_SOON_S = 5.0


@dataclass(frozen=True, slots=True)
class ComparisonRecord:
    """The comparisons of one mirror. Times are Unix times."""

    since_s: float
    """When the last one that came to its end began, or else when this node first had the mirror."""
    tried_s: float = 0.0
    job: int = 0
    """The agent's number of the one that runs; 0: none."""
    failure: str = ""

    def is_due(self, every_s: float, now_s: float, hour: int) -> bool:
        """Return whether a comparison should begin at `now_s`, which is in this `hour` of the local day."""
        if self.job or 0 <= now_s - self.tried_s < _RETRY * every_s:
            return False
        return now_s - self.since_s >= every_s * (_EARLIEST if hour in _NIGHT_HOURS else _LATEST)


class RegularComparisons(Controller):
    """Begins the comparisons of the mirrors whose primary is here. One runs in the whole cluster at a time."""

    name = "comparisons"
    every_s = 30.0
    first_s = 30.0

    def __init__(
        self,
        interval_s: float | None,
        state_dir: Path,
        mirrors: Mirrors,
        diagnose: Callable[[], Awaitable[ClusterDiagnosis]],
    ) -> None:
        """Load the records. With None as `interval_s` nothing is compared. `diagnose` asks all nodes."""
        super().__init__()
        self._interval_s, self._mirrors, self._diagnose = interval_s, mirrors, diagnose
        self._file = StateFile.of_type(dict[str, ComparisonRecord], state_dir / "comparisons.json", {})
        self._records = self._file.read()
        self._announced: list[str] = []
        """The mirrors that this node's status calls due. Of all nodes' the first by name begins."""

    async def step(self) -> StepResult:
        """Note how a running comparison has ended, and begin the next one if it is due and the cluster is quiet."""
        if (interval_s := self._interval_s) is None:
            return StepResult(again_s=UNTIL_WOKEN)
        now_s, stored = time.time(), self._records
        records = {name: stored.get(name, ComparisonRecord(now_s)) for name in self._mirrors.names()}
        for name, record in records.items():
            if record.since_s > now_s + interval_s:  # The clock was wrong.
                records[name] = replace(record, since_s=now_s)
            if record.job:
                records[name] = _after_job(record, await self._mirrors.status(name))
        self._save(records)
        due = [name for name in records if await self._is_due_here(name, interval_s)]
        if due:
            due = await self._begin_first(due, interval_s)
        self._announced = due
        findings = [
            REPLICAS_NOT_COMPARED(mirror=name, age=duration(now_s - record.since_s), cause=record.failure)
            for name, record in self._records.items()
            if record.failure and now_s - record.since_s > _OVERDUE * interval_s and await self._is_primary(name)
        ]
        data = [
            {"mirror": name, "since_s": record.since_s, "is_due": name in due} for name, record in self._records.items()
        ]
        return StepResult(findings, data, _SOON_S if due else None)

    def _is_time(self, name: str, interval_s: float) -> bool:
        now_s = time.time()
        return self._records[name].is_due(interval_s, now_s, time.localtime(now_s).tm_hour)

    async def _is_primary(self, name: str) -> bool:
        return (await self._mirrors.status(name))["role"] == "primary"

    async def _is_due_here(self, name: str, interval_s: float) -> bool:
        """Return whether it is time for the mirror `name`, and it is a primary in sync that has no trouble yet."""
        if not self._is_time(name, interval_s):
            return False
        agent = await self._mirrors.status(name)
        is_damaged = any(finding.get("values", {}).get("is_damage") for finding in agent.get("findings", ()))
        # An agent of release 7227c079 would freeze changes for seconds.
        return agent["role"] == "primary" and agent["in_sync"] and not (is_damaged or agent.get("outdated"))

    async def _begin_first(self, due: list[str], interval_s: float) -> list[str]:
        """Begin to compare one of the mirrors in `due` if it is its turn. Return those that only wait for theirs."""
        cluster = await self._diagnose()
        entries = [entry for status in cluster.statuses.values() for entry in status.get("comparisons", ())]
        for entry in entries:
            record = self._records.get(entry["mirror"])
            if record and record.since_s < entry["since_s"] <= time.time():
                self._save(self._records | {entry["mirror"]: ComparisonRecord(entry["since_s"])})
        if _has_planned_work(cluster):
            return []
        due = [name for name in due if self._is_time(name, interval_s) and _are_nodes_up(cluster, name)]
        first = min((entry["mirror"] for entry in entries if entry["is_due"]), default="")
        if first not in due or first not in self._announced or _is_copying(cluster):
            return due
        record = replace(self._records[first], tried_s=time.time())
        try:
            answer = await self._mirrors.command(first, "verify", VerbOptions(by_itself=True))
            record = replace(record, job=answer["job"])
        except FarmError as error:
            record = replace(record, failure=error.cause)
        self._save(self._records | {first: record})
        return [name for name in due if name != first]

    def _save(self, records: Mapping[str, ComparisonRecord]) -> None:
        if records != self._records:
            self._records = dict(records)
            self._file.try_write(self._records)


def _after_job(record: ComparisonRecord, agent: AgentStatus) -> ComparisonRecord:
    """Return `record` with the end of its running comparison, if the status of the `agent` shows one."""
    job = agent.get("job")
    if agent["role"] == "silent" or (job and job["number"] == record.job and job["state"] == "running"):
        return record
    if not job or job["number"] < record.job:
        return replace(record, job=0, failure="the mirror was restarted")
    if job["number"] == record.job and job["state"] == "failed":
        return replace(record, job=0, failure=job["result"].get("error", ""))
    return ComparisonRecord(record.tried_s)


def _has_planned_work(cluster: ClusterDiagnosis) -> bool:
    """Return whether an operation such as a patch, a deployment or an upgrade is under way."""
    is_rolling = any(status.get("rolling") for status in cluster.statuses.values())
    return is_rolling or any(problem.get("code") in UNDER_WAY for problem in cluster.problems)


def _are_nodes_up(cluster: ClusterDiagnosis, mirror: str) -> bool:
    pair = cluster.view.get("pairs", {}).get(mirror, ())
    return all(member["state"] == MemberState.UP for member in cluster.view["members"] if member["name"] in pair)


def _is_copying(cluster: ClusterDiagnosis) -> bool:
    agents = (cast(AgentStatus, agent) for status in cluster.statuses.values() for agent in status.get("mirrors", ()))
    return any(agent.get("resync") or (agent.get("job") or {}).get("state") == "running" for agent in agents)
