# SPDX-License-Identifier: Apache-2.0
"""What is wrong with modules on this node, in words. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from farmd.config.module.values import ModuleMode
from farmd.model.answers import ModuleData, ProblemData
from farmd.modules.machine import ModuleState, Readiness

NOT_IN_FORCE = "other nodes have a different version of it"
"""Why a module waits if its VIPs or rules in this node's files are not in force."""


def module_problems(modules: Sequence[ModuleData]) -> Iterator[ProblemData]:
    """What is wrong with applications on this node, in words."""
    for module in modules:
        if module.get("paused"):
            text = f"module {module['name']} has its checks paused, so farmd does not restart it if it fails"
            yield _problem(module, "warning", text, f"Run `farmctl module resume {module['name']}`", "resume")
        yield from _of_module(module)
        yield from _untried(module)


def _untried(module: ModuleData) -> Iterator[ProblemData]:
    for check in module["checks"]:
        if check.get("untried") and check["state"] == "down":
            text = f"module {module['name']} has a new check {check['resource']} that has never passed: {check['text']}"
            step = (
                "Correct the check and run `farmctl apply`, or fix the cause. "
                "farmd does not act on the failures of this check until it has passed once"
            )
            yield _problem(module, "error", text, step, "look")


def _of_module(module: ModuleData) -> Iterator[ProblemData]:
    name, state = module["name"], f"{module['state']} ({module['readiness']})"
    checks = [check for check in module["checks"] if not check.get("untried")]
    if module["trouble"]:
        step = f"Fix that, then run `farmctl module start {name}`; see `farmctl module why {name}`"
        step = module.get("way_out") or step
        yield _problem(module, "error", f"module {name} {module['trouble']}", step, "start")
    elif module["waits_for"] == NOT_IN_FORCE:
        step = "Run `farmctl apply` on this server, or change it in the same way on the others"
        yield _problem(module, "warning", f"module {name} is not in force: {NOT_IN_FORCE}", step)
    elif module["waits_for"]:
        mend = f"Fix that here, then it starts by itself; see `farmctl module output {name}`"
        step = module.get("way_out") or (mend if module.get("fails") else "It starts by itself when that is over")
        yield _problem(module, "error", f"module {name} waits: {module['waits_for']}", step)
    elif module["mode"] == ModuleMode.MIRROR and not module["wanted"]:
        text = f"module {name} is stopped on this node, so it would not take over"
        yield _problem(module, "warning", text, f"Run `farmctl module start {name}`", "start")
    elif module["wanted"] and not module["serving"] and module["state"] != ModuleState.SECOND:
        bad = next((check["text"] for check in checks if check["state"] != "up"), state)
        text = f"module {name} has no clients on this node: {bad}"
        is_started = module["readiness"] == Readiness.READY or any(check["state"] == "init" for check in checks)
        serves = module["state"] in (ModuleState.PRIM, ModuleState.ALONE) and is_started
        severity = "error" if serves and module["vips"] else "warning"
        step = f"See `farmctl module show {name}`"
        if (module["state"], module["readiness"]) == (ModuleState.WAIT, Readiness.TRANSIENT) and module["services"]:
            log = f"`journalctl -fu {module['services'][0]}`"
            step = f"Wait while it starts: {log} shows what it does, and a restart would start that over"
        yield _problem(module, severity, text, step, "look")
    elif "trial" in module and not module["trial"]["good"] and module["state"] == ModuleState.SECOND:
        step = f"Fix that, then run `farmctl drill {name} --standby`"
        yield _problem(module, "warning", f"module {module['trial']['text']}", step)
    elif module["serving"] and (bad := next((c["text"] for c in checks if c["state"] == "down"), "")):
        text = f"module {name} has clients, but {bad}"
        yield _problem(module, "warning", text, f"See `farmctl module show {name}`", "look")


def _problem(module: ModuleData, severity: str, text: str, next_step: str, order: str = "") -> ProblemData:
    return ProblemData(severity=severity, text=text, next_step=next_step, module=module["name"], order=order)
