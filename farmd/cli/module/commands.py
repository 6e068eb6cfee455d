# SPDX-License-Identifier: Apache-2.0
"""`farmctl module`: applications that farmd starts, watches and restarts."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from farmd.base.errors import FarmError, NotFound
from farmd.cli.module.install import PROMOTION_S
from farmd.cli.options import (
    AcceptOption,
    CheckTimeoutOption,
    EmptyOption,
    LastNodeOption,
    WithinOption,
    YesOption,
    ask_before_first,
    promotion,
)
from farmd.cli.output import note
from farmd.cli.session import ALL, Session, verb
from farmd.config.module.values import BootPolicy
from farmd.findings.catalogue.operations import (
    MODULE_TIMED_OUT,
    MODULE_TIMED_OUT_WITH_REMEDY,
    SWITCHOVER_CAME_BACK,
    SWITCHOVER_DID_NOT_START,
    SWITCHOVER_NO_STANDBY_YET,
    SWITCHOVER_NOT_HEALTHY,
    SWITCHOVER_NOT_LEFT,
)
from farmd.findings.catalogue.usage import BAD_STATE
from farmd.findings.finding import reworded
from farmd.model.rolling import DRAIN_S, START_S
from farmd.operations.module_condition import condition, require_started, start_failure
from farmd.operations.module_roll import restart_in_turn, run_in_turn
from farmd.operations.pairs import primary_of
from farmd.operations.progress import wait_until
from farmd.operations.rolling import RollPace

if TYPE_CHECKING:
    from farmd.client import Client
    from farmd.model.answers import ModuleData

_QUIET_S = 2.0
"""Only after this time does farmctl print what a module waits for: every start waits for something for a moment."""


ModuleArgument = Annotated[str, typer.Argument(metavar="MODULE", help="A module's name")]
WaitOption = Annotated[
    float, typer.Option("--wait", metavar="SECONDS", min=0, help="Wait at most this long; 0: return at once")
]


@verb(any_node=True)
def start(session: Session, module: ModuleArgument, wait: WaitOption = 60) -> None:
    """Start a module on this node, and wait until it is ready.

    Exit 7 if the module still waits for something when the time of --wait is over.
    """
    _command(session, module, "start", "Ready", wait)


@verb(any_node=True)
def stop(
    session: Session,
    module: ModuleArgument,
    wait: WaitOption = 60,
    force: Annotated[
        bool, typer.Option("--force", help="End its scripts and processes at once, as in a crash")
    ] = False,
) -> None:
    """Stop a module on this node. New clients go to the other nodes first. It stays stopped.

    Open connections end: to let them finish, run `farmctl drain` before. On the last node, this stops the service.
    In mode mirror the other node takes it over. To stop it everywhere, stop it on the secondary first.
    """
    before = session.client().module(module).data
    _command(session, module, "forcestop" if force else "stop", "STOP", wait)
    if before["state"] == "PRIM" and (peer := before.get("peer")):
        note(f"farmctl: {module} moves to {peer}, unless it is stopped there or its takeover is manual")


@verb(any_node=True, in_turn=True)
def restart(
    session: Session,
    module: ModuleArgument,
    wait: WaitOption = START_S,
    within: WithinOption = DRAIN_S,
    force: LastNodeOption = False,
    full: Annotated[bool, typer.Option("--full", help="Before the start, wait for all that the module needs")] = False,
) -> None:
    """Stop and start a module's application on this node. In mode farm new clients go to other nodes first.

    With --node all it goes node by node, and stops at the first failure. --wait is then for each node.
    """
    order, pace = "stopstart" if full else "restart", RollPace(wait, within, force)
    if session.node != ALL:
        _command(session, module, order, "Ready", wait)
    elif wait:
        session.follow(restart_in_turn(session, module, pace, order))
    else:
        answer = session.on(None).client().restart_in_turn(module, stopstart=full, force=force, within_seconds=within)
        session.show(answer, answer.data["text"])


@verb(any_node=True, in_turn=True)
def stopstart(
    session: Session,
    module: ModuleArgument,
    wait: WaitOption = START_S,
    within: WithinOption = DRAIN_S,
    force: LastNodeOption = False,
) -> None:
    """Stop a module on this node, wait for all that it needs, and start it again."""
    restart(session, module, wait, within, force, full=True)


@verb()
def roll(
    session: Session,
    module: ModuleArgument,
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="The name of a file in the module's bin")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="[ARGUMENT]...", help="For the script")] = None,
    restarts: Annotated[bool, typer.Option("--restart", help="Restart the module after the script")] = False,
    within: WithinOption = DRAIN_S,
    check_timeout: CheckTimeoutOption = START_S,
    force: LastNodeOption = False,
) -> None:
    """Run one of a module's scripts node by node, as for an update.

    Each node gives its clients to the others first, and gets them back when its checks pass. The first failure stops
    the command. Nothing is undone.
    """
    pace = RollPace(check_timeout, within, force)
    session.follow(run_in_turn(session, module, script, arguments or (), pace, restarts=restarts))


@verb(any_node=True)
def forcestop(session: Session, module: ModuleArgument, wait: WaitOption = 60) -> None:
    """End a module's scripts and processes at once, then stop it."""
    _command(session, module, "forcestop", "STOP", wait)


