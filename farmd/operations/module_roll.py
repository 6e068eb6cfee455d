# SPDX-License-Identifier: Apache-2.0
"""Restarts a module, or runs one of its scripts, on one node after the other."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

from farmd.base.errors import NotFound
from farmd.base.phrases import listed, state_word
from farmd.base.terminal import printable
from farmd.findings.catalogue.operations import MODULE_DID_NOT_START, MODULE_TIMED_OUT, STOPPED_MODULE_NOT_RESTARTED
from farmd.findings.catalogue.rolling import RESTART_MISSED, ROLL_SCRIPT_FAILED
from farmd.findings.finding import reworded
from farmd.model.answers import ModuleData
from farmd.operations.clients import Clients
from farmd.operations.module_condition import condition, start_failure
from farmd.operations.progress import Progress, Steps, done, wait
from farmd.operations.roll_leases import NodeGone
from farmd.operations.rolling import Roll, RollPace


def restart_in_turn(cluster: Clients, module: str, pace: RollPace, verb: str = "restart") -> Steps[None]:
    """Restart `module` on one node after the other, each drained meanwhile, and yield each node's result.

    `verb` is `restart` or `stopstart`, and `pace` has the time limits. A node that is away, or where the module is
    stopped, fails the command once the other nodes are done.
    """
    with Roll(cluster, f"restart of {module}", pace, module=module) as roll:
        before = _module_by_node(roll, module)
        started = [node for node, status in before.items() if status["wanted"]]
        if not started:
            raise STOPPED_MODULE_NOT_RESTARTED.error(module=module)
        stopped = [node for node in before if node not in started]

        def take_turn(node: str) -> Steps[None]:
            """Restart the module on `node`, with the node drained meanwhile."""
            restart = _restart(roll, node, module, verb, pace.check_s)
            # An older farmd gives its new clients away by itself, but does not wait for its requests.
            yield from restart if node in roll.leases.older else roll.while_drained(node, restart)

        finished = yield from roll.for_each_node(sorted(started, key=lambda node: before[node]["serving"]), take_turn)
    if missed := [node for node in (*roll.leases.away, *started) if node not in finished]:
        raise RESTART_MISSED.error(module=module, missed=missed, finished=finished)
    if stopped:
        raise reworded(STOPPED_MODULE_NOT_RESTARTED.error(module=module), subject=f"{module} on {listed(stopped)}")
    yield Progress("done", f"{module} was restarted on {listed(finished)}", outcome="done")


def run_in_turn(
    cluster: Clients, module: str, script: str, arguments: Sequence[str], pace: RollPace, *, restarts: bool
) -> Steps[None]:
    """Run a `script` of `module` with `arguments` on one node after the other, each drained meanwhile.

    With `restarts`, the module is restarted after each run, unless it is stopped on that node. `pace` has the time
    limits. The first failure raises FarmError, and the remaining nodes are left alone.
    """
    wanted = {"module": module, "script": script, "arguments": list(arguments)}
    with Roll(cluster, f"run of {module}'s {script}", pace, module=module) as roll:
        roll.refuse_older()
        before = _module_by_node(roll, module)
        for node in before:
            with suppress(NodeGone):
                roll.leases.steer(node, "script", dry_run=True, **wanted)

        def run(node: str) -> Steps[None]:
            """Run the script on `node` and wait for its end, then restart the module there if asked to."""
            yield Progress("script", f"{node}: runs {script}", node)
            roll.leases.steer(node, "script", **wanted)
            # farmd ends a script that takes too long.
            yield from wait(lambda: not roll.leases.state(node)["script_runs"], inf, what=script, ignores=())
            if (failure := roll.leases.state(node)["script_failure"]) != "":
                cause = failure or f"farmd has restarted while {script} ran, so its result is unknown"
                raise ROLL_SCRIPT_FAILED.error(module=module, node=node, cause=cause)
            if restarts and before[node]["wanted"]:
                yield from _restart(roll, node, module, "restart", pace.check_s, is_result=False)

        finished = yield from roll.for_each_node(list(before), lambda node: roll.while_drained(node, run(node)))
    yield done(f"{script} has run on {listed(finished)}", roll.leases.me)


def _module_by_node(roll: Roll, module: str) -> dict[str, ModuleData]:
    """Return the status of `module` on each node that has it. Raises NotFound if no node has it.

    A node that has dropped out is added to `roll.leases.away`.
    """
    statuses = {}
    missing = None
    for node in (*roll.nodes, *roll.leases.older):
        try:
            statuses[node] = roll.leases.ask(node, lambda client: client.module(module)).data
        except NodeGone:
            roll.leases.away.append(node)
        except NotFound as error:
            missing = error
    if missing is not None and not statuses:
        raise missing
    return statuses


def _restart(roll: Roll, node: str, module: str, verb: str, within_s: float, *, is_result: bool = True) -> Steps[None]:
    """Send the command `verb` to `module` on `node`, and wait until the module is ready.

    Raises FarmError if it fails to start, or is not ready within `within_s`. `is_result` yields its state as a result
    of the command, and not as mere progress.
    """

    def read() -> ModuleData:
        """Fetch the module's status from the node."""
        return roll.leases.ask(node, lambda client: client.module(module)).data

    answer = roll.leases.ask(node, lambda client: client.order_module(module, verb))
    data = read()

    def is_settled() -> bool:
        """Fetch the module's status, and return whether it is ready or has failed to start."""
        nonlocal data
        data = read()
        return data["readiness"] == "Ready" or bool(start_failure(data))

    place = f"module {module} on {node}"
    # A worker finishes its job, and that is no slow start. farmd ends a stop that takes too long.
    yield from wait(lambda: is_settled() or not data.get("stopping"), inf, what=f"the stop of {place}", ignores=())
    if not (yield from wait(is_settled, within_s, what=place, ignores=())):
        cause = data["waits_for"] or next((check["text"] for check in data["checks"] if check["state"] != "up"), "")
        late = MODULE_TIMED_OUT.error(
            module=module,
            state=state_word(data["state"]),
            readiness=data["readiness"],
            within_s=within_s,
            waits_for=printable(cause),
        )
        raise reworded(late, subject=place)
    if cause := start_failure(data):
        raise reworded(MODULE_DID_NOT_START.error(module=module, cause=cause), subject=place)
    text = f"{node}: {condition(data)}"
    yield Progress(verb, text, node, kind="result", answer=answer.raw) if is_result else Progress(verb, text, node)
