# SPDX-License-Identifier: Apache-2.0
"""The plans of the jobs on shared paths. Pure.

Only the sync agents can tell whether a job would lose something. They refuse it then, before any node switches, and
name the code. So a plan has those of these risks that its request takes.
"""

from __future__ import annotations

from farmd.base.phrases import listed
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk

LOSSES = {
    "overwrite": "Changes that other nodes have not published are set aside",
    "empty": "A directory that is empty or unmounted here empties that of every node",
    "stale": "A newer version that this node lacks is given up",
    "unhealthy": "The files stay published even if they break a check",
}
"""By the code of the risk."""


def sync_plan(action: str, request: SyncRequest, me: str, version: int, *, is_in_operation: bool) -> ChangePlan:
    """Return the plan of the job `action` on the node `me`, whose newest version of a shared path is `version`.

    If the job `is_in_operation`, the operation's own plan has asked for the consent to a rollback.
    """
    paths = listed(list(request.paths)) if request.paths else "the shared paths"
    risks = [Risk(code, text, Needs.CODE) for code, text in LOSSES.items() if code in request.accept]
    stage = PlanStep("stage", "Each node receives the files, and validates them. If one refuses, no node switches")
    when = "one by one if a program must load them" if request.prefers_turns else "at once"
    switch = PlanStep("switch", f"The nodes switch to those files, {when}")
    steps: tuple[PlanStep, ...] = (stage, switch)
    match action:
        case "publish":
            what = f"Publish {paths} from {me}"
        case "rollback" | "deploy" if request.only_builds:
            what, steps = f"Build a release of {paths}", (stage,)
        case "rollback":
            goal = f"version {request.version}" if request.version else "the version before"
            what = f"Take {paths} back to {goal}"
            steps = (stage, PlanStep("switch", "The nodes switch to those files"))
            if not is_in_operation:
                risks.append(Risk("rolled-back", f"Clients get the files of {goal} again. No migration is undone"))
        case "discard":
            what = f"Undo the changes of {paths} on {me}"
            steps = (PlanStep("discard", f"{me} gets the published files again, and keeps the changed ones aside", me),)
        case "deploy":
            what = f"Deploy to {paths}"
        case "clear":
            what = f"Empty {paths}"
        case _:
            what, steps = f"Look at {paths}", ()
    return ChangePlan(what, steps, tuple(risks), basis=f"version {version}")