@verb(any_node=True)
def pause(session: Session, module: ModuleArgument) -> None:
    """Pause a module's checks on this node.

    While you work on the application, a failed check does not restart or stop it. Clients still go only to nodes where
    the application is healthy. If this server fails, another server takes over. Only `farmctl module resume` ends the
    pause.
    """
    _command(session, module, "pause")
    if (data := session.client().module(module).data)["state"] in ("PRIM", "ALONE") and (peer := data.get("peer")):
        note(f"farmctl: unless {module} is stopped on {peer}, it moves there if this server fails, leaves or reboots")
        note(f"farmctl: a restore of its files needs `farmctl --node {peer} module stop {module}` first")


@verb(any_node=True)
def resume(session: Session, module: ModuleArgument) -> None:
    """End the pause of a module's checks on this node.

    farmd again restarts or moves the module when a check fails.
    """
    _command(session, module, "resume")


@verb(any_node=True)
def boot(
    session: Session,
    module: ModuleArgument,
    policy: Annotated[BootPolicy, typer.Argument(help="auto: the module starts if it ran before")],
) -> None:
    """Choose whether a module starts when this node does.

    This choice overrides `boot` in the module's module.toml.
    """
    _command(session, module, f"boot-{policy}")


@verb(any_node=True)
def swap(session: Session, module: ModuleArgument, wait: WaitOption = 120) -> None:
    """Mode mirror: let the module's other node run it.

    Run this command on the primary. farmctl waits until the module is healthy on the other node.

    The swap is refused if farmd finds that the application could not start there, or that a firewall drops its port.
    The swap fails if the application does not start there, or if that node fails meanwhile.
    """
    here = session.client()
    try:
        mine = here.module(module).data
    except NotFound as error:
        if primary := primary_of(session, module):
            raise reworded(error, next_step=f"Run `farmctl --node {primary} switchover {module}`") from None
        raise
    there = _other_node(session, mine) if wait else None
    if there is None:
        _command(session, module, "swap", "SECOND", wait)
        return
    answer = session.patient(PROMOTION_S).client().order_module(module, "swap")
    moved = {name: _arrived(here, there, name, wait) for name in (module, *mine.get("moves_with", ()))}
    where = f"On {session.node}" if session.node else "Here"
    lines = [f"{name} runs on {one['peer']} now. {where} {condition(one)}" for name, one in moved.items()]
    for name in mine.get("single_followers", ()):
        _await_follower(here, there, name, mine["peer"], wait)
        lines.append(f"{name} has followed it")
    session.show(answer, "\n".join(lines))


def _await_follower(here: Client, there: Client, module: str, peer: str, wait_s: float) -> None:
    """Wait until the peer serves a single-instance module. Raises FarmError."""
    if not wait_until(lambda: there.module(module).data["serving"], wait_s):
        raise SWITCHOVER_NOT_HEALTHY.error(
            module=module,
            peer=peer,
            within_s=wait_s,
            on_peer=f"there {condition(there.module(module).data)}",
            here=condition(here.module(module).data),
        )


def _other_node(session: Session, data: ModuleData) -> Client | None:
    """A client for the module's peer. None if the peer cannot be asked, as in a farm without farm-web."""
    if "peer" not in data:
        return None
    there = session.on(data["peer"]).client()
    try:
        there.module(data["name"])
    except FarmError as error:
        note(f"farmctl: {data['peer']} cannot be asked whether {data['name']} starts there: {error.cause}")
        return None
    return there


