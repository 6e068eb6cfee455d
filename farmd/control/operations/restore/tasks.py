# SPDX-License-Identifier: Apache-2.0
"""Has the node with a module's data carry out the tasks of a restore, and waits for each."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError, error_from
from farmd.base.findings.catalogue import restoring
from farmd.base.findings.finding import reworded
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import duration
from farmd.base.privacy import private
from farmd.config.module.values import ModuleConfig
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Steps, is_restarting, retry, wait
from farmd.model.restore import RestoreJob, RestoreOutcome, RestoreTask

ANSWER_S = 30.0
_POLL_S = 0.5
_SPARE_S = 300.0
"""A task gets this long beyond the timeout of its command, as for a reboot of its node."""
_MOST_STARTS = 3
_ACTIVITIES = {
    RestoreTask.FETCH: "fetch the backup",
    RestoreTask.REPLACE: "exchange the data",
    RestoreTask.UNDO: "bring the earlier data back",
    RestoreTask.CLEAN: "delete the fetched copy",
}


@dataclass(frozen=True, slots=True)
class NodeRestore:
    """One restore of `module` on `node`. An operation saves it, and so can go on after an interruption."""

    module: str
    node: str
    timeout_s: float
    begun_at: str = field(default_factory=lambda: utc_text(timespec="seconds").replace(":", ""))

    @property
    def name(self) -> str:
        """The name of the restore's folder on its node."""
        return f"{self.module}-{self.begun_at}"

    @property
    def task_s(self) -> float:
        """The longest time for which one task is awaited."""
        return self.timeout_s + _SPARE_S


def job_of(module: ModuleConfig, backup: str = "", other_names: Mapping[str, str] | None = None) -> RestoreJob:
    """Return the job that restores `module` from the backup named `backup`, or from the newest.

    `other_names` has the directories' real paths on the other node. Raises FarmError if the module does not say how to
    restore, or if a program would take `backup` for an option.
    """
    if module.pair is None or module.pair.backup is None:
        raise restoring.NO_BACKUP_COMMAND.error(module=module.name)
    settings = module.pair.backup
    if not settings.restore:
        raise restoring.NO_RESTORE_COMMAND.error(module=module.name)
    if backup.startswith("-") or not backup.isprintable():
        raise restoring.BAD_BACKUP_NAME.error(backup=repr(backup))
    return RestoreJob(
        settings.restore,
        module.pair.directories,
        settings.timeout_s,
        backup,
        dict(module.environment),
        settings.restore_in,
        tuple(module.services),
        other_names=dict(other_names or {}),
    )


def run_task(
    cluster: Clients, restore: NodeRestore, task: RestoreTask, job: RestoreJob | None = None, *, in_mirror: bool = False
) -> Steps[RestoreOutcome]:
    """Have the restore's node carry out `task`, unless it has done so, and return the outcome. Raises FarmError.

    The first task needs the `job`, which the node keeps. A task that was cut off, as by a reboot, is started again.
    With `in_mirror`, that waits until the node has the module's directories mounted.
    """
    client = cluster.patient(ANSWER_S).on(restore.node).client()
    outcome: RestoreOutcome | None = None
    error: FarmError | None = None
    starts = 0
    last_line = ""

    def has_ended() -> bool:
        """Fetch the task's state, start the task if it must be, and return whether it has a result."""
        nonlocal outcome, error, starts, last_line
        state = client.restore_task(restore.name, task).data
        last_line = private(state["last_line"][:200])
        if state["is_running"]:
            return False
        if state["outcome"] is not None:
            outcome = from_json(RestoreOutcome, state["outcome"])
        elif state["error"] and starts:
            error = error_from(state["error"])
        elif starts == _MOST_STARTS:
            error = error or restoring.RESTORE_TASK_FAILED.error(cause=last_line or "its process ends without a result")
        elif in_mirror and client.mirror(restore.module).data["role"] != "primary":
            return False
        else:
            starts += 1
            try:
                client.start_restore_task(restore.name, task, to_json(job) if job else None)
            except FarmError as refusal:
                error = refusal
            return False
        return True

    def latest_output() -> str:
        """Return the end of a reminder: the restore command's latest line."""
        return f": {last_line}" if last_line and task is RestoreTask.FETCH else ""

    what = f"{restore.node} to {_ACTIVITIES[task]}"
    within_s = ANSWER_S if task is RestoreTask.CLEAN else restore.task_s
    yield from wait(has_ended, within_s, what=what, why=latest_output, every_s=_POLL_S)
    if outcome is not None:
        return outcome
    error = error or restoring.RESTORE_TASK_FAILED.error(cause=f"it has waited {duration(within_s)} for {what}")
    raise reworded(error, subject=f"the restore of {restore.module} on {restore.node}")


def clean_up(cluster: Clients, restore: NodeRestore) -> Steps[None]:
    """End the restore's running task, and delete its fetched copy. A failure only leaves that copy on the disk."""
    with suppress(FarmError):
        yield from run_task(cluster, restore, RestoreTask.CLEAN)


def finished_outcome(cluster: Clients, restore: NodeRestore, task: RestoreTask) -> RestoreOutcome | None:
    """Return the outcome of `task` if the restore's node has carried it out, or else None. Raises FarmError."""
    client = cluster.patient(ANSWER_S).on(restore.node).client()
    outcome = retry(lambda: client.restore_task(restore.name, task), ANSWER_S, is_restarting, _POLL_S).data["outcome"]
    return None if outcome is None else from_json(RestoreOutcome, outcome)


def set_aside_text(node: str, folder: str) -> str:
    """Return the sentence that says where `node` keeps the data from before a restore."""
    return f"Its earlier data are in {folder} on {node}; delete that folder when you no longer need them"
