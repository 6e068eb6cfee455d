# SPDX-License-Identifier: Apache-2.0
"""Has nodes do a task with all rights of root, and waits for them. Each task may be repeated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from farmd.base.errors import FarmError, error_from
from farmd.base.findings.catalogue.provisions import TASK_FAILED
from farmd.base.findings.finding import reworded
from farmd.base.net.codec import to_json
from farmd.base.phrases import duration
from farmd.base.privacy import private
from farmd.client import Client
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import UNREACHED, Polls, Steps

_ANSWER_S = 30.0
_SILENT_S = 60.0
"""farmd may restart meanwhile."""
_MOST_STARTS = 3


@dataclass(slots=True)
class _NodeTask:
    client: Client
    task: str
    job: Mapping[str, Any]
    digest: str = ""
    starts: int = 0
    last_line: str = ""
    result: Mapping[str, Any] | None = None

    def poll(self) -> None:
        """Fetch the result, or start the task if it has not run or was cut off. Raises FarmError."""
        if not self.digest:
            if self.starts == _MOST_STARTS:
                raise TASK_FAILED.error(cause=self.last_line or "its process ends without a result")
            self.digest = self.client.start_task(self.task, self.job).data["job"]
            self.starts += bool(self.digest)
            return
        state = self.client.task(self.task).data
        self.last_line = private(state["last_line"][:200])
        if state["job"] != self.digest:
            self.digest = ""
        elif state["error"]:
            raise error_from(state["error"])
        elif state["result"] is not None:
            self.result = state["result"]
        elif not state["is_running"]:
            self.digest = ""


def run_on(
    cluster: Clients, nodes: Sequence[str], task: str, job: object, *, what: str, within_s: float
) -> Steps[dict[str, Mapping[str, Any]]]:
    """Have all `nodes` do `task` with the dataclass `job` at once, and return their results. Raises FarmError.

    `what` is the work as a verb, such as "install curl".
    """
    tasks = {node: _NodeTask(cluster.patient(_ANSWER_S).on(node).client(), task, to_json(job)) for node in nodes}
    answered_s = dict.fromkeys(nodes, clock.now_s())
    results: dict[str, Mapping[str, Any]] = {}
    for poll in Polls(within_s):
        for node in (node for node in nodes if node not in results):
            try:
                tasks[node].poll()
                answered_s[node] = clock.now_s()
            except FarmError as error:
                if not isinstance(error, UNREACHED) or clock.now_s() - answered_s[node] > _SILENT_S:
                    raise reworded(error, subject=f"{node} cannot {what}") from None
            if (result := tasks[node].result) is not None:
                results[node] = result
        if not (busy := [node for node in nodes if node not in results]):
            return results
        line = tasks[busy[0]].last_line
        yield from poll.remind(f"{busy[0]} to {what}", f": {line}" if line else "")
    late = TASK_FAILED.error(cause=f"it has not ended within {duration(within_s)}")
    raise reworded(late, subject=f"{busy[0]} cannot {what}")
