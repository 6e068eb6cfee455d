# SPDX-License-Identifier: Apache-2.0
"""Updates one node after the other, runs a command there, and reboots it, while the others have its work.

In a node's step, a rolling operation moves its clients, and a drain moves its databases and outlasts the reboot.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import patching
from farmd.base.findings.catalogue.api import WITHIN_OUT_OF_RANGE
from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.base.findings.catalogue.sparing import NEEDED_FOR_QUORUM
from farmd.base.findings.finding import Finding, reworded
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.control.install.system_update import REPORT_SCRIPT, UPDATE_SCRIPT, parse_report
from farmd.control.operations.clients import Clients
from farmd.control.operations.nodes.drain import AWAY, drain_node
from farmd.control.operations.planning import away_risks, is_busy, member_status
from farmd.control.operations.progress import (
    UNREACHED,
    Polls,
    Progress,
    Steps,
    done,
    ignoring_errors,
    is_unreached,
    retry,
)
from farmd.control.operations.roll_leases import NodeGone
from farmd.control.operations.rolling import Roll, RollPace
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.answers import FarmStatus, MemberData
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.patching import DRAIN_OWNER, PatchOrder, PatchState
from farmd.model.plans import ChangePlan, PlanStep
from farmd.model.rolling import START_S
from farmd.status.diagnosis.sparing import replicas_behind, why_needed

T = TypeVar("T")

_POLL_S = 0.5
_ANSWER_S = 15.0
_SETTLE_S = 10.0
"""A fault of a moment does not refuse a patch."""
_DRAINED = (MemberState.DRAINING, MemberState.DRAINED)


class _Patch:
    """One run of a patch, which goes on from its saved state."""

    def __init__(self, run: Run[PatchOrder, PatchState]) -> None:
        self._run = run
        self._cluster = run.cluster.patient(_ANSWER_S)
        self._order, self._state = run.order, run.state
        self._me = run.record.leader
        self._within_s = run.order.healthy_within_seconds

    def steps(self) -> Steps[None]:
        """Patch each remaining node, one at a time. After a failure, say how to go on."""
        state = self._state
        if state.finished:
            yield Progress("resumed", f"the patch goes on after {listed(state.finished)}")
        try:
            while node := state.node or _next_node(*self._statuses(), state.finished):
                try:
                    yield from self._patch_node(node)
                except (FarmError, NodeGone) as error:
                    if node not in self._run.members():
                        yield Progress("skipped", f"{node} is no longer a member", node, kind="warning")
                    elif isinstance(error, NodeGone):
                        raise patching.PATCH_NODE_AWAY.error(node=node) from None
                    else:
                        raise
                self._run.reconcile()
        except FarmError as error:
            if state == PatchState():
                raise
            step = f"{error.next_step.rstrip('.')}. Then run `farmctl patch --resume`, or give up with `--abort`"
            left = f". Until then, the patch keeps {listed(state.drained)} drained" if state.drained else ""
            raise reworded(error, next_step=step + left) from error
        if nodes := sorted(state.need_reboot):
            text = f"a reboot is due on {listed(nodes)}. Run `farmctl patch --reboot`"
            yield Progress("reboot-due", text, values={"nodes": nodes}, kind="warning")
        yield done(f"all nodes are patched: {listed(state.finished)}", self._me)

    def undo(self) -> Steps[None]:
        """End the command that still runs, and the drains of patches. Nothing that a command has done is undone."""
        state, self._within_s = self._state, int(_ANSWER_S)
        if state.node and state.job:
            yield from self._end_job(state.node)
        for node, member in self._run.members().items():
            if member["state"] != MemberState.UP and member["role"] == Role.NODE:
                was_drained = node in state.drained
                if self._end_drain(node) and was_drained:
                    yield Progress("undrain", f"{node}: gets its clients again as soon as its checks pass", node)

    def _refuse_unfit(self) -> None:
        """Raise Refused if a node that is present and not patched yet cannot reboot as ordered."""
        for node, member in self._run.members().items():
            if node not in self._state.finished and member["state"] not in AWAY:
                self._retry(partial(_require_reboot, self._client(node), node, self._order))

    # -- a node's step ----------------------------------------------------------------------------------------------

    def _patch_node(self, node: str) -> Steps[None]:
        """Drain `node`, change and reboot it as ordered, wait until it is healthy, and end the patch's drain."""
        state, order = self._state, self._order
        if not state.node:
            state.begin_node("", [])  # The last node may have been removed in the middle of its step.
            self._run.stop_if_cancelled()
            self._refuse_unfit()
        if not state.old_boot and (order.reboot or not state.is_changed):
            yield from self._await_spared(node)
            if not state.node:
                state.begin_node(node, self._served_by(node))
            with self._hold_roll() as roll:
                yield from self._hand_over(roll, node)
                yield from self._change(node)
                if node in roll.leases.held and not order.reboot:
                    yield from roll.recover(node, state.excused)
        if order.reboot:
            yield from self._reboot(node)
        if order.update:
            yield from self._report_update(node)
        if self._member(node)["role"] == Role.NODE:
            with self._hold_roll() as roll:
                if node not in roll.leases.held:
                    raise NodeGone
                yield from roll.check(node, excused=state.excused)
            yield from self._await_in_sync(node)
            if self._end_drain(node):
                yield from self._await(node, "its clients' return", lambda: self._why_not_serving(node))
        member = self._member(node)
        outcome = "has its clients again" if member["role"] == Role.NODE else "votes again"
        outcome = "stays drained, as somebody else has drained it" if member["state"] in _DRAINED else outcome
        state.finished.append(node)
        state.node = ""
        self._run.save()
        yield Progress("patched", f"{node}: is healthy, and {outcome}", node)

    def _await_spared(self, node: str) -> Steps[None]:
        """Wait until the cluster can spare `node`. Raises Refused if it cannot, and NodeGone if the node is away.

        A patch that is under way waits longer, because the last node's step may still have its effects.
        """
        for poll in Polls(self._within_s if self._state.finished else _SETTLE_S, _POLL_S):
            reason = why_needed(*self._statuses(), node, goes_down=self._order.reboot)
            if reason is None and self._member(node)["state"] not in AWAY:
                return
            yield from poll.remind(f"the cluster to spare {node}", f": {reason.text if reason else 'it is away'}")
        raise _refusal(node, reason) if reason else NodeGone

    @contextmanager
    def _hold_roll(self) -> Iterator[Roll]:
        """Yield a rolling operation that holds all nodes' leases, waiting while those of an earlier run linger."""
        pace = RollPace(min(START_S, self._within_s), self._order.within_seconds)
        with ExitStack() as held:
            roll = retry(
                lambda: held.enter_context(Roll(self._cluster, "patch", pace, whole_node=True)),
                self._within_s,
                ROLL_BUSY.matches,
                _POLL_S,
            )
            roll.turn = f"node {len(self._state.finished) + 1} of {len(self._run.members())}"
            yield roll

    def _hand_over(self, roll: Roll, node: str) -> Steps[None]:
        """Move the clients and modules of `node` to other nodes, by a drain that outlasts its reboot.

        Raises NodeGone if `roll` has no lease on the node, and FarmError if its work does not move in time.
        """
        state, member = self._state, self._member(node)
        if member["role"] != Role.NODE:
            return
        if node not in roll.leases.held:
            raise NodeGone
        is_drained = member["state"] in _DRAINED
        if not (is_drained or state.has_begun):  # On a drained node, an earlier patch may have broken the checks.
            modules = roll.leases.held[node]["modules"]
            checks = roll.leases.ask(node, lambda client: client.run_checks(modules=modules)).data["checks"]
            state.failing = [[check["module"], check["check"]] for check in checks if not check["passes"]]
        yield from roll.take_out(node)
        self._run.save()
        drain = partial(drain_node, force=False, reason=DRAIN_OWNER, waits=True, owner=DRAIN_OWNER)
        for step in drain(self._cluster, node, timeout_s=self._within_s):
            if not is_drained and node not in state.drained:
                state.drained.append(node)
                self._run.save()  # From now on, no node's status advises to end this drain.
            if step.step in ("move", "cut", "timers"):
                yield replace(step, text=f"{node}: {step.text}", kind="progress", within_s=self._within_s)
        yield from self._await(node, "handing its work over", lambda: listed(self._served_by(node)))
        if not is_drained:  # A former primary is not in sync at once.
            yield from self._await_in_sync(node)

    def _change(self, node: str) -> Steps[None]:
        """Update the packages of `node` and run the command there, as ordered, unless that is done."""
        state, order = self._state, self._order
        if order.update and not (state.is_updated or state.is_changed):
            yield from self._run_job(node, UPDATE_SCRIPT, "updates its packages")
            state.is_updated = True
        if order.command and not state.is_changed:
            yield from self._run_job(node, order.command, "runs the command")
        state.is_changed = True
        self._run.save()

    def _run_job(self, node: str, script: str, doing: str = "") -> Steps[list[str]]:
        """Run the shell `script` on `node`. Raises FarmError unless it exits with 0 in the order's time.

        With `doing`, which says what the node does, its output is yielded. Otherwise the output's lines are returned.
        """
        state, client, limit_s = self._state, self._client(node), self._order.command_within_seconds
        state.job, state.has_begun = state.job or secrets.token_hex(8), True
        self._run.save()
        if doing:
            yield Progress("command", f"{node}: {doing}", node, within_s=min(self._within_s, limit_s))
        self._retry(lambda: client.begin_patch_job(state.job, command=script))
        lines: list[str] = []
        offset = 0
        for _ in Polls(limit_s, _POLL_S):
            job = self._retry(partial(client.patch_job, state.job, offset)).data
            for line in map(printable, job["lines"]):
                if doing:
                    yield Progress("output", f"{node}:   {line}", node)
                else:
                    lines.append(line)
            if job["offset"] == offset and not job["is_running"]:  # It has ended, and all lines are read.
                break
            offset = job["offset"]
        if job["is_running"]:
            yield from self._end_job(node)
            raise patching.PATCH_COMMAND_TIMED_OUT.error(node=node, within_s=limit_s)
        state.job = ""
        if job["status"] != 0:
            kind = patching.PATCH_COMMAND_CUT_OFF if job["status"] is None else patching.PATCH_COMMAND_FAILED
            raise kind.error(node=node, status=job["status"])
        return lines

    def _end_job(self, node: str) -> Steps[None]:
        try:
            self._client(node).end_patch_job(self._state.job)
            self._state.job = ""
        except FarmError as error:
            text = f"the command may still run on {node}: {error.cause}. `systemctl stop farm-patch-job` ends it there"
            yield Progress("command", text, node, kind="warning")

    def _reboot(self, node: str) -> Steps[None]:
        """Reboot `node` unless it has rebooted already, and wait until it is back.

        Raises FarmError instead if the cluster can no longer spare the node, as another has failed during the command.
        """
        state, client = self._state, self._client(node)
        boot = self._retry(client.patch).data["boot"]
        if state.old_boot in ("", boot):
            state.old_boot = ""
            if groups := self._served_by(node):
                raise patching.PATCH_NODE_SERVES.error(node=node, groups=groups)
            if reason := why_needed(*self._statuses(), node, goes_down=True):
                raise _refusal(node, reason)
            state.old_boot, state.has_begun = boot, True
            self._run.save()
            later = ". The patch goes on by itself: see `farmctl patch --attach`" if node == self._me else ""
            yield Progress("reboot", f"{node}: reboots{later}", node, within_s=self._within_s)
            with suppress(*UNREACHED):  # The shutdown may cut the answer off.
                client.begin_patch_job(secrets.token_hex(8), reboot=True)

        def why_not_back() -> str:
            """Return "" if the node is in the cluster again with a new boot id, or else what it does."""
            if self._member(node)["state"] in AWAY:
                return "it is away"
            return "it has not gone down" if client.patch().data["boot"] == state.old_boot else ""

        yield from self._await(node, "its reboot", why_not_back)

    def _report_update(self, node: str) -> Steps[None]:
        """Yield the configuration files that wait for a merge on `node`, and note whether it needs a reboot."""
        report = parse_report((yield from self._run_job(node, REPORT_SCRIPT)))
        if files := report.unmerged_files:
            text = f"{node} has kept edited files. Compare them with {listed(files)}"
            yield Progress("unmerged", text, node, {"files": files}, kind="warning")
        if report.needs_reboot is None and not self._order.reboot:
            text = f"{node} cannot tell whether it needs a reboot. Install dnf-plugins-core there"
            yield Progress("reboot-due", text, node, kind="warning")
        if report.needs_reboot and not self._order.reboot and node not in self._state.need_reboot:
            self._state.need_reboot.append(node)

    def _end_drain(self, node: str) -> bool:
        """End the drain of `node` if it is a patch's, and return whether the node is not drained now."""
        state, client = self._state, self._cluster.client()
        is_ended = self._retry(lambda: client.ready(node, owner=DRAIN_OWNER)).data["accepted"]
        state.drained = [drained for drained in state.drained if drained != node]
        return is_ended

    # -- waiting and asking -----------------------------------------------------------------------------------------

    def _await(self, node: str, what: str, why_not: Callable[[], str]) -> Steps[None]:
        """Wait until `why_not` returns "". On a timeout, raise an error that `node` is late with `what`."""
        cause = "farmd does not answer"
        for poll in Polls(self._within_s, _POLL_S):
            with ignoring_errors():
                if not (cause := why_not()):
                    return
            yield from poll.remind(f"{node}: {what}", f": {cause}")
        raise patching.PATCH_NODE_LATE.error(node=node, within_s=self._within_s, what=what, cause=cause)

    def _await_in_sync(self, node: str) -> Steps[None]:
        yield from self._await(node, "the resync", lambda: listed(replicas_behind(*self._statuses(), node)))

    def _why_not_serving(self, node: str) -> str:
        """Return what keeps the undrained `node` from the groups that it served before its step; "" if nothing does."""
        if (member := self._member(node))["state"] in AWAY:
            return "it is away"
        shares = (share for share in member["groups"] if share["group"] in self._state.groups)
        hindered = [share["group"] for share in shares if "hindrance" in share and not share["effective_weight"]]
        return f"it cannot serve {listed(hindered)}" if hindered else ""

    def _statuses(self) -> tuple[FarmStatus, dict[str, FarmStatus | str]]:
        status = self._run.status()
        return status, self._cluster.client().other_statuses(status, _ANSWER_S)

    def _member(self, node: str) -> MemberData:
        """Fetch the status of the member `node`. Raises NodeGone if it has been removed."""
        if (member := self._run.members().get(node)) is None:
            raise NodeGone
        return member

    def _served_by(self, node: str) -> list[str]:
        return [share["group"] for share in self._member(node)["groups"] if share["buckets"]]

    def _client(self, node: str) -> Client:
        return self._cluster.on(None if node == self._me else node).client()

    def _retry(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, retrying while farmd is unreachable: the patch's command may restart farmd."""
        return retry(call, self._within_s, is_unreached, _POLL_S)


def _refusal(node: str, reason: Finding) -> FarmError:
    """Return the error of a patch for which the cluster cannot spare `node`, because of `reason`."""
    if NEEDED_FOR_QUORUM.matches(reason) and reason.values.get("away") == []:
        return patching.PATCH_COSTS_QUORUM.error(node=node)
    return reworded(patching.PATCH_UNHEALTHY.error(node=node, cause=reason.text), next_step=reason.remedy)


def _next_node(status: FarmStatus, others: dict[str, FarmStatus | str], finished: Collection[str]) -> str:
    """Return the next node to patch, or "" if none is left.

    Drained nodes come first, and absent ones last. A primary follows its standby, so that its database moves once.
    """
    members = {member["name"]: member for member in status["members"]}

    def importance(node: str) -> tuple[int, ...]:
        """Return the sort key that puts `node` later the harder it is to spare."""
        member = members[node]
        own = status if member["self"] else others.get(node, "")
        modules = () if isinstance(own, str) else own.get("modules", ())
        owned = sum(module["mode"] != "farm" and module["serving"] for module in modules)
        return member["state"] in AWAY, member["state"] not in _DRAINED, owned, member["self"]

    return min((node for node in members if node not in finished), key=importance, default="")


def _require_reboot(client: Client, node: str, order: PatchOrder) -> None:
    """Raise Refused if `order` wants a reboot, and `node` cannot do one."""
    can_reboot = client.patch().data["can_reboot"]
    if order.reboot and not can_reboot:
        raise patching.CANNOT_REBOOT.error(node=node)


def _plan(cluster: Clients, order: PatchOrder) -> ChangePlan:
    """Return the plan of `order`. It leaves the command's text out, which may have a password."""
    status = member_status(cluster)
    members = sorted(status["members"], key=lambda member: member["name"])
    for member in members:
        if member["state"] not in AWAY:
            with suppress(*UNREACHED):  # The run asks again, and waits for the answer.
                _require_reboot(cluster.on(member["name"]).client(), member["name"], order)
    if not is_busy(status):
        _refuse_unless_first_is_spared(cluster, order)
    steps = []
    for member in members:
        node, is_serving = member["name"], member["role"] == Role.NODE
        steps += [PlanStep("drain", f"{node} hands its clients and databases over", node)] * is_serving
        steps += [PlanStep("update", f"{node} updates its packages", node)] * order.update
        steps += [PlanStep("command", f"{node} runs the command as root", node)] * bool(order.command)
        steps += [PlanStep("reboot", f"{node} reboots", node)] * order.reboot
        steps += [PlanStep("undrain", f"{node} gets its clients back once it is healthy", node)] * is_serving
    risks = away_risks(status, [member["name"] for member in members], "The patch stops after the other nodes")
    return ChangePlan("Patch one node after the other", tuple(steps), tuple(risks))


def _refuse_unless_first_is_spared(cluster: Clients, order: PatchOrder) -> None:
    """Raise Refused if the patch could not begin. Each later node may depend on what it does to the earlier ones."""
    for _ in Polls(_SETTLE_S, _POLL_S):
        status = member_status(cluster)
        others = cluster.client().other_statuses(status)
        node = _next_node(status, others, ())
        if (reason := why_needed(status, others, node, goes_down=order.reboot)) is None:
            return
        refusal = _refusal(node, reason)
    raise refusal


def _check_order(order: PatchOrder) -> None:
    """Raise BadRequest if `order` asks for nothing, or has a time below zero."""
    if not (order.command.strip() or order.update or order.reboot):
        raise patching.PATCH_USAGE.error()
    if (least_s := min(order.within_seconds, order.healthy_within_seconds, order.command_within_seconds)) < 0:
        raise WITHIN_OUT_OF_RANGE.error(within_s=least_s)


KIND = OperationKind(
    order=PatchOrder,
    state=PatchState,
    steps=lambda run: _Patch(run).steps(),
    what=lambda _: "patch",
    command="patch",
    check=_check_order,
    plan=_plan,
    undo=lambda run: _Patch(run).undo(),
    is_gentle=True,
    node_fields=("finished", "drained", "node", "need_reboot"),
)
