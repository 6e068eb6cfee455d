# SPDX-License-Identifier: Apache-2.0
"""The daemon's side of the local API: it answers from the engine's report, the filter and the event log."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from farmd.base.clock import boot_ns
from farmd.base.errors import ConfigError, FarmError, NotFound, Refused
from farmd.base.findings.catalogue.api import NO_SUCH_FARM_MEMBER, NO_SUCH_GROUP, NO_SUCH_PATH
from farmd.base.findings.catalogue.footprint import DRAIN_WOULD_LOSE_DATA
from farmd.base.findings.catalogue.member_commands import (
    ALONE_ONLY_LOCALLY,
    CANNOT_CALL_BACK,
    COMMAND_TAKEN_BACK,
    NO_VIEW_YET,
    NODE_IS_WITNESS,
    WEIGHT_HAS_NO_EFFECT,
)
from farmd.base.findings.catalogue.network import STATE_DISK_FULL, STATE_DISK_READ_ONLY
from farmd.base.findings.catalogue.operations import NOT_AGREED
from farmd.base.findings.finding import Finding, reworded
from farmd.cluster.blocking.replica import BlockReplica
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.control import Filter, Probe
from farmd.cluster.filter.meter import TrafficMeter
from farmd.cluster.filter.reasons import verdict_of
from farmd.cluster.protocol.values.requests import Drain, Ready, SetWeight
from farmd.config.farm.values import FarmConfig, Member
from farmd.daemon.api.backend import ServerBackend, with_controllers
from farmd.daemon.changes.files import after_undo
from farmd.daemon.changes.former_ports import two_databases
from farmd.daemon.changes.spread_databases import spread_databases
from farmd.daemon.membership.drain_owners import DrainOwners
from farmd.daemon.membership.leave import Departure
from farmd.daemon.network.clients.balancing import LoadBalancing
from farmd.daemon.policy import member_plans
from farmd.daemon.policy.explain import explain
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.policy.preflight import check_drain, check_leave, check_weight
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.daemon.runtime.change_route import Prepared
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.daemon.runtime.context import DaemonLifetime
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.engine_client import MemberRequest
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host.net.link_ioctl import mac_of
from farmd.model.answers import (
    CounterData,
    Counters,
    FarmStatus,
    FilterData,
    Operation,
    PredictionData,
    TrafficData,
)
from farmd.model.changes import plan_path
from farmd.model.cluster.nodes import SILENT, MemberChange, MemberState, NodeId, Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.explanation import Explanation
from farmd.model.network.networks import host_network
from farmd.model.network.question import Question
from farmd.model.refusals import LimitData
from farmd.modules.kinds.choosing import workload_of
from farmd.status.traffic.ledger import TrafficLedger

_LEAST_BYTES = 16 << 20
"""With less free space than this, `status` warns that the disk is full."""


class DaemonBackend(ServerBackend):
    """Answers the API on a member of a cluster."""

    is_member = True

    def __init__(
        self,
        daemon: DaemonLifetime,
        configs: LocalConfigs,
        config: FarmConfig,
        engine: EngineSupervisor,
        filter_: Filter | None,
        departure: Departure,
        nodes: ClusterNodes,
        drain_owners: DrainOwners,
        check_modules: Callable[[], Awaitable[None]] | None = None,
        balancing: LoadBalancing | None = None,
        ledger: TrafficLedger | None = None,
        blocks: BlockReplica | None = None,
    ) -> None:
        """Store the parts of the daemon from which a cluster member answers the API.

        `check_modules` raises Refused if this node's modules must not move. `filter_`, `balancing` and `ledger` are
        None on a node without a filter.
        """
        super().__init__(daemon)
        self._configs = configs
        self._config = config
        self._hash_key = configs.current.ring.hash_key
        self._engine = engine
        self._filter = filter_
        self._movable = departure.movable
        self._nodes = nodes
        self._drain_owners = drain_owners
        self.departure = departure
        self._check_modules = check_modules
        self._balancing = balancing
        self._ledger = ledger
        self._blocks = blocks
        self.with_cluster_verdict: Callable[[FarmStatus], FarmStatus] = lambda status: status

    async def status(self) -> FarmStatus:
        """Return the cluster's status as this node sees it, with the cluster's latest verdict."""
        return self.with_cluster_verdict(await self.own_status())

    async def own_status(self) -> FarmStatus:
        """Return the cluster's status as this node sees it, judged without the other nodes."""
        report = await self._engine.report()
        statuses = await self._show_controllers()
        findings = await asyncio.to_thread(lambda: [*two_databases(self._config), *spread_databases(self._config)])
        findings += [finding for controller in statuses.values() for finding in controller.findings]
        # By the report's own time: farmd may be delayed for longer than a short lease lasts.
        return with_controllers(farm_status(self._config, report, report.at_ns, self._local_facts(findings)), statuses)

    async def counters(self) -> Counters:
        """Return the packet counts by rule and reason, and the traffic of each rule. A witness has none."""
        names = {rule.index: rule.name for rule in self._config.rules}
        counted = {} if self._filter is None else self._filter.counters()
        return Counters(
            counters=[
                CounterData(rule=names.get(index), reason=reason, verdict=verdict_of(reason), packets=packets)
                for (index, reason), packets in sorted(counted.items())
                if packets
            ],
            traffic=[] if self._filter is None else self._traffic(names),
            services=[] if self._ledger is None else self._ledger.totals(),
            limits=self._limits(),
            blocked_networks=0 if self._blocks is None else self._blocks.count,
        )

    def _limits(self) -> list[LimitData]:
        """Return the filter's data on each rule that has client limits; empty on a node without a filter."""
        limited = self._config.limited_rules
        return self._filter.limits.read(limited) if limited and self._filter is not None else []

    def _traffic(self, names: Mapping[int, str]) -> list[TrafficData]:
        """Return the traffic totals of each rule that has had traffic. `names` maps rule indexes to names."""
        totals = {}
        with suppress(FarmError), closing(TrafficMeter(self._config.pin_dir)) as meter:  # `status` reports lost pins.
            totals = meter.totals(names)
        return [
            TrafficData(
                rule=names[index],
                connections=total.connections,
                bytes_in=total.bytes_in,
                bytes_out=total.bytes_out,
                resets=total.resets,
                errors=total.errors,
                waiting=total.waiting,
                answers=sum(total.answers),
                response_seconds=total.waited_us / 1e6,
            )
            for index, total in totals.items()
            if total.bytes_in or total.connections
        ]

    async def drain(self, member: str, force: bool, reason: str | None, owner: str = "") -> Prepared:
        """Plan to give the node `member` no new clients. The run logs the request with the user's `reason`.

        Without `force`, raise Refused if nobody would serve its clients, or data would be lost. The result's `accepted`
        is False while the command still waits for a view. An operation names itself as the drain's `owner`.
        """
        target = self._serving_member(member)
        if target.id == self._config.me.id and self._check_modules and not force:
            await self._check_modules()
        undone = None if force else await asyncio.to_thread(after_undo, self._config)
        report = await self._engine.report()
        movable = self._movable() if target.id == self._config.me.id else frozenset[str]()
        snapshot, check = Snapshot(self._config, report, undone, movable), partial(check_drain, target=target)
        is_drained = report.view is not None and target.id in report.view.drained_by_command
        record_owner = partial(self._drain_owners.record, member, owner, is_drained=is_drained, present=_heard(report))
        plan = member_plans.drain_plan(self._config, report, target, force=force)

        async def run_there(refusal: Refused) -> Operation:
            if owner:
                await record_owner()
            with _as_refusal(refusal):
                return await self._forward_drain(target, reason, owner)

        try:
            if not force:
                check(snapshot)
        except Refused as refusal:
            if target.id == self._config.me.id:
                raise
            # Only the node itself knows which of its modules can move.
            with _as_refusal(refusal):
                await self._check_drain_there(target)
            return Prepared(plan, partial(run_there, refusal))

        async def run() -> Operation:
            await record_owner()
            operation = await self._drain(target, reason, report)
            if not force and report.view is not None and target.id not in report.view.drained:
                await self._recheck_or_undo(check, snapshot, [Ready(target.id)])
            return operation

        return Prepared(plan, run)

    async def _drain(self, target: Member, reason: str | None, report: EngineReport) -> Operation:
        member, why = target.name, f": {reason}" if reason else ""
        self._events.append(
            "drain.requested", f"drain of {member} requested{why}", {"member": member, "reason": reason}
        )
        text = f"{member} takes no new clients"
        seamless = {module.name for module in self._config.modules if workload_of(module).moves_with_memory}
        restarted = set(self._config.single) - seamless
        for group in self._config.groups:
            if group.name in restarted and report.view and report.view.weights[group.index][target.id]:
                text += f". If another node can take module {group.name} over, the move ends the module's connections"
        if report.view is not None and target.id in report.view.departures.waiting:
            text += f". Warning: it still leaves soon, and cuts its connections. `farmctl undrain {member}` stops that"
        return await self._submit_command(text, Drain(target.id))

    async def _check_drain_there(self, target: Member) -> None:
        try:
            await self._nodes.call(target.name, "POST", plan_path(_member_path(target, "drain")), {})
        except NotFound as error:
            if not NO_SUCH_PATH.matches(error):  # Release 7227c079 makes no plans, and refuses the run.
                raise

    async def _forward_drain(self, target: Member, reason: str | None, owner: str) -> Operation:
        """Ask the node `target` to drain itself for `reason`, and return its answer. `owner` is as for `drain`."""
        return await self._forward_command(target, "drain", {"reason": reason, "owner": owner})

    async def end_own_drain(self, member: str, owner: str) -> Operation:
        """End the drain of `member` if it is that of the operation `owner`. Another drain stays, as does a leave.

        `accepted` says that the node is not drained now. Raises FarmError if that is not decided yet.
        """
        target, report = self._serving_member(member), await self._engine.report()
        if report.view is None:
            raise NO_VIEW_YET.error(action=f"undrain of {member}")
        if target.id not in report.view.drained:
            return Operation(accepted=True, text=f"{member} is not drained")
        is_leaving = target.id in report.view.departures.waiting
        if is_leaving or not await self._drain_owners.is_owned_by(member, owner, _heard(report)):
            return Operation(accepted=False, text=f"{member} stays drained, because somebody else has drained it")
        if not (operation := await self._end_drain(target))["accepted"]:
            raise NOT_AGREED.error(command=f"undrain of {member}")
        return operation

    async def ready(self, member: str, *, alone: bool = False) -> Prepared:
        """Plan to end the drain of `member`, and to call it back if it has left; with `alone`, without a quorum."""
        if alone:
            if self._serving_member(member) != self._config.me:
                raise ALONE_ONLY_LOCALLY.error(node=member)
            await self._engine.refuse_with_quorum()
            return Prepared(member_plans.alone_plan(await self.own_status(), member), self._go_on_alone)
        target, peers = self._config.member(member), (await self._engine.report()).peers
        if target is None or not any(peer.id == target.id and peer.state is MemberState.LEFT for peer in peers):
            end_drain = partial(self._end_drain, self._serving_member(member))
            return Prepared(member_plans.undrain_plan(member, has_left=False), end_drain)
        return Prepared(member_plans.undrain_plan(member, has_left=True), partial(self._call_back, target))

    async def _call_back(self, target: Member) -> Operation:
        member = target.name
        if target.role is Role.NODE:
            await self._end_drain(target)  # It may have been drained, too.
        try:
            return await self._forward_command(target, "ready", {})
        except FarmError as error:
            if error.code == ConfigError.code:
                raise reworded(error, subject=f"{member}: {error.subject}") from error
            raise CANNOT_CALL_BACK.error(node=member, cause=error.cause) from error

    async def _forward_command(self, target: Member, command: str, body: dict[str, Any]) -> Operation:
        """Post `command`, such as "drain", with `body` to the farmd of the node `target` that it concerns.

        Return that node's answer. Raises FarmError.
        """
        return cast(Operation, (await self._nodes.call(target.name, "POST", _member_path(target, command), body)).data)

    async def _end_drain(self, target: Member) -> Operation:
        """End the drain of the node `target`, and call off its departure if it is this node."""
        member = target.name
        if target.id == self._config.me.id:
            self.departure.take_back()
        self._events.append("ready.requested", f"{member} is asked to take clients again", {"member": member})
        view, text = (await self._engine.report()).view, f"{member} takes its share again"
        if view is not None and target.id not in view.members:
            text = f"{member} takes its share again once it has joined the cluster"
        shared = shared_groups(self._config)
        if view is not None and shared and not any(view.weights[group][target.id] for group in shared):
            text = f"{member} is not drained, but has weight 0. For clients run `farmctl node weight {member} 100`"
        return await self._submit_command(text, Ready(target.id))

    async def _submit_command(self, text: str, request: MemberRequest) -> Operation:
        """Submit an administrator's `request` to the engine, and return the API's answer with the message `text`.

        If no view has carried the command out yet, `accepted` is False and the message says so. It also warns if this
        server's disk may not keep the command.
        """
        if not (is_done := await self._engine.submit(request, is_lasting=True) is not None):
            advice = (
                "Watch `farmctl status`. Until it is carried out, only this node can take the command back. "
                "It is dropped if other nodes serve without this node"
            )
            text = f"ordered, but not carried out yet: {text}. {advice}"
        if any(disk_findings(self._config.state_dir)):
            text += (
                f". The disk of {self._config.state_dir} on {self._config.me.name} is nearly full, or read-only. "
                "Until that is fixed, a restart of all nodes may undo this command"
            )
        return Operation(accepted=is_done, text=text)

    async def _recheck_or_undo(
        self, check: Callable[[Snapshot], None], before: Snapshot, undo: Sequence[MemberRequest]
    ) -> None:
        """Repeat a command's safety `check` after the command; if it fails now, submit `undo` and raise Refused.

        `before` is the snapshot that passed the check; it is checked again with the engine's present report.

        Several nodes may get such a command at the same moment. Each node then expects that the others go on serving.
        """
        report = await self._engine.report()
        try:
            check(replace(before, report=report))
        except Refused as error:
            for request in undo:
                with suppress(Refused):  # Another command has replaced it.
                    await self._engine.submit(request, is_lasting=True)
            undone = COMMAND_TAKEN_BACK(subject=error.subject)
            self._events.append("order.undone", undone.text, undone.as_event())
            raise undone.as_error() from None

    async def _go_on_alone(self) -> Operation:
        await self._engine.go_on_alone()
        text = f"{self.name} goes on without the voters that are lost"
        self._events.append("alone.requested", text, {"member": self.name})
        return Operation(accepted=True, text=f"{text}: it serves in a few seconds")

    async def set_weight(self, member: str, weight: int, group: str | None) -> Prepared:
        """Plan the weight of the node `member` in `group`, or for None in every group whose clients the nodes share.

        Raises Refused if nobody would serve a group afterwards. The result's `accepted` is False while the command
        still waits for a view.
        """
        target, groups = self._serving_member(member), self._groups_for_weight(group)
        undone = await asyncio.to_thread(after_undo, self._config) if weight == 0 else None
        snapshot = Snapshot(self._config, await self._engine.report(), undone)
        check = partial(check_weight, target=target, weight=weight, groups=groups)
        check(snapshot)

        async def run() -> Operation:
            operation = await self._set_weight(target, weight, group, groups)
            if weight == 0 and (view := snapshot.report.view) is not None:
                undo = [SetWeight(target.id, view.weights[index][target.id], index) for index in groups]
                await self._recheck_or_undo(check, snapshot, undo)
            return operation

        names = [self._config.groups[index].name for index in groups]
        return Prepared(member_plans.weight_plan(member, weight, names), run)

    async def _set_weight(self, target: Member, weight: int, group: str | None, groups: Sequence[int]) -> Operation:
        member, where = target.name, f" in group {group}" if group else ""
        text = f"weight {weight} for {member}{where}"
        self._events.append(
            "weight.requested", f"{text} requested", {"member": member, "weight": weight, "group": group}
        )
        result_text = f"{member} has the weight {weight}{where}"
        group_indexes = (
            groups if len(groups) < len(self._config.groups) else [None]
        )  # None: one command sets all groups.
        operations = await asyncio.gather(
            *(self._submit_command(result_text, SetWeight(target.id, weight, index)) for index in group_indexes)
        )
        return min(operations, key=lambda operation: operation["accepted"])

    def _groups_for_weight(self, group: str | None) -> list[int]:
        """Return the indexes of the groups that a weight command applies to: `group`, or all shared groups for None.

        Raises NotFound for an unknown group, and Refused if no shared group is meant.

        If one node serves a group alone, only the group's module sets weights: no other node could answer the clients.
        """
        named = self._config.groups if group is None else [self._config.groups[self._group_index(group)]]
        if shared := [index for index in shared_groups(self._config) if self._config.groups[index] in named]:
            return shared
        raise WEIGHT_HAS_NO_EFFECT.error(groups=[named_group.name for named_group in named])

    async def predict(self, member: str, change: MemberChange, weight: int) -> PredictionData:
        """Return the weights by group and node that would result from `change` of the node `member`.

        `weight` is the new weight, if the change sets one. Nothing is changed, and it is not checked whether the change
        would be refused. Raises FarmError if there is no usable view yet.
        """
        node, config = self._serving_member(member).id, self._config
        snapshot = Snapshot(config, await self._engine.report())
        match change:
            case MemberChange.DRAIN:
                prediction = snapshot.predict(Drain(node))
            case MemberChange.UNDRAIN:
                prediction = snapshot.predict(Ready(node))
            case MemberChange.WEIGHT:
                prediction = snapshot.predict(*(SetWeight(node, weight, group) for group in shared_groups(config)))
            case MemberChange.FAILURE:
                prediction = (before := snapshot.predict()) and before.without(node)
        if prediction is None or not self._engine.goes_by_our_config(snapshot.report):
            raise NO_VIEW_YET.error(action=f"{change} of {member}")
        served = {group.name: prediction.weights(group.index) for group in config.groups}
        return PredictionData(
            weights={
                name: {
                    node_config.name: weight_by_id[node_config.id]
                    for node_config in config.nodes
                    if node_config.id in weight_by_id
                }
                for name, weight_by_id in served.items()
            }
        )

    async def explain(self, question: Question) -> Explanation:
        """Explain which node serves the client in `question`, checked against the verdict of the loaded filter."""
        report = await self._engine.report()
        probe = None if self._filter is None else partial(self._probe, self._filter)
        explanation = explain(self._config, self._hash_key, report, question, probe, report.at_ns)
        if self._blocks is not None:
            explanation["block"] = await asyncio.to_thread(self._blocks.block_of, host_network(question.client))
            explanation["holds"] = await asyncio.to_thread(self._blocks.holds_on, host_network(question.client))
        if self._balancing is not None:
            explanation["why"] = "; ".join(
                (explanation["why"], *await self._balancing.reasons(self._group_index(explanation["group"])))
            )
        return explanation

    def _probe(self, filter_: Filter, frame: bytes) -> Probe:
        """Run `frame` through the filter and return its verdict.

        Without a virtual MAC, the frame is first addressed to this node's own MAC.
        """
        if self._config.shared_mac is None:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ioctl_socket:
                frame = mac_of(filter_.attachments[0].interface, ioctl_socket) + frame[6:]
        return filter_.probe(frame)

    async def leave(self, force: bool, within_s: int) -> Prepared:
        """Plan to drain this node, and to leave the cluster when its last connection ends or after `within_s` seconds.

        Without `force`, raise Refused if the cluster needs this node. The run returns once it is known whether the node
        is drained, not when it has left.
        """
        if not force:
            undone, unreachable = await self.departure.undone(), await self.departure.unreachable()
            check_leave(Snapshot(self._config, await self._engine.report(), undone, self._movable()), unreachable)
        plan = member_plans.leave_plan(self.name, within_s, force=force)
        return Prepared(plan, partial(self._leave, force, within_s))

    async def _leave(self, force: bool, within_s: int) -> Operation:
        self.departure.begin(within_s, force=force)
        when = f"when its last connection ends, in {within_s} s at the latest" if within_s else "at once"
        self._events.append("leave.requested", f"{self.name} leaves the cluster {when}", {"within_seconds": within_s})
        is_drained = await self.departure.has_drained()
        doing = "takes no new clients, and leaves" if within_s and is_drained else "leaves"
        caveat = ". Until then it takes new clients, as no other node can" if within_s and is_drained is False else ""
        if is_drained and self._config.filters and (deadline_s := self._config.drain_deadline_s) < within_s:
            caveat = f". Warning: its connections are cut after {deadline_s:g} s, by drain_deadline_s in farm.toml"
        return Operation(accepted=True, text=f"{self.name} {doing} {when}{caveat}")

    def _local_facts(self, first: Sequence[Finding]) -> LocalFacts:
        """Collect what only this node knows for its status: filters, findings, and the state of its configuration.

        The findings `first` come before those about the disk and a departure.
        """
        current, newest = self._configs.current, self._configs.newest
        new_port = 0 if newest.config.port == current.config.port else newest.config.port
        findings = (*first, *disk_findings(self._config.state_dir), *self.departure.findings())
        is_applied, is_undo_stuck = self._daemon.is_applied, self._configs.is_undo_stuck(boot_ns())
        return LocalFacts(self._filters(), findings, current.id, newest.id, is_applied, is_undo_stuck, new_port)

    def _filters(self) -> tuple[FilterData, ...]:
        """Return where and how the filter is attached, for each interface; empty on a node without a filter."""
        if self._filter is None:
            return ()
        return tuple(
            FilterData(
                interface=attachment.interface,
                mode=attachment.mode,
                reason=attachment.reason,
                reattached=attachment.reattached,
            )
            for attachment in self._filter.attachments
        )

    def _serving_member(self, name: str) -> Member:
        """Return the node called `name`. Raises FarmError if there is none, or it is only a witness."""
        member = self._config.member(name)
        if member is None:
            names = ", ".join(node.name for node in self._config.nodes)
            raise NO_SUCH_FARM_MEMBER.error(name=name, names=names)
        if member.role is not Role.NODE:
            raise NODE_IS_WITNESS.error(node=name)
        return member

    def _group_index(self, name: str) -> int:
        """Return the index of the group `name`. Raises FarmError if there is no such group."""
        for group in self._config.groups:
            if group.name == name:
                return group.index
        names = ", ".join(group.name for group in self._config.groups)
        raise NO_SUCH_GROUP.error(name=name, names=names)


