# SPDX-License-Identifier: Apache-2.0
"""Follows a job of the sync agent: a publication, a comparison, a rollback or a discard."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf
from typing import Any

from farmd.base.envelope import envelope
from farmd.base.errors import error_from
from farmd.base.findings.catalogue.sync import SYNC_AGENT_STARTING
from farmd.base.phrases import counted, in_bytes, listed, some_of
from farmd.base.terminal import printable
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Progress, Steps, is_restarting, retry
from farmd.model.sync import SyncStep

_RESTART_S = 30.0
"""The job goes on while farmd restarts."""
_AGAIN_S, _COPYING_S, _REMIND_S = 0.2, 5.0, 10.0
_SHOWN = 20


def sync(cluster: Clients, action: str, paths: Sequence[str] = (), **wanted: Any) -> Steps[list[SyncStep]]:
    """Run the sync agent's `action` on `paths` (see `Client.begin_sync`), yield its progress, and return its steps."""
    job = FollowedJob(cluster, action, paths, **wanted)
    yield from job.follow()
    yield job.result()
    return job.steps


class FollowedJob:
    """Begins a job, and turns its steps into progress."""

    def __init__(self, cluster: Clients, action: str, paths: Sequence[str], **wanted: Any) -> None:
        self._client = cluster.client()
        self._action = action
        # The agent restarts when the shared paths or the members have changed.
        begin = partial(self._client.begin_sync, action, paths, **wanted)
        self._begun = retry(begin, _RESTART_S, SYNC_AGENT_STARTING.matches, _AGAIN_S)
        self.name = self._begun.data["job"]
        self.steps: list[SyncStep] = []
        self.is_over = False

    def follow(self, is_awaited: Callable[[SyncStep], bool] = lambda _: False) -> Steps[SyncStep | None]:
        """Yield the job's progress up to the step that `is_awaited`, and return that step; None at the job's end.

        Raises the job's failure.
        """
        copied_s: dict[str, float] = {}
        began_s = clock.now_s()
        reported_s = began_s
        while True:
            ask = partial(self._client.sync_job, self.name, len(self.steps))
            job = retry(ask, _RESTART_S, is_restarting, _AGAIN_S).data
            heard_s = clock.now_s()
            for step in job["steps"]:
                self.steps.append(step)
                if is_awaited(step):
                    return step
                if step["step"] == "copying":  # It comes each second.
                    if not step["values"]["bytes"] or heard_s - copied_s.get(step["node"], -inf) < _COPYING_S:
                        continue
                    copied_s[step["node"]] = heard_s
                for line, kind in _step_lines(step, is_whole=self._action == "compare"):
                    reported_s = heard_s
                    yield Progress(step["step"], line, step["node"], step["values"], kind=kind)
            if job["is_over"]:
                self.is_over = True
                if "failure" in job:
                    raise error_from(job["failure"])
                return None
            if heard_s - reported_s > _REMIND_S:
                reported_s = heard_s
                yield Progress("waiting", f"{self._present_work()} ({heard_s - began_s:.0f} s)")

    def _present_work(self) -> str:
        match [step for step in self.steps if step["step"] != "output"][-1:]:
            case [{"step": "command", "values": values}]:
                return f"waiting for {values['key']} to end"
        return "still working"

    def result(self) -> Progress:
        """Return the final `Progress` step for a sync job that has succeeded."""
        text = _summary(self._action, self.steps)
        last = self.steps[-1]["values"] if self.steps else {}
        data = {"text": text, "version": last.get("version", 0), "steps": self.steps}
        answer = envelope("SyncResult", data, node=self._begun.node)
        return Progress("done", text, outcome="done", kind="result", answer=answer)


def left_out_text(names: Sequence[str], *, is_whole: bool) -> str:
    """Return the remark that a release lacks the files `names` of its folder. Unless `is_whole`, it names a few."""
    if is_whole:
        return "the release leaves out:" + "".join(f"\n  {printable(name)}" for name in names)
    return f"the release leaves out {printable(some_of(names))}"


