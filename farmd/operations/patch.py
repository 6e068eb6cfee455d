# SPDX-License-Identifier: Apache-2.0
"""Runs a command on one node after the other, and reboots each, while the others have its work.

A node's turn: a rolling operation moves its clients, and a drain moves its databases and outlasts the reboot. Each step
is in the record before it is taken, so the operation goes on wherever it has ended.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from farmd.base.errors import DaemonUnreachable, FarmError, NotFound, PeerError, TimedOut
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.diagnosis import ClusterDiagnosis, diagnose
from farmd.findings.catalogue import patching
from farmd.findings.catalogue.rolling import ROLL_BUSY, ROLL_PEER_TOO_OLD
from farmd.findings.finding import reworded
from farmd.model.answers import MemberData
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.patching import PatchJobData, PatchRecord
from farmd.model.rolling import START_S
from farmd.operations.clients import Clients
from farmd.operations.drain import AWAY, drain_node
from farmd.operations.patch_record import RECORD, read_record, write_record
from farmd.operations.progress import Progress, Steps, done, retry, wait
from farmd.operations.record import cancel_file
from farmd.operations.roll_leases import NodeGone
from farmd.operations.rolling import Roll, RollPace

T = TypeVar("T")

_POLL_S = 0.5
_ANSWER_S = 15.0
_SETTLE_S = 10.0
"""A fault of a moment does not stop a patch before a node's turn."""
_UNREACHED = (DaemonUnreachable, PeerError, TimedOut)
_DRAINED = (MemberState.DRAINING, MemberState.DRAINED)


def patch(cluster: Clients, folder: Path) -> Steps[None]:
    """Run the remaining steps of the patch whose record is in `folder`, and save any failure in the record."""
    if (record := read_record(folder)) is None:
        raise patching.NO_PATCH.error()
    record.failure = ""
    write_record(folder, record)
    try:
        yield from _Patch(cluster.patient(_ANSWER_S), folder, record).run()
    except KeyboardInterrupt:
        record.failure = "it was cancelled"
        raise
    except FarmError as error:
        record.failure = error.cause
        left = "".join(
            f" {node} stays drained until then, or until `farmctl undrain {node}`." for node in record.drained
        )
        step = f"{error.next_step.rstrip('.')}. Then run `farmctl patch --resume`.{left}"
        raise reworded(error, next_step=step) from error
    finally:
        with suppress(FarmError):
            write_record(folder, record)


