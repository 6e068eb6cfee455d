# SPDX-License-Identifier: Apache-2.0
"""The operation by which a mirror gets a new standby by itself: `module change --with`, the copy, and a drill.

It runs on the primary. Each run looks at how far things are, so one that was cut off is simply repeated.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.agent import RESYNC_FAILED
from farmd.base.findings.catalogue.spares import COPY_STALLED, DRILL_NOT_PASSED
from farmd.base.terminal import printable
from farmd.config.toml_text import tables
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.mirror_change import move_standby
from farmd.control.operations.progress import Polls, Progress, Steps, done, is_restarting, retry
from farmd.control.operations.runner import NoState, OperationKind, Run
from farmd.model.new_standby import StandbyOrder
from farmd.model.plans import ChangePlan, PlanStep

if TYPE_CHECKING:
    from collections.abc import Mapping

    from farmd.model.answers import TrialData

_RESTART_S = 60.0
_TROUBLE_S = 90.0
"""The copy has failed when the two nodes have had no connection, or a fault, for this long."""
_STANDSTILL_S = 3600.0
"""Or when no counter has moved for this long. None does while the spare sets its old replica aside."""
_DRILL_S = 3600.0
"""A drill has limits of its own. That of a stack first waits for its images."""
_POLL_S = 1.0


def give_new_standby(run: Run[StandbyOrder, NoState]) -> Steps[None]:
    """Move the standby as the order says, wait for its copy, and prove that with a drill. Raises FarmError."""
    cluster, order = run.cluster, run.order
    name, node = order.module, order.node
    standby = retry(lambda: cluster.client().module(name).data["peer"], _RESTART_S, is_restarting, _POLL_S)
    if standby != node:
        yield Progress("move", f"{node} becomes the standby of {name} in place of {standby}", node)
        # The change before this one may have restarted all farmds, and a new one knows little at first.
        retry(lambda: cluster.client().check_new_standby(order), _RESTART_S / 2, lambda _: True, 3 * _POLL_S)
        yield from move_standby(cluster, name, standby, node)
    yield Progress("copy", f"{node} gets a replica of {name}", node)
    yield from _await_copy(cluster, name, node)
    yield Progress("drill", f"{node} tries {name} on a clone of its replica", node)
    trial = yield from _drill(cluster, name, node)
    if trial.get("impossible") or trial.get("lacks_data"):  # Another node would fare no better.
        yield Progress("never-tried", printable(trial["text"]), node, kind="warning")
    elif not trial["good"]:
        raise DRILL_NOT_PASSED.error(module=name, node=node, cause=printable(trial["text"]))
    else:
        yield Progress("drill-passed", printable(f"{node} has passed its drill: {trial['text']}"), node)
    yield done(f"{node} is the standby of {name}")


def _await_copy(cluster: Clients, name: str, node: str) -> Steps[None]:
    """Wait until `node` is a ready standby of `name`, for as long as its copy advances. Raises FarmError."""
    well_s, counters, cause = clock.now_s(), None, "farmd does not answer"
    for poll in Polls(_STANDSTILL_S, _POLL_S):
        with suppress(FarmError):  # All farmds restart for the new files.
            mirror = cluster.client().mirror(name).data
            cause = mirror.get("trouble") or mirror["why"]
            module, replica = cluster.on(node).client().module(name).data, cluster.on(node).client().mirror(name).data
            if (module["state"], module["readiness"]) == ("SECOND", "Ready") or module["serving"]:
                return
            cause = replica.get("trouble") or cause
            if mirror["role"] == "primary" and _is_copying(mirror, replica):
                well_s = clock.now_s()
            resync = mirror.get("resync") or {}
            before, counters = counters, [resync.get(key) for key in ("names", "bytes_read", "bytes_sent")]
            if counters != before:
                poll.extend(_STANDSTILL_S)
        if clock.now_s() > well_s + _TROUBLE_S:
            break
        yield from poll.remind(f"the replica on {node}", f": {cause}")
    raise COPY_STALLED.error(module=name, node=node, cause=printable(cause))


def _is_copying(primary: Mapping[str, Any], replica: Mapping[str, Any]) -> bool:
    has_failed = any(finding["code"] == RESYNC_FAILED.code for finding in primary.get("findings", ()))
    # A replica that is not half-synced yet refuses each resync until it has set its own files aside.
    is_faulty = (has_failed and replica.get("half_synced")) or replica.get("has_disk_trouble")
    return bool(primary.get("peer", {}).get("connected")) and not (is_faulty or primary["in_sync"])


def _drill(cluster: Clients, name: str, node: str) -> Steps[TrialData]:
    """Have the standby `node` start `name` on a clone of its replica, and return the result. Raises FarmError."""
    client = cluster.on(node).client()
    keys = tables(retry(cluster.client().configuration, _RESTART_S, is_restarting, _POLL_S).data["modules"][name])
    before: TrialData | None = None
    well_s, cause = clock.now_s(), "its drill does not end"
    for poll in Polls(_DRILL_S, _POLL_S):
        try:
            module = client.module(name).data
            trial, before = module["trial"], before or module["trial"]
            if module["serving"]:  # It has taken over, which proves more.
                return {**trial, "good": True, "text": f"{name} runs there"}
            if trial.get("impossible") or (trial["at"] != before["at"] and not trial["running"]):
                return trial
            if trial.get("passed_at") and trial["good"]:
                return trial
            # The first drill of a stack begins by itself, when its release and its images are there.
            begins_by_itself = "compose" in keys and trial.get("automatic") and not trial["at"]
            if not (trial["running"] or begins_by_itself):
                client.order_module(name, "trial")
            if module["state"] == "SECOND":
                well_s = clock.now_s()
        except FarmError as error:
            cause = f"its drill could not be made: {error.cause}"
        if clock.now_s() > well_s + _TROUBLE_S:
            break
        yield from poll.remind(f"the drill on {node}")
    raise DRILL_NOT_PASSED.error(module=name, node=node, cause=printable(cause))


def _plan(cluster: Clients, order: StandbyOrder) -> ChangePlan:
    cluster.client().check_new_standby(order)
    name, node = order.module, order.node
    steps = [PlanStep("change-module", f"{node} takes the place of {order.standby}, which keeps its files", node)]
    steps = steps if node != order.standby else []
    steps.append(PlanStep("copy", f"{node} sets aside what it has in the directories, and gets a replica", node))
    steps.append(PlanStep("drill", f"{node} tries {name} on a clone of its replica", node))
    return ChangePlan(f"Give {name} a new standby", tuple(steps))


KIND = OperationKind(
    order=StandbyOrder,
    state=NoState,
    steps=give_new_standby,
    what=lambda order: f"move of {order.module}'s standby",
    command="module change",
    plan=_plan,
)
