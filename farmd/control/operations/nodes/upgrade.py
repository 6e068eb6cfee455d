# SPDX-License-Identifier: Apache-2.0
"""Installs another version of farmd on all servers, one after the other, under traffic."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base.errors import (
    KernelError,
    reason,
)
from farmd.base.files.user_tree import open_file
from farmd.base.findings.catalogue.operations import (
    NODE_UPGRADE_FAILED,
    NODE_WITHOUT_PACKAGE,
    PACKAGE_MISSING,
    UPGRADE_TIMED_OUT,
    UPGRADE_UNHEALTHY,
)
from farmd.base.findings.catalogue.updates import MIRROR_OUTDATED
from farmd.base.findings.catalogue.usage import PACKAGE_UNREADABLE, SEVERAL_PACKAGES
from farmd.base.phrases import listed
from farmd.client import Client
from farmd.control.install import package
from farmd.control.install.layout import Kind
from farmd.control.operations.clients import Clients
from farmd.control.operations.planning import away_risks, is_busy, member_status
from farmd.control.operations.progress import UNREACHED, Polls, Progress, Steps, done, ignoring_errors, retry, wait
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.cluster.nodes import SILENT
from farmd.model.operations import UpgradeOrder
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.status.diagnosis import diagnose
from farmd.status.diagnosis.sparing import why_needed

_PIECE = 512 << 10
_STEP_S = 600.0
"""For each step of a server's upgrade. A slow server may take longer for all of them."""
_POLL_S = 0.5
_START_S = 60.0
_ANSWER_S = 30.0
_RENEWAL_S = 300.0
_AWAY = (KernelError, *UNREACHED)
_DONE, _FAILURES = "done", ("went back", "failed")
"""The codes with which `farmd/control/install/scripts/upgrade-server` ends. Its state is `CODE` or `CODE: reason`."""


@dataclass(slots=True)
class UpgradeState:
    """How far an upgrade is. The nodes know their own versions, so one flag is enough."""

    has_changed_a_node: bool = False


def upgrade_all(run: Run[UpgradeOrder, UpgradeState]) -> Steps[None]:
    """Upgrade the nodes one at a time, each with the order's package that fits it, unless it has that version.

    With the order's `force` it ignores `_why_unfit`, and skips the nodes that are away. The local node comes last. The
    first failure raises FarmError.
    """
    cluster, offered = run.cluster, _read_packages([Path(file) for file in run.order.files])

    if run.record.cut_offs:  # This node may have just booted.
        yield from wait(lambda: not _why_unfit(cluster), _RENEWAL_S, what="a healthy cluster", every_s=_POLL_S)
    _refuse_if_unfit(cluster, run.order)
    members = sorted(run.members().values(), key=lambda member: member["self"])  # This server is the last one.
    away = [member["name"] for member in members if member["state"] in SILENT]
    clients = {
        member["name"]: cluster.on(None if member["self"] else member["name"]).patient(_ANSWER_S).client()
        for member in members
        if member["name"] not in away
    }
    # Before any server is changed.
    fitting = {name: _fitting_package(offered, name, _state_of(client)) for name, client in clients.items()}
    for name in away:
        yield Progress("away", f"{name} is away and keeps its version: run this again when it is back", name)
    for number, (name, client) in enumerate(clients.items()):
        run.state.has_changed_a_node |= number > 0
        run.save()
        yield from _upgrade_node(client, name, fitting[name], offered[fitting[name]])
    if not away:
        yield from _renew_mirrors(clients)
    yield done(f"all nodes {f'but {listed(away)} ' if away else ''}run the new version")


def check_packages(cluster: Clients, files: Sequence[Path]) -> None:
    """Make the first step's checks of the package `files`, for a dry run. farmd's sandbox may hide them from a plan."""
    offered = _read_packages(files)
    for member in member_status(cluster)["members"]:
        if member["state"] not in SILENT:
            _fitting_package(offered, member["name"], _state_of(cluster.on(member["name"]).client()))


def _plan(cluster: Clients, order: UpgradeOrder) -> ChangePlan:
    status = member_status(cluster)
    if not is_busy(status):
        _refuse_if_unfit(cluster, order)
    nodes = sorted(member["name"] for member in status["members"])
    steps = [PlanStep("check", "Check that there is a package for each node")]
    for node in nodes:
        steps.append(PlanStep("install", f"{node} installs it, and goes back if it has a new problem", node))
    risks = list(away_risks(status, nodes, "A node that is away keeps its version"))
    if mirrors := sorted(status.get("pairs", ())):
        steps.append(PlanStep("switchover", f"farmd switches {listed(mirrors)} over, to renew the mirror"))
        risks.append(Risk("connections-cut", f"The switchover ends connections to {listed(mirrors)}", Needs.NOTHING))
    if order.force:
        risks.append(Risk("forced", "farmd does not check whether the cluster is healthy", Needs.NOTHING))
    return ChangePlan("Upgrade farmd on one node after the other", tuple(steps), tuple(risks))


KIND = OperationKind(UpgradeOrder, UpgradeState, upgrade_all, what=lambda _: "upgrade", command="upgrade", plan=_plan)


