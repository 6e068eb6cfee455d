# SPDX-License-Identifier: Apache-2.0
"""The plans of the commands to a module on one node. `manager` has their checks. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk

COMMANDS = {
    "start": ("Start {module} on {node}", "starts"),
    "stop": ("Stop {module} on {node}", "stops"),
    "restart": ("Restart {module} on {node}", "restarts its application"),
    "stopstart": ("Stop and start {module} on {node}", "stops and starts again"),
    "forcestop": ("End {module} on {node} by force", "is ended by force"),
}
"""By verb: what the command is, and what the module then does."""
SWITCHES = {
    "pause": ("Pause the checks of {module} on {node}", "has its checks paused"),
    "resume": ("Resume the checks of {module} on {node}", "has its checks running again"),
    "boot-on": ("Let {module} start with {node}", "starts when this node does"),
    "boot-off": ("Keep {module} from starting with {node}", "does not start when this node does"),
    "boot-auto": ("Let {module} start with {node} if it ran before", "starts when this node does, if it ran before"),
}
_CUT = Risk("connections-cut", "Its open connections end, and no other node may be left to serve", Needs.NOTHING)
_RISKS = {
    "stop": (_CUT,),
    "restart": (_CUT,),
    "stopstart": (_CUT,),
    "forcestop": (_CUT, Risk("forced", "Its scripts and processes end at once, as in a crash", Needs.NOTHING)),
    "pause": (Risk("no-restart", "A failed check neither restarts nor moves it until you resume", Needs.NOTHING),),
}


def command_plan(verb: str, modules: Sequence[str], node: str, standby: str = "") -> ChangePlan:
    """Return the plan of the command `verb` to `modules` on `node`. The first was named, and the others belong to it.

    `standby` is the node that could take the module over.
    """
    what, effect = (COMMANDS | SWITCHES)[verb]
    steps = [PlanStep(verb, f"{module} {effect}", node) for module in modules]
    if standby and verb in ("stop", "forcestop"):
        steps.append(PlanStep("move", f"{standby} takes {modules[0]} over, so the application goes on there", standby))
    return ChangePlan(what.format(module=modules[0], node=node), tuple(steps), _RISKS.get(verb, ()))


def switchover_plan(module: str, moving: Sequence[str], node: str, standby: str) -> ChangePlan:
    """Return the plan to move `module` from `node` to `standby`. `moving` has it, and the modules that go with it."""
    steps = [PlanStep("stop", f"{name} stops on {node}, with all its writes on both disks", node) for name in moving]
    steps += [PlanStep("start", f"{standby} becomes primary, and starts {name}", standby) for name in moving]
    cut = Risk("connections-cut", "Clients lose their connections, and can connect again in a moment", Needs.NOTHING)
    return ChangePlan(f"Switch {module} over to {standby}", tuple(steps), (cut,))


def drill_plan(module: str, primary: str, standby: str) -> ChangePlan:
    """Return the plan of a failover drill of `module`."""
    steps = (
        PlanStep("switchover", f"{module} moves to {standby}, and {primary} times how long clients wait", primary),
        PlanStep("switchover", f"{module} moves back to {primary}", standby),
    )
    return ChangePlan(f"Drill {module}", steps, (Risk("connections-cut", "Clients lose their connections twice"),))


def standby_drill_plan(module: str, standby: str) -> ChangePlan:
    """Return the plan to try `module` on a clone of the replica of `standby`."""
    text = f"{standby} starts {module} on a clone of its replica, without a network. Clients notice nothing"
    return ChangePlan(f"Drill {module} on its standby", (PlanStep("standby-drill", text, standby),))


def backup_plan(module: str, node: str) -> ChangePlan:
    """Return the plan to back `module` up on `node`."""
    text = f"{node} runs the backup command on a clone of its replica. Writes pause for less than a second"
    return ChangePlan(f"Back {module} up", (PlanStep("backup", text, node),))
