# SPDX-License-Identifier: Apache-2.0
"""`farmctl module`: applications that farmd starts, watches and restarts."""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from enum import StrEnum
from typing import Annotated, Any

import typer

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.catalogue.operations import MODULE_TIMED_OUT, MODULE_TIMED_OUT_WITH_REMEDY
from farmd.base.findings.catalogue.usage import BAD_STATE
from farmd.base.findings.finding import reworded
from farmd.base.phrases import state_word
from farmd.client import Answer, Client
from farmd.config.module.values import BootPolicy
from farmd.control.operations import follower
from farmd.control.operations.module_changes.module_change import require_started
from farmd.control.operations.module_changes.module_condition import (
    condition,
    jobs_module_of,
    shown_state,
    start_failure,
)
from farmd.control.operations.module_changes.switchover import await_arrival, await_follower, primary_of
from farmd.control.operations.progress import wait_until
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import (
    CheckTimeoutOption,
    LastNodeOption,
    ModuleArgument,
    WithinOption,
)
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import ALL, Session, run_on_all_nodes, verb
from farmd.model.answers import ModuleData
from farmd.model.rolling import DRAIN_S, START_S, ModuleRollOrder

_PROMOTION_S = 60.0
"""The timeout for a command that moves a module. It is longer than the timeout of the mirror's agent."""
_QUIET_S = 2.0
"""Only after this time does farmctl print what a module waits for: every start waits for something for a moment."""


@verb(any_node=True, in_turn=True)
def start(session: Session, module: ModuleArgument, wait: float = 60) -> None:
    """Start a module on this node, and wait until it is ready.

    Exit 7 if the module still waits for something when the time of --wait is over.
    """
    if session.node == ALL:
        _send_to_all_nodes(session, module, "start", "Ready", wait)
    else:
        _send_module_command(session, module, "start", "Ready", wait)


@verb(any_node=True, in_turn=True)
def stop(
    session: Session,
    module: ModuleArgument,
    wait: float = 60,
    force: Annotated[
        bool, typer.Option("--force", help="End its scripts and processes at once, as in a crash")
    ] = False,
) -> None:
    """Stop a module on this node. New clients go to the other nodes first. It stays stopped.

    Open connections end: to let them finish, run `farmctl drain` before. On the last node, this stops the service.
    In mode mirror the other node takes it over. To stop it everywhere, add --node all.
    """
    if session.node == ALL:
        _send_to_all_nodes(session, module, "stop", "STOP", wait, force=force)
        return
    before = session.client().module(module).data
    _send_module_command(session, module, "forcestop" if force else "stop", "STOP", wait)
    if before["state"] == "PRIM" and (peer := before.get("peer")):
        print_note(f"farmctl: {module} moves to {peer}, unless it is stopped there or its takeover is manual")