def _arrived(here: Client, there: Client, module: str, wait_s: float) -> ModuleData:
    """Wait until the peer serves the module and this node is secondary. Returns the module here; raises FarmError."""
    first = here.module(module)
    mine, me, peer = first.data, first.node, first.data["peer"]
    failure = on_peer = ""
    has_left = is_back = runs_there = False

    def is_settled() -> bool:
        nonlocal mine, on_peer, failure, has_left, is_back, runs_there
        try:
            theirs = there.module(module).data
            on_peer = f"there {condition(theirs)}"
        except FarmError as error:
            theirs, on_peer = None, f"{peer} cannot be asked ({error.cause})"
        mine = here.module(module).data
        has_left = has_left or mine["state"] == "SECOND"
        # The module may leave and come back while farmctl waits for the answer of a dead peer.
        is_back = mine["serving"] and (has_left or (theirs is None and mine["state"] == "ALONE"))
        if theirs is None:
            return is_back
        failure, runs_there = start_failure(theirs), theirs["serving"]
        if failure:
            return mine["serving"] or bool(theirs.get("fails") or start_failure(mine))
        return is_back or (theirs["serving"] and (mine["state"], mine["readiness"]) == ("SECOND", "Ready"))

    is_over = wait_until(is_settled, wait_s)
    if failure:
        raise SWITCHOVER_DID_NOT_START.error(
            module=module,
            me=me,
            peer=peer,
            cause=failure,
            is_back=mine["serving"],
            here="" if mine["serving"] else condition(mine),
        )
    if is_back:
        raise SWITCHOVER_CAME_BACK.error(module=module, me=me, peer=peer, on_peer=on_peer)
    if not is_over and mine["state"] in ("PRIM", "ALONE"):
        raise SWITCHOVER_NOT_LEFT.error(module=module, me=me, within_s=wait_s, here=condition(mine))
    if not is_over:
        raise (SWITCHOVER_NO_STANDBY_YET if runs_there else SWITCHOVER_NOT_HEALTHY).error(
            module=module, peer=peer, within_s=wait_s, on_peer=on_peer, here=condition(mine)
        )
    return mine


@verb(any_node=True)
def prim(
    session: Session,
    module: ModuleArgument,
    accept: AcceptOption = "",
    wait: WaitOption = 60,
    yes: YesOption = False,
    force: EmptyOption = False,
) -> None:
    """Mode mirror: run the module on this node now. farmd does that by itself when it is safe.

    For a new module, run it with `--accept first` on the server that has the data. The other server's files are
    replaced.
    """
    ask_before_first(session, accept, f"module {module}", yes=yes)
    _command(session, module, "prim", "Ready", wait, promotion(accept, force=force) if accept else None)


@verb(any_node=True)
def waitstate(
    session: Session,
    module: ModuleArgument,
    wanted: Annotated[str, typer.Argument(metavar="STATE", help="STOP, WAIT, ALONE, UP, PRIM, SECOND or Ready")],
    wait: WaitOption = 300,
) -> None:
    """Wait until a module on this node is in STATE. Exit status 7 if that takes too long."""
    known = ("STOP", "WAIT", "ALONE", "UP", "PRIM", "SECOND", "Ready")
    target = next((one for one in known if one.lower() == wanted.lower()), "")
    if not target:
        raise BAD_STATE.error(text=repr(wanted), known=known)
    data = _wait(session, module, target, wait, ends_early=False)
    session.emit("Module", data, condition(data))


def _wait(session: Session, module: str, target: str, wait_s: float, *, ends_early: bool) -> ModuleData:
    """Wait until the module is in the state `target` or, with `ends_early`, until its start fails. Raises TimedOut."""
    client = session.client()
    data = client.module(module).data
    report_at_s, reported = time.monotonic() + _QUIET_S, ""

    def is_settled() -> bool:
        nonlocal data, reported
        data = client.module(module).data
        is_there = target in (data["readiness"], data["state"])
        if (is_there and (target == "Ready" or data["readiness"] != "Transient")) or (
            ends_early and start_failure(data)
        ):
            return True
        if ends_early and data["waits_for"] not in ("", reported) and time.monotonic() >= report_at_s:
            reported = data["waits_for"]
            note(condition(data))
        return False

    if not wait_until(is_settled, wait_s):
        raise (MODULE_TIMED_OUT_WITH_REMEDY if data.get("way_out") else MODULE_TIMED_OUT).error(
            module=module,
            state=data["state"],
            readiness=data["readiness"],
            within_s=wait_s,
            waits_for=data["waits_for"],
            remedy=data.get("way_out", ""),
        )
    return data


def _command(
    session: Session, module: str, verb_: str, target: str = "", wait_s: float = 0, body: dict[str, Any] | None = None
) -> None:
    patient = session.patient(PROMOTION_S) if verb_ in ("swap", "prim") else session
    answer = patient.client().order_module(module, verb_, body)
    data = _wait(session, module, target, wait_s, ends_early=True) if wait_s else None
    if data is not None and target != "STOP":
        require_started(data)
    session.show(answer, answer.data["text"] if data is None else condition(data))


@verb(any_node=True)
def state(session: Session, module: ModuleArgument) -> None:
    """Print a module's state on this node, such as `UP (Ready)`."""
    answer = session.client().module(module)
    session.show(answer, f"{answer.data['state']} ({answer.data['readiness']})")
