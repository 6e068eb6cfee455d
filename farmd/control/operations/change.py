# SPDX-License-Identifier: Apache-2.0
"""Changes the cluster's one configuration, and waits until the change is in force."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from farmd.base.errors import AnswerLost, DaemonUnreachable, FarmError
from farmd.base.findings.catalogue.consent import PLAN_STALE
from farmd.base.findings.catalogue.operations import (
    RELOAD_NOT_ACCEPTED,
    RELOAD_TIMED_OUT,
    REVISION_LATE,
    REVISION_LATE_BEHIND,
    REVISION_LATE_NO_FARMD,
    REVISION_LATE_NO_QUORUM,
    VOTERS_LATE,
)
from farmd.base.findings.catalogue.revisions import EDIT_BLOCKS_ROLLBACK, LAST_CHANGE_UNDONE, REVISION_TAKEN_BACK
from farmd.base.findings.consent import unanswered_plan
from farmd.base.phrases import duration, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.client import Answer, Client
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import (
    UNREACHED,
    Polls,
    Progress,
    Steps,
    answered,
    ignoring_errors,
    slow_call,
    warnings_of,
)
from farmd.model.answers import ProblemData
from farmd.model.cluster.nodes import SILENT

_CHECK_S = 60.0
"""The timeout for a change. It is long, because the servers check the files before any server takes them."""
_IN_FORCE_S = 60.0
_VOTERS_S = 30.0
_RELOAD_S = 60.0
"""A reload waits this long for the next farmd."""


def apply(cluster: Clients, *, shows_difference: bool = True, **wanted: Any) -> Steps[None]:
    """Commit the next configuration revision, wait until it and its voters are in force, and yield the progress.

    `wanted` are the arguments of `Client.change_configuration`. With `shows_difference`, the steps include the
    difference, the warnings and the revision's number.
    """
    answer = yield from commit(cluster, shows_difference=shows_difference, **wanted)
    revision, difference = answer.data["revision"], answer.data["difference"]
    if confirm_s := wanted.get("confirm_s"):
        achieved = f"revision {revision} is taken back soon unless you run `farmctl cluster confirm`"
        yield from wait_for_voters(cluster, achieved, confirm_s / 4)  # Leave most of the time for the confirmation.
        text = _describe_outcome((yield from wait_in_force(cluster, revision)), revision)
    else:
        yield from wait_for_voters(cluster, f"the nodes use revision {revision}")
        text = "in force" if difference else ""
    yield Progress("in-force", text, values={"revision": revision}, outcome="done", kind="result", answer=answer.raw)


def commit(cluster: Clients, *, shows_difference: bool = False, **wanted: Any) -> Steps[Answer[dict[str, Any]]]:
    """Commit the next configuration revision, wait until it is in force on this node, and return farmd's answer.

    `wanted` are the arguments of `Client.change_configuration`. With `shows_difference`, also yield the difference, the
    warnings and the revision's number.
    """
    answer = yield from _submit_with_consent(cluster, wanted)
    revision = answer.data["revision"]
    if shows_difference:
        yield from warnings_of("revision", answer.warnings, is_in_answer=True)
        if answer.data["difference"]:
            yield Progress("difference", answer.data["difference"], is_in_answer=True)
        yield Progress("revision", answer.data["text"], values={"revision": revision}, kind="result")
    yield from wait_in_force(cluster, revision)
    return answer


def before_last_change(cluster: Clients) -> int:
    """Return the number of the revision to which a rollback must go to undo an operator's last change.

    A rollback request with that number is safe to retry. Raises Refused if that change is undone already, that revision
    was never confirmed, or this node's files have an unapplied edit.
    """
    revision = _before_last_change(configuration := cluster.client().configuration().data)
    if not (configuration.get("is_reloaded") or configuration["revision"]["confirm_s"]):
        _refuse_beside_an_edit(cluster.client(), revision)
    _refuse_if_taken_back(revision, cluster.client().revisions().data["revisions"])
    return revision


def reload(cluster: Clients) -> Steps[None]:
    """Have the node of `cluster` read its configuration files again, and wait for its next farmd if it restarts.

    Raises FarmError if the reload is not accepted, or takes over a minute.
    """
    client = patient_client(cluster)
    answer = client.reload()
    yield from _await_reload(client)
    if not answer.data["accepted"]:
        raise RELOAD_NOT_ACCEPTED.error(cause=answer.data["text"])
    yield from answered("reload", answer)


def _await_reload(client: Client) -> Steps[None]:
    """Wait until farmd has finished reloading, so that no restart is left to wait for. Raises TimedOut.

    The next farmd inherits the socket. If the socket has moved, this yields a remark and returns.
    """
    for _ in Polls(_RELOAD_S):
        with ignoring_errors():
            try:
                if client.reloaded().data["accepted"]:
                    return
            except DaemonUnreachable:
                if not client.path.exists():
                    text = f"{client.path} is gone. If you have changed `api_socket`, name the new one with --socket"
                    yield Progress("reload", text, kind="remark")
                    return
    raise RELOAD_TIMED_OUT.error(waited=duration(_RELOAD_S))


def patient_client(cluster: Clients) -> Client:
    """Return a client of farmd whose timeout is long enough for all nodes to check a configuration."""
    return cluster.patient(_CHECK_S * _timing_slack()).client()


def wait_in_force(cluster: Clients, made: int) -> Steps[Mapping[str, Any]]:
    """Wait until revision `made` is in force on this node or superseded, and return farmd's configuration.

    farmd may restart meanwhile. Raises FarmError after about a minute.
    """

    def why() -> str:
        no_quorum = ": this node has no majority of the voters; `farmctl status` says what to do"
        return no_quorum if _remedy_for_quorum(cluster) else ""

    within_s = _IN_FORCE_S * _timing_slack()
    for poll in Polls(within_s):
        with ignoring_errors():
            now = cluster.client().configuration().data
            number = now["revision"]["number"]  # It is lower if only the other servers could write the revision.
            if number > made or (number == made and now["is_in_force"]):
                return now
        yield from poll.remind(f"revision {made} to come into force", why)
    raise not_in_force(cluster, made, within_s)


def wait_for_voters(cluster: Clients, achieved: str, most_s: float = math.inf) -> Steps[None]:
    """Wait until the voters of farm.toml are in force, for 30 s or `most_s`, whichever is shorter.

    If the change only waits for something that is no error, as when most voters are away, yield a note instead. A
    timeout raises VOTERS_LATE, whose text begins with `achieved`: what has succeeded already.
    """
    waiting: ProblemData | None = None
    for poll in Polls(min(_VOTERS_S, most_s)):
        with ignoring_errors():
            waiting = cluster.client().status().data.get("voter_change")
            if waiting is None or waiting["severity"] != "error":
                break
        yield from poll.remind("the voters of farm.toml to come into force")
    if waiting is not None and waiting["severity"] == "error":
        raise VOTERS_LATE.error(achieved=achieved, cause=waiting["text"], remedy=waiting["next_step"])
    if waiting is not None:
        yield Progress("voters", f"{waiting['text']}. {waiting['next_step']}.")


def _refuse_beside_an_edit(client: Client, target: int) -> None:
    """Raise Refused if this node's files have an unapplied edit, which a rollback may be meant to undo instead.

    `target` is the revision of the rollback, for the error's text.
    """
    difference = ""
    with suppress(FarmError):  # An error in the files must not prevent a rollback.
        difference = client.compare_configuration().data["difference"]
    if difference:
        raise EDIT_BLOCKS_ROLLBACK.error(number=target)


def _refuse_if_taken_back(target: int, revisions: Sequence[Mapping[str, Any]]) -> None:
    """Raise Refused if revision `target` was never confirmed. Two people may both react to the outage it caused."""
    if any(revision["number"] == target and revision["confirm_s"] for revision in revisions):
        raise REVISION_TAKEN_BACK.error(number=target)


def _before_last_change(now: Mapping[str, Any]) -> int:
    """Return the number of the revision before an operator's last change, given farmd's configuration `now`.

    Raises Refused if farmd has undone that change already.
    """
    newest = now["revision"]
    number = int(newest["number"])
    # After `farmctl node reload` the loaded files differ from the newest revision, so go back to that revision.
    # Do not if it is unconfirmed: going to it would confirm it.
    if now.get("is_reloaded") and not newest["confirm_s"]:
        return number
    if newest["is_undo"]:
        raise LAST_CHANGE_UNDONE.error(cause=newest["why"])
    return max(0, number - (2 if _is_confirmation(newest) else 1))


def _timing_slack() -> int:
    """Return the factor by which this node's timing stretches waits; 1 if farm.toml cannot be read.

    The factor comes from the file, because farmd may be restarting.
    """
    from farmd.config.farm import reader

    try:
        return reader.load(DEFAULT_CONFIG).timing.slack
    except FarmError:
        return 1


def _submit_with_consent(cluster: Clients, wanted: Mapping[str, Any]) -> Steps[Answer[dict[str, Any]]]:
    """Send the change `wanted` to farmd, and return its answer. Yields reminders, but none while a person is asked."""
    if (consenter := cluster.consenter) is not None and consenter.is_dry_run:
        return patient_client(cluster).change_configuration(**wanted)
    client = patient_client(cluster if consenter is None else replace(cluster, consenter=None))
    try:
        return (yield from slow_call(partial(_submit, client, wanted, {}), "the nodes to agree"))
    except FarmError as error:
        if consenter is None or (plan := unanswered_plan(error)) is None:
            raise
    consent = asdict(consenter.consent_to(plan))
    return (yield from slow_call(partial(_submit, client, wanted, consent), "the nodes to agree"))


def _submit(client: Client, wanted: Mapping[str, Any], consent: Mapping[str, Any]) -> Answer[dict[str, Any]]:
    """Send the configuration change `wanted` to farmd with the fields of `consent`, and return its answer.

    If a restart of farmd cuts the answer off, the request is sent to the new farmd, unless a retry is unsafe.
    """
    try:
        return client.change_configuration(**wanted, **consent)
    except AnswerLost:
        # Do not repeat a request that removes a server or changes keys. A person may run the command again.
        if wanted.keys() & {"remove", "keys"}:
            raise
    # If farmd took the first request, it would refuse a second one until the first is confirmed.
    files = {key: wanted[key] for key in ("farm_toml", "modules") if key in wanted}
    answer = client.compare_configuration(**files) if wanted.get("confirm_s") or "modules" in files else None
    if answer is None or answer.data["difference"]:
        try:
            answer = client.change_configuration(**wanted, **consent)
        except FarmError as error:
            if not PLAN_STALE.matches(error):
                raise
            answer = client.change_configuration(**wanted)  # If farmd took the first request, no risk is left.
    revision = answer.data["revision"]
    if answer.data["difference"] or wanted.get("confirm"):
        return answer
    changes = ""
    with suppress(FarmError):  # Probably the first request made that revision, and the lost answer had its warnings.
        changes = client.revision(revision).data.get("with_warnings", "")
    text = f"your configuration is stored as revision {revision}{'; it made the changes above' if changes else ''}"
    return replace(answer, data=answer.data | {"text": text, "difference": changes})


def _describe_outcome(now: Mapping[str, Any], made: int) -> str:
    """Return a text on the outcome of revision `made`, with the time left to confirm it. `now` is farmd's answer."""
    if (newest := now["revision"])["number"] > made:
        return f"revision {newest['number']} has followed it already: {newest['why']}"
    if not newest["confirm_s"]:
        return "nothing that the nodes share has changed, so there is nothing to confirm"
    left_s = now["confirm_left_s"]
    return f"in force; {_describe_pending_undo(now['kept_by_undo'], max(0, math.floor(left_s or 0)))}"