def _step_lines(step: SyncStep, *, is_whole: bool) -> Iterator[tuple[str, Any]]:
    """Yield the lines to print for a sync job's `step`, each with its kind of `Progress`.

    `is_whole` lists all changes instead of the first `_SHOWN`.
    """
    node, values = step["node"], step["values"]
    path = values.get("path")
    match step["step"]:
        case "changes":
            shown = values["changes"][: None if is_whole else _SHOWN]
            count = "no version yet" if values["is_first"] else counted(values["count"], "change")
            yield f"{path} on {node}: {count}", "result"
            yield from ((f"  {change['kind']:<11} {change['name'] or '.'}", "result") for change in shown)
            if more := values["count"] - len(shown):
                yield f"  and {more:,} more", "result"
        case "left-out":
            yield left_out_text(values["names"], is_whole=is_whole), "remark"
        case "deployed-spared":
            stay = f"{values['folder']} is deployed, so its changes stay on {node}: {values['names']}"
            yield f"{stay}. To publish them anyway, run `farmctl sync {shlex.quote(values['folder'])}`", "remark"
        case "deployed-changed":
            undone = f"the next deployment of {values['folder']} undoes this on all nodes, unless its release has it"
            yield f"{undone}: {values['names']}", "warning"
        case "rewinding":
            yield f"{path} goes back to version {values['version']}", "result"
        case "was-rejected":
            yield f"version {values['version']} of {path} has broken a check before, and is not checked now", "warning"
        case "migrated":
            versions = listed([str(version) for version in values["versions"]])
            yield f"a migration ran for version {versions} of {path}, and a rollback does not undo that", "warning"
        case "command":
            yield f"{node}: runs {values['key']} as {values['user']}", "progress"
        case "output":
            yield f"{node}:   {values['line']}", "progress"
        case "build-kept":
            yield f"{node}: takes the kept build, which has earlier secrets: {values['cause']}", "warning"
        case "write-refused":
            yield f"{node}: {values['cause']}. {values['next_step']}", "warning"
        case "unprotected":
            yield f"{node}: no other node has {listed(values['names'])}", "warning"
        case "restarting":
            yield f"{node}: restarts {listed(values['units'])}", "progress"
        case "old-code":
            old = f"{listed(values['units'])} runs from {path}, and keeps its old code until it is restarted"
            yield f"{node}: {old}", "warning"
        case "undone-already":
            undone = f"the last publication of {path} broke a check, and version {values['version']} has undone it"
            yield f"{undone}. To go further back, name a version that `farmctl history` shows", "remark"
        case "copying":
            yield f"{node}: copying {path}, {in_bytes(values['bytes'])} so far", "progress"
        case "received":
            yield f"{node}: received {in_bytes(values['bytes'])} for {path}", "progress"
        case "images":
            yield f"{node}: received the image {listed(values['images'])}, {in_bytes(values['bytes'])}", "progress"
        case "piecewise":
            yield f"{node}: switches {path} in {values['count']} steps, new names first", "progress"
        case "staying":
            yield f"{node}: these unpublished changes in {path} stay there: {values['names']}", "remark"
        case "mount-outdated":
            old = f"a program has mounted {values['names']} of {path}, and sees an earlier version"
            yield f"{node}: {old}. Restart it, or mount the directory above instead", "warning"
        case "check-fails":
            failing = f"check {values['check']} of {values['module']} fails now: {values['said']}"
            yield f"{node}: {failing}. Unless it passes soon, all nodes go back", "warning"
        case "kept":
            where = f"; see {values['folder']}" if values["folder"] else ""
            yield f"{node}: overwrote {counted(values['count'], 'unpublished change')} in {path}{where}", "remark"
        case "set-aside":
            lost = f"excluded files in {path} have lost their place: {values['names']}"
            yield f"{node}: {lost}; they are kept in {values['kept']}", "warning"
        case "skipped":
            why = "has dropped out of the cluster" if values["is_gone"] else "is behind already"
            yield f"{node} {why}, and gets no clients until it has this version", "warning"
        case "switched":
            yield f"{node}: serves version {values['version']}", "progress"


def _summary(action: str, steps: Sequence[SyncStep]) -> str:
    last = {step["step"]: step["values"] for step in steps}
    if "published" in last:
        return f"version {last['published']['version']} is published"
    if "changes" not in last and "deployed-spared" not in last:
        return "nothing has changed" + (
            f" since version {n}" if (n := last.get("unchanged", {}).get("version")) else ""
        )
    return "these changes are undone" if action == "discard" else "nothing was published"
