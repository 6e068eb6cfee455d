# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply`, `diff`, `history`, `rollback` and `confirm`: the cluster's one configuration."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from farmd.base.errors import AnswerLost, DaemonUnreachable, FarmError, PeerError, Refused, TimedOut
from farmd.base.phrases import listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.cli.output import note, say, say_json, table, warn
from farmd.cli.session import Session, verb
from farmd.model.answers import ProblemData
from farmd.model.nodes import SILENT
from farmd.operations.progress import wait_until

if TYPE_CHECKING:
    from farmd.client import Answer, Client

_CHECK_S = 60.0
"""The timeout for a change. It is long, because the servers check the files before any server takes them."""
_IN_FORCE_S = 60.0
_VOTERS_S = 30.0
_PROGRESS_S = 10.0
_NO_MAJORITY = "this server has no majority of the voters"

FileArgument = Annotated[
    Path | None, typer.Argument(metavar="FILE", readable=False, help="A farm.toml  [default: this node's own]")
]
AloneOption = Annotated[
    bool,
    typer.Option(
        "--alone",
        help="Change it even if most nodes cannot be reached. If they get another change, the later change wins",
    ),
]


@verb(any_node=True)
def apply(
    session: Session,
    file: FileArgument = None,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SECONDS",
            min=0,
            help="Undo the change after this time, unless you run `farmctl confirm`. "
            "New keys stay, and so do the servers' new names and addresses",
        ),
    ] = 0,
    alone: AloneOption = False,
) -> None:
    """Bring this node's farm.toml and modules to all nodes.

    First every node that can be reached checks the files. If the files have a mistake, nothing changes. No connection
    is reset, unless `farmctl diff` says so. A node that is off gets the files before it serves again.
    """
    change(session, farm_toml=_text(file), confirm_s=confirm, alone=alone)


@verb(any_node=True)
def diff(session: Session, file: FileArgument = None) -> None:
    """Show what `farmctl apply` would change, and all mistakes."""
    answer = patient_client(session).compare_configuration(farm_toml=_text(file))
    others = [
        f"{name} has loaded other files, which `farmctl apply` here replaces. See `farmctl --node {name} diff`"
        for name in answer.data.get("differing", ())
    ]
    parts = [answer.data["difference"], answer.data.get("node_edit"), *others]
    session.show(answer, "\n\n".join(filter(None, parts)) or "nothing would change")


@verb(any_node=True)
def history(
    session: Session,
    revision: Annotated[int | None, typer.Argument(metavar="REVISION", help="Show what this revision changed")] = None,
) -> None:
    """Show who changed the configuration, when and what."""
    if revision is not None:
        answer = session.client().revision(revision)
        session.show(answer, answer.data["difference"] or f"revision {revision} changed no file")
        return
    answer = session.client().revisions()
    rows = [(str(one["number"]), one["made_at"], one["made_by"], one["why"]) for one in answer.data["revisions"]]
    shown = table(("REVISION", "AT", "BY", "WHAT"), rows, right=("REVISION",))
    session.show(answer, shown if rows else "nobody has applied a change yet")


@verb(any_node=True)
def rollback(
    session: Session,
    revision: Annotated[int | None, typer.Argument(metavar="REVISION", help="[default: the one before]")] = None,
    alone: AloneOption = False,
) -> None:
    """Undo the last change of the configuration.

    If you made the change with `farmctl apply`, a second rollback undoes the first one. To go further back, name a
    REVISION that `farmctl history` shows. The keys, the nodes and their addresses stay as they are now.

    To take a module of mode mirror away, use `farmctl module remove`. To bring it back, use `farmctl module add`.
    """
    if revision is None:  # An order with a number is safe to repeat if its answer gets lost.
        revision = _before_last_change(now := session.client().configuration().data)
        if not (now.get("is_reloaded") or now["revision"]["confirm_s"]):
            _refuse_beside_an_edit(session.client(), revision)
        _refuse_if_taken_back(revision, session.client().revisions().data["revisions"])
    change(session, revision=revision, alone=alone)


def _refuse_beside_an_edit(client: Client, target: int) -> None:
    """Refuse if this server has an edit that is not in force: the person may mean that edit, and not the revision."""
    difference = ""
    with suppress(FarmError):  # A mistake in the files must not prevent a rollback.
        difference = client.compare_configuration().data["difference"]
    if difference:
        step = (
            "To drop it, take back what `farmctl diff` shows, and run `farmctl reload`. "
            f"To undo the last change on all servers instead, run `farmctl rollback {target}`"
        )
        raise Refused("rollback", "this server has an edit that is not in force", step)