def _describe_pending_undo(kept: Sequence[str], left_s: int) -> str:
    """Return a text on what farmd undoes in `left_s` unless confirmed. `kept` are files not restored in full."""
    from farmd.control.revisions.files import FARM_TOML, KEYS

    stay = [name for name in KEYS if name in kept]
    stay += ["node addresses", "node names"] * (FARM_TOML in kept)
    subject = f"the new {listed(stay)} will stay in any case; any other change" if stay else "it"
    return f"{subject} is taken back in {left_s} s unless you run `farmctl cluster confirm`"


def _remedy_for_quorum(cluster: Clients) -> str:
    """Return the next step that `farmctl status` advises if this node lacks a quorum; otherwise ""."""
    with suppress(FarmError):
        problems = cluster.client().status().data["problems"]
        return next((problem["next_step"] for problem in problems if problem.get("order") == "alone"), "")
    return ""


def not_in_force(cluster: Clients, number: int, within_s: float, node: str = "") -> FarmError:
    """Return the error for revision `number` not being in force in time, on this node or on `node`.

    The error names the nodes that cannot take the revision, and why.
    """
    subject = f"node {node}" if node else "the configuration"
    late = {"subject": subject, "number": number, "within_s": within_s, "node": node}
    reasons, mute = [], []
    with suppress(FarmError):
        for member in cluster.client().status().data["members"]:
            if member["state"] not in SILENT:
                member_clients = cluster if member["self"] else cluster.on(member["name"])
                try:
                    if why := member_clients.client().configuration().data.get("why_behind"):
                        reasons.append(f"on {member['name']} {why}")
                except UNREACHED:
                    # That server's engine still sends heartbeats, so the farm waits for its farmd.
                    mute.append(member["name"])
    if reasons:
        return REVISION_LATE_BEHIND.error(**late, cause="; ".join(reasons))
    if mute:
        return REVISION_LATE_NO_FARMD.error(**late, silent=mute)
    if remedy := _remedy_for_quorum(cluster):
        return REVISION_LATE_NO_QUORUM.error(**late, remedy=remedy)
    return REVISION_LATE.error(**late)


def _is_confirmation(revision: Mapping[str, Any]) -> bool:
    """Return whether the configuration `revision` only confirms the revision before it.

    A stored revision has no field for that, and can gain none: each release must compute the same digest for it.
    """
    return bool(revision["why"] == f"revision {revision['number'] - 1} is confirmed")