@verb(any_node=True, in_turn=True)
def restart(
    session: Session,
    module: ModuleArgument,
    wait: float = START_S,
    within: WithinOption = DRAIN_S,
    force: LastNodeOption = False,
    full: Annotated[bool, typer.Option("--full", help="Before the start, wait for all that the module needs")] = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Stop and start a module's application on this node. In mode farm new clients go to other nodes first.

    With --node all it goes node by node, and stops at the first failure. --wait is then for each node.
    """
    if steered(session, "restart", attach, resume, abort, subject=module):
        return
    if session.node != ALL:
        _send_module_command(session, module, "stopstart" if full else "restart", "Ready", wait)
    elif wait:
        wait = min(wait, sys.maxsize)  # JSON has no infinity.
        order = ModuleRollOrder(module, stopstart=full, within_seconds=within, check_timeout_seconds=wait, force=force)
        session.follow(follower.start(session.on(None), "restart", order))
    else:
        session.print_answer(
            session.on(None).client().restart_in_turn(module, stopstart=full, force=force, within_seconds=within)
        )


@verb()
def roll(
    session: Session,
    module: ModuleArgument,
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="The name of a file in the module's bin")] = "",
    arguments: Annotated[list[str] | None, typer.Argument(metavar="[ARGUMENT]...", help="For the script")] = None,
    restarts: Annotated[bool, typer.Option("--restart", help="Restart the module after the script")] = False,
    within: WithinOption = DRAIN_S,
    check_timeout: CheckTimeoutOption = START_S,
    force: LastNodeOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Run one of a module's scripts node by node, as for an update.

    Each node gives its clients to the others first, and gets them back when its checks pass. The first failure stops
    the command. Nothing is undone.
    """
    if steered(session, "roll", attach, resume, abort, subject=module, has_order=bool(script)):
        return
    if not script:
        raise typer.BadParameter("name a file in the module's bin", param_hint="SCRIPT")
    order = ModuleRollOrder(
        module, script, arguments, restarts, within_seconds=within, check_timeout_seconds=check_timeout, force=force
    )
    session.follow(follower.start(session, "roll", order))


class Switch(StrEnum):
    """The argument of a command that switches something."""

    ON = "on"
    OFF = "off"


@verb()
def maintenance(
    session: Session, module: ModuleArgument, switch: Annotated[Switch, typer.Argument(metavar="on|off")]
) -> None:
    """Show an application's maintenance page, or end that.

    Visitors get status 503, and the release's own maintenance.html if it has one. Static files are still served, and
    the application's processes go on.
    """
    session.print_answer(session.client().set_maintenance(module, on=switch is Switch.ON))


@verb(any_node=True)
def pause(session: Session, module: ModuleArgument) -> None:
    """Pause a module's checks on this node.

    While you work on the application, a failed check does not restart or stop it. Clients still go only to nodes where
    the application is healthy. If this node fails, another node takes over. Only `farmctl module resume` ends the
    pause.
    """
    _send_module_command(session, module, "pause")
    if (data := session.client().module(module).data)["state"] in ("PRIM", "ALONE") and (peer := data.get("peer")):
        print_note(
            f"farmctl: unless {module} is stopped on {peer}, it moves there if this node fails, leaves or reboots"
        )
        print_note(f"farmctl: a restore of its files needs `farmctl --node {peer} module stop {module}` first")


@verb(any_node=True)
def resume(session: Session, module: ModuleArgument) -> None:
    """End the pause of a module's checks on this node.

    farmd again restarts or moves the module when a check fails.
    """
    _send_module_command(session, module, "resume")


@verb(any_node=True)
def boot(
    session: Session,
    module: ModuleArgument,
    policy: Annotated[
        BootPolicy, typer.Argument(metavar="on|off|auto", help="auto: the module starts if it ran before")
    ],
) -> None:
    """Choose whether a module starts when this node does.

    This choice overrides `boot` in the module's module.toml.
    """
    _send_module_command(session, module, f"boot-{policy}")


def swap(session: Session, module: str, wait: float) -> None:
    """On the primary: let the module's standby take over, and wait until the module is healthy there."""
    client = session.client()
    try:
        local_module = client.module(module).data
    except NotFound as error:
        if primary := primary_of(session, module):
            raise reworded(error, next_step=f"Run `farmctl --node {primary} switchover {module}`") from None
        raise
    peer_client = _peer_client(session, local_module) if wait else None
    if peer_client is None:
        _send_module_command(session, module, "swap", "SECOND", wait)
        return
    before = {module: local_module} | {name: client.module(name).data for name in local_module.get("moves_with", ())}
    answer = session.patient(_PROMOTION_S).client().order_module(module, "swap")
    moved = {name: await_arrival(client, peer_client, name, wait, print_note, data) for name, data in before.items()}
    where = f"On {session.node}" if session.node else "Here"
    lines = [f"{name} runs on {data['peer']} now. {where} {condition(data)}" for name, data in moved.items()]
    for name in local_module.get("single_followers", ()):
        await_follower(client, peer_client, name, local_module["peer"], wait)
        lines.append(f"{name} has followed it")
    session.print_answer(answer, "\n".join(lines))


def _peer_client(session: Session, data: ModuleData) -> Client | None:
    """Return a client for the other node of the mirror module whose status is `data`.

    Returns None if the module has no peer. Also returns None, and prints a note, if the peer does not answer a test
    request, as in a cluster without farm-web.
    """
    if "peer" not in data:
        return None
    peer_client = session.on(data["peer"]).client()
    try:
        peer_client.module(data["name"])
    except FarmError as error:
        print_note(f"farmctl: {data['peer']} cannot be asked whether {data['name']} starts there: {error.cause}")
        return None
    return peer_client


def prim(session: Session, module: str, body: dict[str, Any], wait: float) -> None:
    """Make this node the primary of a module."""
    _send_module_command(session, module, "prim", "Ready", wait, body)


@verb(any_node=True)
def wait(
    session: Session,
    module: ModuleArgument,
    wanted: Annotated[str, typer.Argument(metavar="STATE", help="STOP, WAIT, ALONE, UP, PRIMARY, STANDBY or Ready")],
    wait: float = 300,
) -> None:
    """Wait until a module on this node is in STATE. Exit status 7 if that takes too long."""
    states = ("STOP", "WAIT", "ALONE", "UP", "PRIM", "SECOND", "Ready")
    target = next((state for state in states if wanted.upper() in (state.upper(), state_word(state))), "")
    if not target:
        raise BAD_STATE.error(text=repr(wanted), known=list(map(state_word, states)))
    data = _wait_for_state(session, module, target, wait, ends_early=False)
    session.emit("Module", data, condition(data))


def _wait_for_state(session: Session, module: str, target: str, wait_s: float, *, ends_early: bool) -> ModuleData:
    """Wait until `module` has the state or readiness `target`, and return its last status.

    With `ends_early` the wait also ends when the module's start fails, and what a slow start waits for is printed.
    Raises TimedOut after `wait_s`.
    """
    client = session.client()
    data = client.module(module).data
    report_at_s, reported = time.monotonic() + _QUIET_S, ""

    def is_settled() -> bool:
        """Poll the module, and return whether the wait is over. Print what a slow start is waiting for."""
        nonlocal data, reported
        data = client.module(module).data
        is_at_target = target in (data["readiness"], data["state"], shown_state(data))
        if (is_at_target and (target == "Ready" or data["readiness"] != "Transient")) or (
            ends_early and start_failure(data)
        ):
            return True
        if ends_early and data["waits_for"] not in ("", reported) and time.monotonic() >= report_at_s:
            reported = data["waits_for"]
            print_note(condition(data))
        return False

    if not wait_until(is_settled, wait_s):
        raise (MODULE_TIMED_OUT_WITH_REMEDY if data.get("way_out") else MODULE_TIMED_OUT).error(
            module=module,
            state=shown_state(data),
            readiness=data["readiness"],
            within_s=wait_s,
            waits_for=data["waits_for"],
            remedy=data.get("way_out", ""),
        )
    return data


def _send_module_command(
    session: Session, module: str, verb_: str, target: str = "", wait_s: float = 0, body: dict[str, Any] | None = None
) -> None:
    """Send the command `verb_` to `module`, wait up to `wait_s` for the state `target`, and print the outcome.

    `body` has the command's options. With a `wait_s` of 0 it does not wait. Raises FarmError if the module fails to
    start, or the time is up.
    """
    patient = session.patient(_PROMOTION_S) if verb_ in ("swap", "prim") else session
    _watch_command(session, module, patient.client().order_module(module, verb_, body), target, wait_s)


def _send_to_all_nodes(session: Session, module: str, verb_: str, target: str, wait_s: float, **options: bool) -> None:
    """Start or stop `module` on all nodes as one change, and wait for `target`. A silent node is an error."""
    answer = session.on(None).client().order_module_everywhere(module, verb_, **options)

    def watch(node: Session) -> None:
        node.client().module(module)  # It raises on a node that is away, or lacks the module.
        _watch_command(node, module, replace(answer, raw={**answer.raw, "node": node.node}), target, wait_s)

    run_on_all_nodes(session, watch)


def _watch_command(session: Session, module: str, answer: Answer[Any], target: str, wait_s: float) -> None:
    data = _wait_for_state(session, module, target, wait_s, ends_early=True) if wait_s else None
    if data is not None and target != "STOP":
        require_started(data)
    jobs = "" if data is None else jobs_module_of(data)
    if jobs and (target == "STOP" or session.client().module(jobs).data["wanted"]):
        jobs_data = _wait_for_state(session, jobs, target, wait_s, ends_early=True)
        if target != "STOP":
            require_started(jobs_data)
    session.print_answer(answer, answer.data["text"] if data is None else condition(data))