def _refuse_if_taken_back(target: int, revisions: Sequence[Mapping[str, Any]]) -> None:
    """Refuse to return to a change that nobody has confirmed. Two people may both react to its outage."""
    if any(one["number"] == target and one["confirm_s"] for one in revisions):
        cause = f"revision {target} was never confirmed, and somebody has taken it back already"
        raise Refused("rollback", cause, f"See `farmctl history`. To have it again, run `farmctl rollback {target}`")


def _before_last_change(now: Mapping[str, Any]) -> int:
    """The revision from before the last change that a person made. Refused if farmd has undone that change."""
    from farmd.revisions.revision import confirmation_of

    newest = now["revision"]
    number = int(newest["number"])
    # After `farmctl reload` the loaded files differ from the newest revision, so go back to that revision.
    # Do not if it is unconfirmed: going to it would confirm it.
    if now.get("is_reloaded") and not newest["confirm_s"]:
        return number
    if newest["is_undo"]:
        step = "To go to another revision, name one that `farmctl history` shows"
        raise Refused("rollback", f"{newest['why']}, so farmd has undone it already", step)
    return max(0, number - (2 if newest["why"] == confirmation_of(number - 1) else 1))


@verb(any_node=True)
def confirm(session: Session, alone: AloneOption = False) -> None:
    """Keep what `farmctl apply --confirm` has changed.

    Fails if the time is over, and farmd has taken the change back.
    """
    change(session, confirm=True, alone=alone)


def _text(file: Path | None) -> str | None:
    """The text of `file`. farmctl checks it before farmd does, so that an error names `file`."""
    if file is None:
        return None
    from farmd.config.farm import reader
    from farmd.config.toml_text import read_text

    text = read_text(file, "Name another one.")
    reader.parse(text, file)
    return text


def _slack() -> int:
    """The factor for waits that this server's timing asks for. It comes from the file: farmd may be starting again."""
    from farmd.config.farm import reader

    try:
        return reader.load(DEFAULT_CONFIG).timing.slack
    except FarmError:
        return 1


def patient_client(session: Session) -> Client:
    """A client of farmd that waits long enough for all servers to check the files."""
    return replace(session, timeout_s=max(session.timeout_s, _CHECK_S * _slack())).client()