def _refuse_if_unfit(cluster: Clients, order: UpgradeOrder) -> None:
    if not order.force and (cause := _why_unfit(cluster)):
        raise UPGRADE_UNHEALTHY.error(cause=cause)


def _why_unfit(cluster: Clients) -> str:
    """Return why the cluster is not healthy if a node is away or could not be spared; otherwise "".

    An upgrade takes no node out, so a healthy cluster of one node is fit.
    """
    status = cluster.client().status().data
    others = cluster.client().other_statuses(status)
    if (health := diagnose(status, others)).is_settled:
        return ""
    for member in status["members"]:
        if member["state"] in SILENT or why_needed(status, others, member["name"], goes_down=False):
            return health.text
    return ""


def _renew_mirrors(clients: Mapping[str, Client]) -> Steps[None]:
    """Wait while farmd replaces the mirrors' processes, and warn of those that still run the old version.

    See `farmd.daemon.planned_work.renewal`.
    """
    statuses: dict[str, Mapping[str, Any]] = {}
    what = "the mirrors to run the new version"
    for poll in Polls(_RENEWAL_S, _POLL_S):
        with ignoring_errors():
            statuses = {name: client.status().data for name, client in clients.items()}
            if not any(status.get("renewals") for status in statuses.values()):
                break
        yield from poll.remind(what)
    else:
        yield Progress("mirrors", f"farmd is still waiting for {what}: see `farmctl status`", kind="warning")
    for name, status in statuses.items():
        for problem in filter(MIRROR_OUTDATED.matches, status["problems"]):
            yield Progress("mirrors", f"{name}: {problem['text']}. {problem['next_step']}", name, kind="warning")


def _upgrade_node(client: Client, name: str, new: package.Package, data: bytes) -> Steps[None]:
    upgrade_state = _state_of(client)
    if upgrade_state.get("runs"):
        yield Progress("busy", f"{name}: another upgrade is under way there", name)
        yield from _follow(client, name)
        upgrade_state = _state_of(client)
    if (upgrade_state["version"], upgrade_state.get("files")) == (new.version, new.files):
        yield Progress(
            "skipped", f"{name} runs {upgrade_state['version']} already", name, {"version": upgrade_state["version"]}
        )
        return
    yield Progress("send", f"{name}: gets the package", name)
    _send_and_install(client, data)
    version = yield from _follow(client, name)
    yield Progress("upgraded", f"{name} runs {version}", name, {"version": version})


def _read_packages(files: Sequence[Path]) -> dict[package.Package, bytes]:
    """Read the package `files`, and map each package to its bytes.

    Raises FarmError unless they are of one version, and for different kinds of server.
    """
    offered = {}
    for file in files:
        try:
            with open_file(file) as stream:
                data = stream.read()
        except OSError as error:
            raise PACKAGE_UNREADABLE.error(package=file, cause=reason(error)) from error
        offered[package.read(data, str(file))] = data
    kinds = {(offer.kind, offer.architecture) for offer in offered}
    if len(kinds) < len(offered) or len({offer.version for offer in offered}) > 1:
        raise SEVERAL_PACKAGES.error(files=" ".join(map(str, files)))
    return offered


def _fitting_package(offered: Iterable[package.Package], name: str, server: Mapping[str, Any]) -> package.Package:
    """Return the `offered` package that fits the node `name`, whose upgrade state is `server`. Raises Refused."""
    kind, architecture = server["kind"], server["architecture"]
    if kind not in (Kind.DEB, Kind.RPM):
        step = package.WITH_PIPX if kind == Kind.WHEEL else "Upgrade it by hand"
        raise NODE_WITHOUT_PACKAGE.error(node=name, remedy=step)
    for offer in offered:
        if (offer.kind, offer.architecture) == (kind, architecture):
            return offer
    raise PACKAGE_MISSING.error(node=name, kind=kind, architecture=architecture)


def _send_and_install(client: Client, data: bytes) -> None:
    for offset in range(0, len(data), _PIECE):
        client.send_package(offset, base64.b64encode(data[offset : offset + _PIECE]).decode())
    client.install_package(hashlib.sha256(data).hexdigest())


def _state_of(client: Client) -> dict[str, Any]:
    return retry(client.upgrade_state, _START_S, lambda error: isinstance(error, _AWAY), _POLL_S).data


def _follow(client: Client, name: str) -> Steps[str]:
    """Yield the states of the upgrade on the node `name` until it ends, and return the node's new version.

    Raises FarmError if the upgrade fails, is undone, or stays in one state for `_STEP_S`.
    """
    state = code = ""
    while code != _DONE:
        for _ in Polls(_STEP_S, _POLL_S):
            with ignoring_errors(_AWAY):
                if (now := client.upgrade_state().data)["state"] != state:
                    break
        else:
            raise UPGRADE_TIMED_OUT.error(node=name, within_s=_STEP_S)
        state = now["state"]
        code = state.partition(":")[0]
        yield Progress("install", f"{name}: {state}", name, {"state": code}, within_s=_STEP_S)
        if code in _FAILURES:
            raise NODE_UPGRADE_FAILED.error(node=name, state=state)
    return str(now["version"])