def _member_path(member: Member, command: str) -> str:
    return f"/v1/members/{quote(member.name, safe='')}/{command}"


@contextmanager
def _as_refusal(refusal: Refused) -> Iterator[None]:
    """Raise this node's `refusal` of a drain in place of the drained node's error, unless that tells of lost data."""
    try:
        yield
    except FarmError as error:
        if DRAIN_WOULD_LOSE_DATA.matches(error):
            raise
        raise refusal from None


def _heard(report: EngineReport) -> set[NodeId]:
    """Return the nodes of the view in `report` that are heard, and whose farmd has not been given up."""
    members = report.view.members if report.view else frozenset()
    return {
        peer.id
        for peer in report.peers
        if peer.id in members and peer.state not in SILENT and Unavailability.UNATTENDED not in peer.unavailable
    }


def disk_findings(folder: Path) -> Iterator[Finding]:
    """Yield a warning if the disk of `folder` is read-only or nearly full.

    The node goes on serving, so nobody would notice it otherwise.
    """
    with suppress(OSError):
        disk = os.statvfs(folder)
        if disk.f_flag & os.ST_RDONLY:
            yield STATE_DISK_READ_ONLY(folder=folder)
        elif (free_bytes := disk.f_bavail * disk.f_frsize) < _LEAST_BYTES:
            yield STATE_DISK_FULL(folder=folder, left_mb=free_bytes >> 20)