@contextmanager
def _progress(what: str, why: Callable[[], str] = lambda: "") -> Iterator[None]:
    """While the body runs, say now and then what it waits for. The line ends with what `why` returns."""
    ended, began_s = threading.Event(), time.monotonic()

    def tell() -> None:
        while not ended.wait(_PROGRESS_S):
            note(f"waiting for {what} ({time.monotonic() - began_s:.0f} s){why()}")

    threading.Thread(target=tell, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def change(session: Session, *, is_quiet: bool = False, shows_difference: bool = False, **wanted: Any) -> int:
    """Make the next revision, wait until it is in force here, and say so. Returns the revision's number.

    `is_quiet`: print nothing; with `shows_difference`, only what has changed.
    """
    with _progress("the servers to agree"):
        answer = _order(patient_client(session), wanted)
    if not session.json and (shows_difference or not is_quiet):
        warn(answer.warnings)
        if answer.data["difference"]:
            note(answer.data["difference"])
        say(answer.data["text"])
    made = int(answer.data["revision"])
    wait_in_force(session, made)
    if is_quiet:
        return made
    if confirm_s := wanted.get("confirm_s"):
        done = f"revision {made} is taken back soon unless you run `farmctl confirm`"
        wait_for_voters(session, done, confirm_s / 4)  # Leave most of the time for `farmctl confirm`.
    else:
        wait_for_voters(session, f"the servers use revision {made}")
    if session.json:
        say_json(answer.raw)
    elif confirm_s:
        say(_fate(wait_in_force(session, made), made, answer.data["difference"]))
    elif answer.data["difference"]:
        say("in force")
    return made


def _order(client: Client, wanted: Mapping[str, Any]) -> Answer[dict[str, Any]]:
    """Order the change. If a restart of farmd cuts the answer off, ask the new farmd, unless a repeat is unsafe."""
    try:
        return client.change_configuration(**wanted)
    except AnswerLost:
        # Do not repeat an order that removes a server or changes keys. A person may run the command again.
        if wanted.keys() & {"remove", "keys"}:
            raise
    # If farmd took the first order, it would refuse a second order until the first is confirmed.
    answer = client.compare_configuration(farm_toml=wanted["farm_toml"]) if wanted.get("confirm_s") else None
    if answer is None or answer.data["difference"]:
        answer = client.change_configuration(**wanted)
    made = answer.data["revision"]
    if answer.data["difference"] or wanted.get("confirm"):
        return answer
    changes = ""
    with suppress(FarmError):  # Probably the first order made that revision, and the lost answer had its warnings.
        changes = client.revision(made).data.get("with_warnings", "")
    text = f"your configuration is stored as revision {made}{'; it made the changes above' if changes else ''}"
    return replace(answer, data=answer.data | {"text": text, "difference": changes})


def _fate(now: Mapping[str, Any], made: int, difference: str) -> str:
    """Say what has become of revision `made`, and how much time is left to confirm it. `now` is farmd's answer."""
    if (newest := now["revision"])["number"] > made:
        return f"revision {newest['number']} has followed it already: {newest['why']}"
    if not newest["confirm_s"]:
        return "nothing that the servers share has changed, so there is nothing to confirm"
    left_s = now.get("confirm_left_s", newest["confirm_s"])  # An older farmd does not send this key.
    return f"in force; {_undoing(difference, max(0, math.floor(left_s or 0)))}"


def _undoing(difference: str, left_s: int) -> str:
    """The sentence that says what farmd undoes if nobody confirms the change."""
    from farmd.revisions.files import KEYS, MEMBERS_STAY

    lines = difference.splitlines()
    stay = [name for name in KEYS if f"{name}: changed" in lines]
    stay += ["server addresses", "server names"] * (MEMBERS_STAY in lines)
    what = f"the new {listed(stay)} will stay in any case; any other change" if stay else "it"
    return f"{what} is taken back in {left_s} s unless you run `farmctl confirm`"


def wait_in_force(session: Session, made: int) -> Mapping[str, Any]:
    """Wait until revision `made` is in force here; farmd starts again meanwhile. Returns farmd's configuration."""
    now: Mapping[str, Any] = {}

    def is_settled() -> bool:
        nonlocal now
        now = session.client().configuration().data
        number = now["revision"]["number"]  # It is lower if only the other servers could write the revision.
        return bool(number > made or (number == made and now["is_in_force"]))

    def why() -> str:
        return f": {_NO_MAJORITY}; `farmctl status` says what to do" if _way_to_majority(session) else ""

    within_s = _IN_FORCE_S * _slack()
    with _progress(f"revision {made} to come into force", why):
        is_late = not wait_until(is_settled, within_s)
    if is_late:
        raise not_in_force(session, "the configuration", f"revision {made} is not in force after {within_s:.0f} s")
    return now


def _way_to_majority(session: Session) -> str:
    """What `farmctl status` advises if this server lacks a majority; otherwise ""."""
    with suppress(FarmError):
        problems = session.client().status().data["problems"]
        return next((one["next_step"] for one in problems if one.get("order") == "alone"), "")
    return ""


def not_in_force(session: Session, subject: str, cause: str) -> TimedOut:
    """The error for a revision that is late. It names the servers that cannot take the revision, and why."""
    reasons, mute = [], []
    with suppress(FarmError):
        for member in session.client().status().data["members"]:
            if member["state"] not in SILENT:
                there = session if member["self"] else replace(session, node=member["name"])
                try:
                    if why := there.client().configuration().data.get("why_behind"):
                        reasons.append(f"on {member['name']} {why}")
                except (DaemonUnreachable, PeerError, TimedOut):
                    # That server's engine still sends heartbeats, so the farm waits for its farmd.
                    mute.append(member["name"])
    if reasons:
        return TimedOut(
            subject, f"{cause}: {'; '.join(reasons)}", "Fix that: the node then takes the revision by itself"
        )
    if mute:
        step = f"Run `systemctl start farmd` on {listed(mute)}: it then takes the revision by itself"
        return TimedOut(subject, f"{cause}: farmd does not answer on {listed(mute)}", step)
    if step := _way_to_majority(session):
        return TimedOut(subject, f"{cause}: {_NO_MAJORITY}", step)
    return TimedOut(subject, cause, "See in `farmctl status` which nodes it waits for")


def wait_for_voters(session: Session, done: str, most_s: float = math.inf) -> None:
    """Wait until the voters of farm.toml are in force, unless most of them are away.

    `done` says what has succeeded already; the error for a timeout begins with it.
    """
    waiting: ProblemData | None = None

    def has_ended() -> bool:
        nonlocal waiting
        waiting = session.client().status().data.get("voter_change")
        return waiting is None or waiting["severity"] != "error"

    with _progress("the voters of farm.toml to come into force"):
        is_late = not wait_until(has_ended, min(_VOTERS_S, most_s))
    if waiting is not None and is_late:
        raise TimedOut("the cluster", f"{done}, but {waiting['text']}", waiting["next_step"])
    if waiting is not None:
        note(f"{waiting['text']}. {waiting['next_step']}.")
