# SPDX-License-Identifier: Apache-2.0
"""Restarts a module, or runs one of its scripts, on one node after the other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.api import NO_SUCH_PATH, WITHIN_OUT_OF_RANGE
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.operations import (
    MODULE_DID_NOT_START,
    MODULE_TIMED_OUT,
    STOPPED_MODULE_NOT_RESTARTED,
)
from farmd.base.findings.catalogue.rolling import RESTART_MISSED, ROLL_SCRIPT_FAILED
from farmd.base.findings.finding import reworded
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_condition import (
    condition,
    jobs_module_of,
    shown_state,
    start_failure,
)
from farmd.control.operations.planning import away_risks, is_busy, last_node_risks, member_status, serving_nodes
from farmd.control.operations.progress import UNREACHED, Polls, Progress, Steps, done, wait
from farmd.control.operations.roll_leases import NodeGone
from farmd.control.operations.rolling import Roll, RollPace
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.answers import FarmStatus, ModuleData
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.rolling import ModuleRollOrder
from farmd.model.runtime.callers import AccessRole


@dataclass(slots=True)
class RollState:
    """How far a roll is: the nodes that have `finished`, and the `node` whose script was started last."""

    finished: list[str] = field(default_factory=list)
    node: str = ""


def restart_in_turn(run: Run[ModuleRollOrder, RollState]) -> Steps[None]:
    """Restart a module on one node after the other, each drained meanwhile, and yield each node's result.

    A node that is away, or where the module is stopped, fails the command once the other nodes are done.
    """
    module, verb, pace = run.order.module, "stopstart" if run.order.stopstart else "restart", _pace(run.order)
    with Roll(run.cluster, run.record.what, pace, module=module) as roll:
        before = _module_by_node(roll, module)
        started = [node for node, status in before.items() if status["wanted"]]
        if not started:
            raise STOPPED_MODULE_NOT_RESTARTED.error(module=module)

        def take_turn(node: str) -> Steps[None]:
            """Restart the module on `node`, with the node drained meanwhile."""
            return roll.while_drained(node, restart_on(roll, node, module, verb, pace.check_s))

        finished = yield from _each_node_left(
            run, roll, sorted(started, key=lambda node: before[node]["serving"]), take_turn
        )
    run.state = RollState()
    if missed := [node for node in (*roll.leases.away, *started) if node not in finished]:
        raise RESTART_MISSED.error(module=module, missed=missed, finished=finished)
    if stopped := [node for node in before if node not in started]:
        raise reworded(STOPPED_MODULE_NOT_RESTARTED.error(module=module), subject=f"{module} on {listed(stopped)}")
    yield Progress("done", f"{module} was restarted on {listed(finished)}", outcome="done")


def run_in_turn(run: Run[ModuleRollOrder, RollState]) -> Steps[None]:
    """Run a module's script on one node after the other, each drained meanwhile.

    The first failure raises FarmError, and the remaining nodes are left alone.
    """
    module, script, pace = run.order.module, run.order.script, _pace(run.order)
    wanted = {"module": module, "script": script, "arguments": run.order.arguments or []}
    if run.record.cut_offs and run.state.node:  # Only a person knows whether the script may run twice.
        cause = f"the operation was cut off while {script} ran, so its result is unknown"
        raise ROLL_SCRIPT_FAILED.error(module=module, node=run.state.node, cause=cause)
    with Roll(run.cluster, run.record.what, pace, module=module) as roll:
        before = _module_by_node(roll, module)
        for node in before:
            with suppress(NodeGone):
                roll.leases.steer(node, "script", dry_run=True, **wanted)

        def run_script(node: str) -> Steps[None]:
            """Run the script on `node` and wait for its end, then restart the module there if asked to."""
            run.state.node = node
            run.save()
            yield Progress("script", f"{node}: runs {script}", node)
            roll.leases.steer(node, "script", **wanted)
            # farmd ends a script that takes too long.
            yield from wait(lambda: not roll.leases.state(node)["script_runs"], inf, what=script, ignores=())
            if (failure := roll.leases.state(node)["script_failure"]) != "":
                cause = failure or f"farmd has restarted while {script} ran, so its result is unknown"
                raise ROLL_SCRIPT_FAILED.error(module=module, node=node, cause=cause)
            if run.order.restarts and before[node]["wanted"]:
                yield from restart_on(roll, node, module, "restart", pace.check_s, is_result=False)

        finished = yield from _each_node_left(
            run, roll, list(before), lambda node: roll.while_drained(node, run_script(node))
        )
    yield done(f"{script} has run on {listed(finished)}", roll.leases.me)


def _each_node_left(
    run: Run[ModuleRollOrder, RollState], roll: Roll, nodes: Sequence[str], take_turn: Callable[[str], Steps[None]]
) -> Steps[list[str]]:
    """Run `take_turn` for each of `nodes` that has not finished, saving after each. Return all that have finished."""

    def take_and_save(node: str) -> Steps[None]:
        """Take the step of `node`, unless an earlier run has."""
        if node not in run.state.finished:
            yield from take_turn(node)
            run.state = RollState([*run.state.finished, node])
            run.save()

    yield from roll.for_each_node(sorted(nodes, key=lambda node: node not in run.state.finished), take_and_save)
    return run.state.finished


def _pace(order: ModuleRollOrder) -> RollPace:
    return RollPace(order.check_timeout_seconds, order.within_seconds, order.force)


def _check_order(order: ModuleRollOrder) -> None:
    """Raise BadRequest if `order` gives the requests a negative time to end."""
    if order.within_seconds < 0:
        raise WITHIN_OUT_OF_RANGE.error(within_s=order.within_seconds)


def _plan_restart(cluster: Clients, order: ModuleRollOrder) -> ChangePlan:
    status, module = member_status(cluster), order.module
    by_node = _survey(cluster, status, module)
    nodes = [node for node, data in by_node.items() if data is None or data["wanted"]]
    if not any(data and data["wanted"] for data in by_node.values()) and not is_busy(status):
        raise STOPPED_MODULE_NOT_RESTARTED.error(module=module)
    steps = [PlanStep("restart", f"{node} lets its requests end, and restarts {module}", node) for node in nodes]
    risks = list(away_risks(status, nodes, "The restart fails after the other nodes"))
    if any(data and data["mode"] != "farm" for data in by_node.values()):
        risks.append(Risk("interrupted", f"{module} runs on one node, so it is down meanwhile", Needs.NOTHING))
    else:
        risks += last_node_risks(nodes, force=order.force)
    return ChangePlan(f"Restart {module} node by node", tuple(steps), tuple(risks))


def _plan_roll(cluster: Clients, order: ModuleRollOrder) -> ChangePlan:
    status, module, script = member_status(cluster), order.module, printable(order.script)
    by_node = _survey(cluster, status, module)
    for node in filter(by_node.get, by_node):
        _check_script(cluster.on(node), order)
    text = f"lets its requests end, and runs {script}{f'. Then {module} restarts' if order.restarts else ''}"
    steps = tuple(PlanStep("script", f"{node} {text}", node) for node in by_node)
    risks = *away_risks(status, by_node, "The script does not run there"), *last_node_risks(by_node, force=order.force)
    return ChangePlan(f"Run {script} of {module} node by node", steps, risks, basis=f"restarts={order.restarts}")


def _survey(cluster: Clients, status: FarmStatus, module: str) -> dict[str, ModuleData | None]:
    """Return the status of `module` by node; None for a node that may have it, and is silent. Raises NotFound."""
    others = cluster.client().other_statuses(status)
    statuses = others | {member["name"]: status for member in status["members"] if member["self"]}
    by_node: dict[str, ModuleData | None] = {}
    known: set[str] = set()
    for node in sorted(status.get("pairs", {}).get(module) or serving_nodes(status)):
        if isinstance(own := statuses.get(node, ""), str):
            by_node[node] = None
            continue
        modules = {data["name"]: data for data in own.get("modules", ())}
        known.update(modules)
        if module in modules:
            by_node[node] = modules[module]
    if module not in known and module not in status.get("pairs", ()):
        raise NO_SUCH_MODULE.error(module=printable(module), known=", ".join(sorted(known)) or "none")
    return by_node


def _check_script(node: Clients, order: ModuleRollOrder) -> None:
    """Raise FarmError if `node` could not run the script of `order`. The run asks again, once it has the leases."""
    try:
        node.client().steer_roll("plan", "check-script", module=order.module, script=order.script)
    except UNREACHED:
        return
    except NotFound as error:
        if not NO_SUCH_PATH.matches(error):  # That is from release 7227c079.
            raise


RESTART = OperationKind(
    ModuleRollOrder,
    RollState,
    restart_in_turn,
    what=lambda order: f"restart of {order.module}",
    command="module restart",
    check=_check_order,
    plan=_plan_restart,
    node_fields=("finished",),
    role=AccessRole.CONTROL,
)
ROLL = OperationKind(
    ModuleRollOrder,
    RollState,
    run_in_turn,
    what=lambda order: f"run of {order.module}'s {order.script}",
    command="module roll",
    check=_check_order,
    plan=_plan_roll,
    node_fields=("finished", "node"),
)


def _module_by_node(roll: Roll, module: str) -> dict[str, ModuleData]:
    """Return the status of `module` on each node that has it. Raises NotFound if no node has it.

    A node that has dropped out is added to `roll.leases.away`.
    """
    statuses = {}
    missing = None
    for node in roll.nodes:
        try:
            statuses[node] = roll.leases.ask(node, lambda client: client.module(module)).data
        except NodeGone:
            roll.leases.away.append(node)
        except NotFound as error:
            missing = error
    if missing is not None and not statuses:
        raise missing
    return statuses


def restart_on(
    roll: Roll, node: str, module: str, verb: str, within_s: float, *, is_result: bool = True
) -> Steps[None]:
    """Send the command `verb` to `module` on `node`, and wait until the module is ready.

    Raises FarmError if it fails to start, or is not ready within `within_s`. `is_result` yields its state as a result
    of the command, and not as mere progress.
    """

    answer = roll.leases.ask(node, lambda client: client.order_module(module, verb))
    data = yield from _await_start(roll, node, module, within_s)
    if (jobs := jobs_module_of(data)) and _status_on(roll, node, jobs)["wanted"]:
        yield from _await_start(roll, node, jobs, within_s)
    text = f"{node}: {condition(data)}"
    yield Progress(verb, text, node, kind="result", answer=answer.raw) if is_result else Progress(verb, text, node)


def _status_on(roll: Roll, node: str, module: str) -> ModuleData:
    return roll.leases.ask(node, lambda client: client.module(module)).data


def _await_start(roll: Roll, node: str, module: str, within_s: float) -> Steps[ModuleData]:
    """Wait until the restarted `module` is ready on `node`, and return its status.

    Raises FarmError if it fails to start, or is not ready within `within_s` after its stop.
    """
    place = f"module {module} on {node}"
    # A worker finishes its job, and that is no slow start. farmd ends a stop that takes too long.
    for poll in Polls(inf):
        data = _status_on(roll, node, module)
        if data["readiness"] == "Ready" or start_failure(data) or not data.get("stopping"):
            break
        yield from poll.remind(f"the stop of {place}")
    for poll in Polls(within_s):
        data = _status_on(roll, node, module)
        if cause := start_failure(data):
            raise reworded(MODULE_DID_NOT_START.error(module=module, cause=cause), subject=place)
        if data["readiness"] == "Ready":
            return data
        yield from poll.remind(place)
    cause = data["waits_for"] or next((check["text"] for check in data["checks"] if check["state"] != "up"), "")
    late = MODULE_TIMED_OUT.error(
        module=module,
        state=shown_state(data),
        readiness=data["readiness"],
        within_s=within_s,
        waits_for=printable(cause),
    )
    raise reworded(late, subject=place)
