# SPDX-License-Identifier: Apache-2.0
"""The plans of the commands to a mirror, but for a promotion. The mirror's agent has their checks. Pure."""

from __future__ import annotations

from farmd.base.phrases import listed
from farmd.config.mirror.reader import MirrorConfig, as_text
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.mirror.arbiter import NEWER_REPLICA
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk

_COMMANDS = {
    "start": ("Start {name} on {node}", "{node} runs its part of the mirror from now on. It does not become primary"),
    "stop": ("Stop {name} on {node}", "{node} flushes its writes, and stops its part of the mirror"),
    "demote": ("Demote {node} as primary of {name}", "{node} flushes its writes, and unmounts. Nobody is primary then"),
    "swap": ("Switch {name} over", "{node} flushes its writes, and unmounts. The other node becomes primary"),
    "resync": ("Resync {name} from {node}", "Everything is compared, and the other node gets what differs"),
    "give-up": ("Give up the replica of {name} on {node}", "The other node overwrites it as soon as it is primary"),
    "limit": ("Limit the resyncs of {name} from {node}", "They keep to the new rate until the mirror stops"),
    "verify": ("Verify {name}", "Both replicas are compared, while programs go on"),
    "repair": ("Repair {name} from {node}", "Both replicas are compared, and the other node gets what differs"),
    "begin-restore": ("Hold {name} on {node}", "Its application does not start until a backup is restored"),
    "end-restore": ("End the hold of {name} on {node}", "Its application may start again"),
}
"""By the code of its step: what a command is, and what it does."""
_OTHER = ("Give {name} on {node} the command {code}", "The mirror's agent carries it out")
_OVERWRITES = Risk("peer-overwritten", "Where the replicas differ, the other node's files are lost", Needs.NOTHING)
_RISKS = {
    "resync": (_OVERWRITES,),
    "repair": (_OVERWRITES, Risk("writes-wait", "Programs that write must wait during the repair", Needs.NOTHING)),
    "give-up": (Risk("replica-given-up", "Whatever only this replica has is lost", Needs.NOTHING),),
}
_FORCED = Risk("forced", "Programs lose their open files. If the disk hangs, late writes may be lost", Needs.NOTHING)
_NEWER = Risk(NEWER_REPLICA, "This replica is, or may be, the NEWER one: the other node lacks its writes", Needs.CODE)


def command_plan(name: str, node: str, verb: str, options: VerbOptions, *, gives_up_newer: bool = False) -> ChangePlan:
    """Return the plan of the command `verb` to the mirror `name` on `node`."""
    code = verb
    if options.rate_bytes_s is not None:
        code = "limit"
    elif options.give_up:
        code = "give-up"
    elif options.repair:
        code = "repair"
    what, text = (words.format(name=name, node=node, code=code) for words in _COMMANDS.get(code, _OTHER))
    risks = list(_RISKS.get(code, ()))
    risks += [_FORCED] if options.force else []
    risks += [_NEWER] if gives_up_newer else []
    step = PlanStep("switchover" if code == "swap" else code, text, node)
    return ChangePlan(what, (step,), tuple(risks), basis=str(options.rate_bytes_s) if code == "limit" else "")


def creation_plan(config: MirrorConfig, node: str) -> ChangePlan:
    """Return the plan to write the settings `config` of a new mirror on `node`."""
    text = f"{node} saves the settings for {listed(list(map(str, config.paths)))}. Nothing starts yet"
    return ChangePlan(f"Create the mirror {config.name}", (PlanStep("create", text, node),), basis=as_text(config))


def removal_plan(config: MirrorConfig, node: str, warnings: str) -> ChangePlan:
    """Return the plan to forget the mirror `config` on `node`. `warnings` are those of `check_removal`."""
    text = f"{node} forgets the mirror. The files stay in {listed(list(map(str, config.paths)))}"
    risks = (Risk("replica-in-doubt", warnings.removeprefix(". "), Needs.NOTHING),) if warnings else ()
    return ChangePlan(f"Remove the mirror {config.name} from {node}", (PlanStep("remove", text, node),), risks)
