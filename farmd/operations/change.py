# SPDX-License-Identifier: Apache-2.0
"""Changes the cluster's one configuration, and waits until the change is in force."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd.base.errors import AnswerLost, DaemonUnreachable, FarmError, PeerError, TimedOut
from farmd.base.phrases import duration, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.client import Answer, Client
from farmd.compat.sentences import is_confirmation
from farmd.findings.catalogue.operations import (
    RELOAD_NOT_ACCEPTED,
    RELOAD_TIMED_OUT,
    REVISION_LATE,
    REVISION_LATE_BEHIND,
    REVISION_LATE_NO_FARMD,
    REVISION_LATE_NO_QUORUM,
    VOTERS_LATE,
)
from farmd.findings.catalogue.revisions import EDIT_BLOCKS_ROLLBACK, LAST_CHANGE_UNDONE, REVISION_TAKEN_BACK
from farmd.model.answers import ProblemData
from farmd.model.nodes import SILENT
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, answered, slow_call, wait, warnings_of

_CHECK_S = 60.0
"""The timeout for a change. It is long, because the servers check the files before any server takes them."""
_IN_FORCE_S = 60.0
_VOTERS_S = 30.0
_RELOAD_S = 60.0
"""A reload waits this long for the next farmd."""


def apply(cluster: Clients, *, shows_difference: bool = True, **wanted: Any) -> Steps[None]:
    """Make the next revision, wait until it and its voters are in force, and say so.

    `wanted` are the arguments of `Client.change_configuration`.
    """
    answer = yield from commit(cluster, shows_difference=shows_difference, **wanted)
    made, difference = answer.data["revision"], answer.data["difference"]
    if confirm_s := wanted.get("confirm_s"):
        achieved = f"revision {made} is taken back soon unless you run `farmctl cluster confirm`"
        yield from wait_for_voters(cluster, achieved, confirm_s / 4)  # Leave most of the time for the confirmation.
        text = _fate((yield from wait_in_force(cluster, made)), made)
    else:
        yield from wait_for_voters(cluster, f"the nodes use revision {made}")
        text = "in force" if difference else ""
    yield Progress("in-force", text, values={"revision": made}, outcome="done", kind="result", answer=answer.raw)


def commit(cluster: Clients, *, shows_difference: bool = False, **wanted: Any) -> Steps[Answer[dict[str, Any]]]:
    """Make the next revision, and wait until it is in force here. Returns farmd's answer."""
    client = patient_client(cluster)
    answer = yield from slow_call(lambda: _submit(client, wanted), "the nodes to agree")
    made = answer.data["revision"]
    if shows_difference:
        yield from warnings_of("revision", answer.warnings, is_in_answer=True)
        if answer.data["difference"]:
            yield Progress("difference", answer.data["difference"], is_in_answer=True)
        yield Progress("revision", answer.data["text"], values={"revision": made}, kind="result")
    yield from wait_in_force(cluster, made)
    return answer


def before_last_change(cluster: Clients) -> int:
    """Return the revision that undoes a person's last change. A request with that number is safe to repeat."""
    revision = _before_last_change(now := cluster.client().configuration().data)
    if not (now.get("is_reloaded") or now["revision"]["confirm_s"]):
        _refuse_beside_an_edit(cluster.client(), revision)
    _refuse_if_taken_back(revision, cluster.client().revisions().data["revisions"])
    return revision


def preview_rollback(cluster: Clients, target: int, **wanted: Any) -> Steps[None]:
    """Say what a rollback to revision `target` would change. Raises NotFound if there is no such revision."""
    client = patient_client(cluster)
    client.revision(target)
    difference = ""
    with suppress(FarmError):  # A rollback has rules of its own, and says itself if it is refused.
        difference = client.compare_configuration(revision=target, **wanted).data["difference"]
    if difference:
        yield Progress("difference", difference)