class _Patch:
    """One run of a patch, which goes on from its record."""

    def __init__(self, cluster: Clients, folder: Path, record: PatchRecord) -> None:
        self._cluster = cluster
        self._folder = folder
        self._record = record
        self._order = record.order
        self._me = ""

    def run(self) -> Steps[None]:
        """Patch each remaining node, one at a time, and save the progress after each step."""
        record = self._record
        self._me = self._retry(self._cluster.client().status).node
        if record.finished:
            yield Progress("resumed", f"the patch goes on; {listed(record.finished)} had their turn")
        self._replace_stopped_patches()
        while node := record.node or self._next_node():
            if not record.node:
                if cancel_file(self._folder / RECORD).exists():
                    raise KeyboardInterrupt
                yield from self._refuse_unfit(node)
                record.node = node
                self._save()
            try:
                yield from self._patch_node(node)
            except NodeGone:
                raise patching.PATCH_UNHEALTHY.error(node=node, cause=f"{node} has dropped out") from None
            record.finished.append(node)
            record.node, record.job, record.old_boot, record.is_changed = "", "", "", False
            self._save()
        record.is_done = True
        self._save()
        yield done(f"all nodes are patched: {listed(record.finished)}", self._me)

    def _replace_stopped_patches(self) -> None:
        """Take over the drained nodes of stopped patches that were begun on other nodes, and have those patches
        forgotten.
        """
        for name in self._members().keys() - {self._me}:
            with suppress(FarmError):  # `_refuse_unfit` says so if a node is away.
                state = self._client(name).patch().data
                if state["begun_at"] and not (state["is_done"] or state["is_running"]):
                    self._record.drained = sorted({*self._record.drained, *state["drained"]})
                    self._save()
                    self._client(name).steer_patch("forget")

    def _next_node(self) -> str:
        """Return the next node to patch, or "" if none is left.

        A primary comes after its standby, so that its database moves only once.
        """
        statuses = self._diagnosis().statuses

        def importance(node: str) -> tuple[int, ...]:
            """Return the sort key of `node`: drained nodes come first, owners of modules and the local node last."""
            modules = statuses[node].get("modules", ()) if node in statuses else ()
            owned = sum(module["mode"] != "farm" and module["serving"] for module in modules)
            return node not in self._record.drained, owned, node == self._me

        left = [name for name in self._members() if name not in self._record.finished]
        return min(left, key=importance, default="")

    def _refuse_unfit(self, node: str) -> Steps[None]:
        """Raise Refused before patching `node`, unless the cluster is healthy and all remaining nodes can be patched.

        They cannot if one is too old, runs another patch, or would have to reboot and cannot or is needed for quorum.
        Health is not required if a patch has drained `node` already.
        """
        may_be_cure = node in self._record.drained  # An earlier patch may have broken it.
        if not may_be_cure and (cause := (yield from self._why_unhealthy(_SETTLE_S))):
            raise patching.PATCH_UNHEALTHY.error(node=node, cause=cause)
        for name in (name for name in self._members() if name not in self._record.finished):
            try:
                state = self._retry(self._client(name).patch).data
            except NotFound:
                raise ROLL_PEER_TOO_OLD.error(nodes=[name], what="patch") from None
            if state["is_running"] and name != self._me:
                raise patching.PATCH_RUNS.error(node=name)
            if self._order.reboot and not state["can_reboot"]:
                raise patching.CANNOT_REBOOT.error(node=name)
            if self._order.reboot and name in self._diagnosis().needed_voters:
                raise patching.PATCH_COSTS_QUORUM.error(node=name)

    # -- a node's turn ----------------------------------------------------------------------------------------------

    def _patch_node(self, node: str) -> Steps[None]:
        """Patch `node`: drain it, run the command, reboot it if asked to, wait until it is healthy, and undrain it."""
        record = self._record
        serves = self._members()[node]["role"] == Role.NODE
        if not record.is_changed:
            with self._hold_roll() as roll:
                if serves:
                    yield from self._hand_over(roll, node)
                if self._order.command:
                    yield from self._run_command(node)
                record.is_changed = True
                self._save()
                if serves and not self._order.reboot:
                    yield from roll.recover(node)
        if self._order.reboot:
            yield from self._reboot(node)
        if serves:
            with self._hold_roll() as roll:
                if node not in roll.leases.held:
                    raise NodeGone
                yield from roll.check(node)
        yield from self._await_healthy(node)
        if node in record.drained:
            yield from self._await(node, "the end of its drain", lambda: self._undrain(node))
            record.drained.remove(node)
            self._save()
            yield from self._await_healthy(node)
        is_drained = self._members()[node]["state"] in _DRAINED
        state = "stays drained, as it was" if is_drained else "has its clients again" if serves else "votes again"
        yield Progress("patched", f"{node}: is healthy, and {state}", node)

    @contextmanager
    def _hold_roll(self) -> Iterator[Roll]:
        """Yield a rolling operation that holds all nodes' leases, waiting while another operation has them.

        A deployment may have begun while a node rebooted.
        """
        pace = RollPace(min(START_S, self._order.healthy_within_seconds), self._order.within_seconds)
        with ExitStack() as held:
            roll = retry(
                lambda: held.enter_context(Roll(self._cluster, "patch", pace, whole_node=True)),
                self._order.healthy_within_seconds,
                ROLL_BUSY.matches,
                _POLL_S,
            )
            roll.turn = f"node {len(self._record.finished) + 1} of {len(self._members())}"
            yield roll

    def _hand_over(self, roll: Roll, node: str) -> Steps[None]:
        """Move the clients and modules of `node` to other nodes, by a drain that outlasts its reboot.

        The drain is saved in the patch's record, unless the node was drained before. Raises NodeGone if `roll` has no
        lease on the node, and FarmError if its work does not move in time.
        """
        if node not in roll.leases.held:
            raise NodeGone
        is_drained = self._members()[node]["state"] in _DRAINED
        yield from roll.take_out(node)
        if not is_drained and node not in self._record.drained:
            self._record.drained.append(node)
            self._save()
        within_s = self._order.healthy_within_seconds
        try:
            for step in drain_node(self._cluster, node, force=False, reason="patch", waits=True, timeout_s=within_s):
                if step.step in ("move", "cut"):
                    yield replace(step, text=f"{node}: {step.text}", kind="progress")
        except FarmError:
            with suppress(FarmError):
                if self._members()[node]["state"] == MemberState.UP:  # The drain was refused.
                    self._record.drained.remove(node)
            raise
        yield from self._await(node, "handing its work over", lambda: not self._served_by(node))
        if not is_drained:  # A former primary is not in sync at once. A node that was drained may be broken.
            yield from self._await_healthy(node)

    def _run_command(self, node: str) -> Steps[None]:
        """Run the patch's command on `node`, and yield its output. Raises FarmError unless it exits with 0."""
        record, client = self._record, self._client(node)
        record.job = record.job or secrets.token_hex(8)
        self._save()
        yield Progress("command", f"{node}: runs the command", node)
        self._retry(lambda: client.begin_patch_job(record.job, command=self._order.command))
        job = PatchJobData(is_running=True, status=None, lines=[], offset=0)

        def has_ended() -> Steps[bool]:
            """Yield the command's new lines of output, and return whether it has ended."""
            nonlocal job
            while True:
                offset = job["offset"]
                job = self._retry(partial(client.patch_job, record.job, offset)).data
                for line in job["lines"]:
                    yield Progress("output", f"{node}:   {printable(line)}", node)
                if job["offset"] == offset:
                    return not job["is_running"]

        yield from wait(has_ended, math.inf, every_s=_POLL_S, ignores=())
        record.job = ""
        if job["status"] != 0:
            kind = patching.PATCH_COMMAND_CUT_OFF if job["status"] is None else patching.PATCH_COMMAND_FAILED
            raise kind.error(node=node, status=job["status"])

    def _reboot(self, node: str) -> Steps[None]:
        """Reboot `node` unless the patch's record shows that it has rebooted already, and wait until it is back.

        Raises FarmError instead if the node is needed for quorum, or still serves clients.
        """
        record, client = self._record, self._client(node)
        boot = self._retry(client.patch).data["boot"]
        if record.old_boot in ("", boot):
            # Another node may have failed while the command ran.
            if node in self._diagnosis().needed_voters:
                raise patching.PATCH_COSTS_QUORUM.error(node=node)
            if groups := self._served_by(node):
                raise patching.PATCH_NODE_SERVES.error(node=node, groups=groups)
            record.old_boot = boot
            self._save()
            later = ". The patch goes on by itself: see `farmctl patch --resume`" if node == self._me else ""
            yield Progress("reboot", f"{node}: reboots{later}", node)
            with suppress(*_UNREACHED):  # The shutdown may cut the answer off.
                client.begin_patch_job(secrets.token_hex(8), reboot=True)

        def is_back() -> bool:
            """Return whether the node is in the cluster again, with a new boot id."""
            return self._members()[node]["state"] not in AWAY and client.patch().data["boot"] != record.old_boot

        yield from self._await(node, "its reboot", is_back)

    def _undrain(self, node: str) -> bool:
        """Return True if `node` is up; otherwise ask farmd to undrain it, and return False."""
        if self._members()[node]["state"] == MemberState.UP:
            return True
        self._cluster.client().ready(node)
        return False

    # -- waiting and asking -----------------------------------------------------------------------------------------

    def _await(self, node: str, what: str, holds: Callable[[], bool]) -> Steps[None]:
        """Wait until `holds` returns True. On a timeout, raise an error that `node` is late with `what`."""
        within_s = self._order.healthy_within_seconds
        if not (yield from wait(holds, within_s, what=f"{node}: {what}", every_s=_POLL_S)):
            raise patching.PATCH_NODE_LATE.error(node=node, within_s=within_s, what=what, cause="")

    def _await_healthy(self, node: str) -> Steps[None]:
        """Wait until the cluster is healthy. On a timeout, raise an error that names `node` as late."""
        within_s = self._order.healthy_within_seconds
        if cause := (yield from self._why_unhealthy(within_s)):
            raise patching.PATCH_NODE_LATE.error(node=node, within_s=within_s, what="a healthy cluster", cause=cause)

    def _why_unhealthy(self, within_s: float) -> Steps[str]:
        """Wait up to `within_s` until all nodes are present and healthy, and all mirrors are in sync.

        Return "" then, or else what is still wrong.
        """
        cause = "farmd does not answer"

        def is_healthy() -> bool:
            """Return whether the cluster is healthy with all nodes present, and remember the cause if it is not."""
            nonlocal cause
            away = [
                f"{name} is {member['state']}" for name, member in self._members().items() if member["state"] in AWAY
            ]
            cause = self._diagnosis().summary or ", ".join(away)
            return not cause

        yield from wait(is_healthy, within_s, what="a healthy cluster", why=lambda: f": {cause}", every_s=_POLL_S)
        return cause

    def _diagnosis(self) -> ClusterDiagnosis:
        """Fetch all nodes' statuses, and return the cluster's diagnosis."""
        client = self._cluster.client()
        status = self._retry(client.status).data
        return diagnose(status, client.other_statuses(status, _ANSWER_S))

    def _members(self) -> dict[str, MemberData]:
        """Fetch the status of each member of the cluster, by name."""
        return {member["name"]: member for member in self._retry(self._cluster.client().status).data["members"]}

    def _served_by(self, node: str) -> list[str]:
        """Return the names of the groups in which `node` owns buckets."""
        return [share["group"] for share in self._members()[node]["groups"] if share["buckets"]]

    def _client(self, node: str) -> Client:
        """Return an API client for `node`, which may be the local node."""
        return self._cluster.on(None if node == self._me else node).client()

    def _retry(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, retrying while farmd is unreachable: the patch's command may restart farmd."""
        return retry(call, self._order.healthy_within_seconds, lambda error: isinstance(error, _UNREACHED), _POLL_S)

    def _save(self) -> None:
        """Write the patch's record to disk."""
        write_record(self._folder, self._record)