def reload(cluster: Clients) -> Steps[None]:
    """Have one node read its files again, and wait for its next farmd if it restarts."""
    client = patient_client(cluster)
    answer = client.reload()
    if not (yield from wait(lambda: _has_reloaded(client), _RELOAD_S)):
        raise RELOAD_TIMED_OUT.error(waited=duration(_RELOAD_S))
    if not answer.data["accepted"]:
        raise RELOAD_NOT_ACCEPTED.error(cause=answer.data["text"])
    yield from answered("reload", answer)


def _has_reloaded(client: Client) -> Steps[bool]:
    """Whether no restart of farmd is left to wait for. The next farmd inherits the socket, unless that has moved."""
    try:
        return client.reloaded().data["accepted"]
    except DaemonUnreachable:
        if client.path.exists():
            raise
        text = f"{client.path} is gone. If you have changed `api_socket`, name the new one with --socket"
        yield Progress("reload", text, kind="remark")
        return True


def patient_client(cluster: Clients) -> Client:
    """A client of farmd that waits long enough for all servers to check the files."""
    return cluster.patient(_CHECK_S * _slack()).client()


def wait_in_force(cluster: Clients, made: int) -> Steps[Mapping[str, Any]]:
    """Wait until revision `made` is in force here; farmd starts again meanwhile. Returns farmd's configuration."""
    now: Mapping[str, Any] = {}

    def is_settled() -> bool:
        nonlocal now
        now = cluster.client().configuration().data
        number = now["revision"]["number"]  # It is lower if only the other servers could write the revision.
        return bool(number > made or (number == made and now["is_in_force"]))

    def why() -> str:
        no_quorum = ": this node has no majority of the voters; `farmctl status` says what to do"
        return no_quorum if _remedy_for_quorum(cluster) else ""

    within_s = _IN_FORCE_S * _slack()
    if not (yield from wait(is_settled, within_s, what=f"revision {made} to come into force", why=why)):
        raise not_in_force(cluster, made, within_s)
    return now


def wait_for_voters(cluster: Clients, achieved: str, most_s: float = math.inf) -> Steps[None]:
    """Wait until the voters of farm.toml are in force, unless most of them are away.

    `achieved` says what has succeeded already; the error for a timeout begins with it.
    """
    waiting: ProblemData | None = None

    def has_ended() -> bool:
        nonlocal waiting
        waiting = cluster.client().status().data.get("voter_change")
        return waiting is None or waiting["severity"] != "error"

    in_time = yield from wait(has_ended, min(_VOTERS_S, most_s), what="the voters of farm.toml to come into force")
    if waiting is not None and not in_time:
        raise VOTERS_LATE.error(achieved=achieved, cause=waiting["text"], remedy=waiting["next_step"])
    if waiting is not None:
        yield Progress("voters", f"{waiting['text']}. {waiting['next_step']}.")


def _refuse_beside_an_edit(client: Client, target: int) -> None:
    """Refuse if this server has an edit that is not in force: the person may mean that edit, and not the revision."""
    difference = ""
    with suppress(FarmError):  # An error in the files must not prevent a rollback.
        difference = client.compare_configuration().data["difference"]
    if difference:
        raise EDIT_BLOCKS_ROLLBACK.error(number=target)


def _refuse_if_taken_back(target: int, revisions: Sequence[Mapping[str, Any]]) -> None:
    """Refuse to return to a change that nobody has confirmed. Two people may both react to its outage."""
    if any(one["number"] == target and one["confirm_s"] for one in revisions):
        raise REVISION_TAKEN_BACK.error(number=target)


def _before_last_change(now: Mapping[str, Any]) -> int:
    """The revision from before the last change that a person made. Refused if farmd has undone that change."""
    newest = now["revision"]
    number = int(newest["number"])
    # After `farmctl node reload` the loaded files differ from the newest revision, so go back to that revision.
    # Do not if it is unconfirmed: going to it would confirm it.
    if now.get("is_reloaded") and not newest["confirm_s"]:
        return number
    if newest["is_undo"]:
        raise LAST_CHANGE_UNDONE.error(cause=newest["why"])
    return max(0, number - (2 if is_confirmation(newest) else 1))


def _slack() -> int:
    """The factor for waits that this server's timing asks for. It comes from the file: farmd may be starting again."""
    from farmd.config.farm import reader

    try:
        return reader.load(DEFAULT_CONFIG).timing.slack
    except FarmError:
        return 1


def _submit(client: Client, wanted: Mapping[str, Any]) -> Answer[dict[str, Any]]:
    """Ask for the change. If a restart of farmd cuts the answer off, ask the new farmd, unless a repeat is unsafe."""
    try:
        return client.change_configuration(**wanted)
    except AnswerLost:
        # Do not repeat a request that removes a server or changes keys. A person may run the command again.
        if wanted.keys() & {"remove", "keys"}:
            raise
    # If farmd took the first request, it would refuse a second one until the first is confirmed.
    files = {key: wanted[key] for key in ("farm_toml", "modules") if key in wanted}
    answer = client.compare_configuration(**files) if wanted.get("confirm_s") or "modules" in files else None
    if answer is None or answer.data["difference"]:
        answer = client.change_configuration(**wanted)
    made = answer.data["revision"]
    if answer.data["difference"] or wanted.get("confirm"):
        return answer
    changes = ""
    with suppress(FarmError):  # Probably the first request made that revision, and the lost answer had its warnings.
        changes = client.revision(made).data.get("with_warnings", "")
    text = f"your configuration is stored as revision {made}{'; it made the changes above' if changes else ''}"
    return replace(answer, data=answer.data | {"text": text, "difference": changes})


def _fate(now: Mapping[str, Any], made: int) -> str:
    """Say what has become of revision `made`, and how much time is left to confirm it. `now` is farmd's answer."""
    if (newest := now["revision"])["number"] > made:
        return f"revision {newest['number']} has followed it already: {newest['why']}"
    if not newest["confirm_s"]:
        return "nothing that the nodes share has changed, so there is nothing to confirm"
    left_s = now["confirm_left_s"]
    return f"in force; {_undoing(now['kept_by_undo'], max(0, math.floor(left_s or 0)))}"


def _undoing(kept: Sequence[str], left_s: int) -> str:
    """Say what farmd undoes if nobody confirms. `kept`: the files that it does not restore in full."""
    from farmd.revisions.files import FARM_TOML, KEYS

    stay = [name for name in KEYS if name in kept]
    stay += ["node addresses", "node names"] * (FARM_TOML in kept)
    what = f"the new {listed(stay)} will stay in any case; any other change" if stay else "it"
    return f"{what} is taken back in {left_s} s unless you run `farmctl cluster confirm`"


def _remedy_for_quorum(cluster: Clients) -> str:
    """What `farmctl status` advises if this server lacks a majority; otherwise ""."""
    with suppress(FarmError):
        problems = cluster.client().status().data["problems"]
        return next((one["next_step"] for one in problems if one.get("order") == "alone"), "")
    return ""


def not_in_force(cluster: Clients, number: int, within_s: float, node: str = "") -> FarmError:
    """The error for a revision that is late here, or on `node`. It names the servers that cannot take it, and why."""
    subject = f"node {node}" if node else "the configuration"
    late = {"subject": subject, "number": number, "within_s": within_s, "node": node}
    reasons, mute = [], []
    with suppress(FarmError):
        for member in cluster.client().status().data["members"]:
            if member["state"] not in SILENT:
                there = cluster if member["self"] else cluster.on(member["name"])
                try:
                    if why := there.client().configuration().data.get("why_behind"):
                        reasons.append(f"on {member['name']} {why}")
                except (DaemonUnreachable, PeerError, TimedOut):
                    # That server's engine still sends heartbeats, so the farm waits for its farmd.
                    mute.append(member["name"])
    if reasons:
        return REVISION_LATE_BEHIND.error(**late, cause="; ".join(reasons))
    if mute:
        return REVISION_LATE_NO_FARMD.error(**late, silent=mute)
    if remedy := _remedy_for_quorum(cluster):
        return REVISION_LATE_NO_QUORUM.error(**late, remedy=remedy)
    return REVISION_LATE.error(**late)
