# SPDX-License-Identifier: Apache-2.0
"""Builds what `farmctl status` shows from the engine's report. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from farmd.base.clock import utc_of_boot_ns
from farmd.base.findings.catalogue.configuration import (
    CONFIG_DIFFERS,
    CONFIG_DIFFERS_IN_PORT,
    CONFIG_PENDING,
    CONFIG_PENDING_APPLIED,
    CONFIG_PENDING_NO_FARMD,
    CONFIG_PENDING_PORT,
    CONFIG_PENDING_PORT_ELSEWHERE,
    PEER_CONFIG_DIFFERS,
    UNDO_STUCK,
    UNDO_STUCK_NO_FARMD,
)
from farmd.base.findings.catalogue.members import (
    FARM_NOT_STARTED,
    NO_LEASE,
    NO_LEASE_HELD_DOWN,
    NO_LEASE_JUST_STARTED,
    NO_LEASE_OTHER_CONFIG,
    NO_LEASE_UNREACHABLE,
    NO_LEASE_VOTER_REMOVED,
    NO_LEASE_VOTERS_AWAY,
    NODE_DRAINED,
    NODE_FAILED,
    NODE_JOINING,
    NODE_LEAVING,
    NODE_LEFT,
    NODE_LOST,
    NODE_UNHEARD,
    NODE_UNREACHABLE,
    NODE_UNSEEN,
    SERVES_ALONE,
    SERVES_ALONE_PEER_JOINS,
)
from farmd.base.findings.catalogue.patching import PATCH_UNDER_WAY
from farmd.base.findings.catalogue.runner import DRAINED_BY_OPERATION, OPERATION_UNDER_WAY, STEP_OF_OPERATION
from farmd.base.findings.catalogue.traffic import (
    DRAINED_NODE_SERVES,
    GROUP_UNSERVED,
    NO_LISTENER,
    NO_SECOND_DATABASE,
    ROLL_UNDER_WAY,
    TWO_DATABASES,
)
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.report import EngineReport, PeerReport
from farmd.config.farm.values import FarmConfig, Member, Profile
from farmd.daemon.policy.prediction import if_each_fails
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.policy.traffic import traffic_findings
from farmd.daemon.policy.voters import is_overdue, no_vote_to_spare, too_few_votes, voter_change, voter_set_in_force
from farmd.model.answers import (
    EngineData,
    FarmStatus,
    FilterData,
    GroupShare,
    LeaseData,
    MemberData,
    RuleData,
    ViewData,
)
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import SILENT, MemberState, NodeId, Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_CONFIG, ConfigId
from farmd.model.network.rules import at_port
from farmd.status.diagnosis.causes import without_repetitions

SEND_ERRORS = "send-errors"
"""A key in `EngineReport.dropped`. Unlike the other keys, it counts datagrams that could not be sent."""
_JUST_STARTED_S = 60
"""For this long a node may hear nobody though everything is fine: a switch port can take 50 s before it forwards."""


@dataclass(frozen=True, slots=True)
class LocalFacts:
    """What the daemon knows beside the engine's report."""

    filters: tuple[FilterData, ...]
    findings: tuple[Finding, ...] = ()
    """The findings of the daemon's controllers."""
    config_id: ConfigId = NO_CONFIG
    """The configuration that the daemon uses."""
    newest: ConfigId = NO_CONFIG
    """What farm.toml said when farmd last read it."""
    is_applied: bool = False
    """See `Daemon.is_applied`."""
    is_undo_stuck: bool = False
    """See `LocalConfigs.is_undo_stuck`."""
    new_port: int = 0
    """The heartbeat port of `newest`; 0 if the daemon uses that port already."""


def farm_status(config: FarmConfig, report: EngineReport, now_ns: int, local: LocalFacts) -> FarmStatus:
    """Return the cluster's status as this node sees it at `now_ns` (CLOCK_BOOTTIME)."""
    peers = {peer.id: peer for peer in report.peers}
    members = [_member(config, report, member, peers.get(member.id), now_ns) for member in config.members]
    lease = _lease(report, now_ns)
    change = voter_change(config, report)
    findings = [
        *local.findings,
        *_config_findings(config, report, local),
        *(_unserved_groups(config, report) if lease["valid"] else ()),
        *_membership_findings(config, report, members, lease),
        *traffic_findings(config, report),
        *report.warnings,
        *([change] if change and is_overdue(report, now_ns) else ()),
    ]
    findings = list(_without_second_database(list(_as_parts_of_operation(findings))))
    status = FarmStatus(
        farm=config.farm,
        profile=config.profile,
        exclusive=report.exclusive,
        delivery=config.delivery,
        phase=report.phase,
        view=_view(report),
        lease=lease,
        filter=list(local.filters),
        vips=[str(vip) for vip in config.vips],
        members=members,
        groups=[group.name for group in config.groups],
        rules=[
            RuleData(
                name=rule.name,
                vip=str(rule.vip),
                protocol=rule.protocol,
                port=rule.port,
                ports=rule.ports_text,
                affinity=rule.affinity,
                group=config.groups[rule.group].name,
            )
            for rule in config.rules
        ],
        problems=[finding.as_problem() for finding in without_repetitions(findings, config.me.name)],
        if_fails=if_each_fails(
            config,
            voter_set_in_force(config, report),
            report.heard | {config.me.id},
            Snapshot(config, report).predict(),
        ),
        engine=_engine(report),
        config_hash=f"{local.config_id:016x}",
    )
    if change is not None:
        status["voter_change"] = change.as_problem()
    if pairs := {module.name: list(module.pair.nodes) for module in config.modules if module.pair is not None}:
        status["pairs"] = pairs
    if config.health is not None:
        status["health"] = f"http://{at_port(config.health.address, config.health.port)}/health"
    return status


def _engine(report: EngineReport) -> EngineData:
    dropped = dict(report.dropped)
    send_errors = dropped.pop(SEND_ERRORS, 0)
    return EngineData(datagrams_dropped=dropped, send_errors=send_errors)


def _view(report: EngineReport) -> ViewData | None:
    """Return the epoch, ballot and start time of the view in `report`, for the status; None without a view."""
    if report.view is None:
        return None
    return ViewData(
        epoch=report.view.epoch,
        ballot=str(report.view.ballot),
        started=report.started,
        since=utc_of_boot_ns(report.view_since_ns),
    )


def _lease(report: EngineReport, now_ns: int) -> LeaseData:
    left_s = max(0, report.deadline_ns - now_ns) / 1e9
    return LeaseData(left_seconds=round(left_s, 3), valid=left_s > 0)


def _member(
    config: FarmConfig, report: EngineReport, member: Member, peer: PeerReport | None, now_ns: int
) -> MemberData:
    """Return the status of the node `member`. `peer` is what the engine reports of it; None if it was never seen."""
    heard_ns = None if peer is None else peer.last_heard_ns
    since_ns = None if peer is None else peer.since_ns
    heard = None if peer is None or peer.state in SILENT else peer
    if heard is not None and heard.state is MemberState.DRAINING and not heard.connections:
        heard = None  # This zero is from before the drain. A node that has counted zero since is `drained`.
    data = MemberData(
        name=member.name,
        address=str(member.addresses[0]),
        number=member.id,
        role=member.role,
        voter=member.id in voter_set_in_force(config, report).voters,
        self=member.id == config.me.id,
        state=MemberState.UNSEEN if peer is None else peer.state,
        since=None if since_ns is None else utc_of_boot_ns(since_ns),
        last_heard_seconds=None if heard_ns is None else round(max(0, now_ns - heard_ns) / 1e9, 3),
        groups=list(_shares(config, report, member, is_out=peer is not None and peer.state is MemberState.JOINING)),
        connections=None if heard is None else heard.connections,
        held_connections=None if heard is None else heard.held_connections,
    )
    if member.name in config.lost and data["state"] in SILENT and not data["voter"]:
        data["lost"] = True
    return data


def _shares(config: FarmConfig, report: EngineReport, member: Member, *, is_out: bool) -> Iterator[GroupShare]:
    """Yield the weight and the number of buckets of `member` in each group; nothing for a witness.

    `is_out` says that the node is still joining, so that it is shown with no buckets.
    """
    if member.role is not Role.NODE:
        return
    view = report.view
    for group in config.groups:
        configured = config.weights[group.index].get(member.id, 0)
        buckets = 0 if view is None or is_out else view.owners[group.index].count(member.id)
        share = GroupShare(
            group=group.name,
            weight=configured if view is None else view.weights[group.index][member.id],
            effective_weight=0 if view is None else view.weight(group.index, member.id),
            buckets=buckets,
            share=round(buckets / BUCKETS, 4),
        )
        unavailability = report.unavailability(member.id, group.index)
        if unavailability and not Snapshot(config, report).is_standby(member.id, group.index):
            share["hindrance"] = unavailability.word
        yield share


def _offered_configs(config: FarmConfig, report: EngineReport) -> tuple[ConfigId, ...]:
    """Return the ids of the configurations that this node's engine could use.

    One with a new heartbeat port is missing until all nodes have answered on that port.
    """
    return next((peer.config_ids for peer in report.peers if peer.id == config.me.id), ())


def _config_findings(config: FarmConfig, report: EngineReport, local: LocalFacts) -> Iterator[Finding]:
    """Yield findings if the cluster has never started, a node lacks the configuration in force, or a new one waits."""
    files = {peer.id: peer.config_ids for peer in report.peers}
    names = {member.id: member.name for member in config.members}
    view, me = report.view, config.me
    if view is None:
        if not report.founded and not any(peer.leased for peer in report.peers):
            unheard = [names[peer.id] for peer in report.peers if not peer.config_ids and peer.id in names]
            yield FARM_NOT_STARTED(me=me.name, unheard=unheard or ["none"])
        return
    if view.config_id not in _offered_configs(config, report):
        sources = [names[node] for node, config_ids in files.items() if view.config_id in config_ids and node in names]
        kind = CONFIG_DIFFERS_IN_PORT if _awaits_port(config, report, local) else CONFIG_DIFFERS
        yield kind(me=me.name, sources=sources or ["a node that serves"])
        return
    away = {peer.id for peer in report.peers if peer.state in (MemberState.FAILED, MemberState.LEFT)}
    # Absent nodes fetch it when they are back.
    names = {node: name for node, name in names.items() if node not in away}
    # A node that waits for its new files still offers those in force. A node without them has missed a change.
    behind = [
        node for node, config_ids in files.items() if config_ids and view.config_id not in config_ids and node in names
    ]
    for name in map(names.pop, behind):
        yield PEER_CONFIG_DIFFERS(peer=name)
    newer = [
        names[node]
        for node, config_ids in files.items()
        if config_ids and config_ids[0] != view.config_id and node in names
    ]
    if newer:
        older = [names[node] for node in sorted(view.members) if names.get(node) not in (None, *newer)]
        if not older and not report.has_lease:
            return  # All have the new files. They are in force, but this node has an old view.
        if local.is_undo_stuck:
            # A witness is not a member of the view. But if it leads the votes, it too must have the undo.
            yield _stuck_undo(config, report, older or [name for name in names.values() if name not in newer])
            return
        yield _not_in_force(config, report, local, newer, older)


def _awaits_port(config: FarmConfig, report: EngineReport, local: LocalFacts) -> bool:
    """Return whether this node's engine is still testing a new heartbeat port, or cannot open it."""
    return bool(local.new_port) and local.newest not in _offered_configs(config, report)


def _stuck_undo(config: FarmConfig, report: EngineReport, late: Sequence[str]) -> Finding:
    """Return the finding that a timed undo of the configuration cannot come into force because of the nodes `late`.

    These nodes have neither installed the undo nor stepped aside (`late_undo`).
    """
    stopped = _without_farmd(config, report, late)
    return (UNDO_STUCK_NO_FARMD if stopped else UNDO_STUCK)(late=late or ["another node"], stopped=stopped)


def _without_farmd(config: FarmConfig, report: EngineReport, names: Sequence[str]) -> list[str]:
    """Return those of the nodes `names` whose engine says that its farmd is gone or hangs."""
    unattended = [node.name for node in config.nodes if report.unavailability(node.id, 0) is Unavailability.UNATTENDED]
    return [name for name in names if name in unattended]


def _not_in_force(
    config: FarmConfig, report: EngineReport, local: LocalFacts, newer: Sequence[str], older: Sequence[str]
) -> Finding:
    if stopped := _without_farmd(config, report, older):
        return CONFIG_PENDING_NO_FARMD(newer=newer, stopped=stopped)
    if _awaits_port(config, report, local):
        return CONFIG_PENDING_PORT(newer=newer, port=local.new_port)
    if local.new_port and older:  # A node that has answered on the new port has a file with that port.
        return CONFIG_PENDING_PORT_ELSEWHERE(newer=newer, older=older, port=local.new_port, me=config.me.name)
    if local.is_applied:
        return CONFIG_PENDING_APPLIED(newer=newer, older=older or ["the other nodes"])
    return CONFIG_PENDING(newer=newer, first=newer[0], older=older or ["all nodes"])


def _as_parts_of_operation(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield `findings`, with the drain and the rolling step of a running operation reworded as its parts.

    Their own remedies do not hold then: the operation ends its drain itself, and outlives the command that began it.
    """
    running = (
        finding for finding in findings if PATCH_UNDER_WAY.matches(finding) or OPERATION_UNDER_WAY.matches(finding)
    )
    operation = next(running, None)
    for finding in findings:
        if operation and ROLL_UNDER_WAY.matches(finding):
            yield STEP_OF_OPERATION(**finding.values, command=operation.values["command"])
        elif operation and NODE_DRAINED.matches(finding) and finding.node in operation.values["drained"]:
            yield DRAINED_BY_OPERATION(**finding.values, command=operation.values["command"])
        else:
            yield finding


def _without_second_database(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield `findings`, replacing any advice to start a service if a rule could send clients to two databases.

    That is so if one of the findings is TWO_DATABASES.
    """
    rule = next((candidate.values["rule"] for candidate in findings if TWO_DATABASES.matches(candidate)), None)
    for finding in findings:
        if rule and (NO_LISTENER.matches(finding) or DRAINED_NODE_SERVES.matches(finding)):
            yield finding.kind.variant(remedy=NO_SECOND_DATABASE)(**finding.values, rule=rule)
        else:
            yield finding


def _unserved_groups(config: FarmConfig, report: EngineReport) -> Iterator[Finding]:
    """Yield a finding for each group that drains or weights have left without a node.

    A module's group is skipped, because the module reports that itself.
    """
    view, modules = report.view, {module.name for module in config.modules}
    if view is None or not report.started:
        return
    for group in config.groups:
        weights = view.weights[group.index]
        is_commanded = all(node in view.drained or not weights[node] for node in view.members)
        if (
            is_commanded
            and group.name not in modules
            and not any(view.weight(group.index, member) for member in view.members)
        ):
            yield GROUP_UNSERVED(group=group.name)


def _membership_findings(
    config: FarmConfig, report: EngineReport, members: Sequence[MemberData], lease: LeaseData
) -> Iterator[Finding]:
    if not lease["valid"] and config.me.role is Role.NODE:
        yield _no_lease_finding(config, report, members)
    if vote_warning := too_few_votes(config):
        yield vote_warning
    if not report.exclusive and config.profile is Profile.AVAILABLE:
        is_back = any(member["state"] == MemberState.JOINING for member in members)
        yield (SERVES_ALONE_PEER_JOINS if is_back else SERVES_ALONE)(me=config.me.name)
    waiting = () if report.view is None else report.view.departures.waiting & report.view.members
    for member in members:
        yield from _member_findings(config, member, has_lease=lease["valid"], is_departing=member["number"] in waiting)
    yield from no_vote_to_spare(config, report)


def _no_lease_finding(config: FarmConfig, report: EngineReport, members: Sequence[MemberData]) -> Finding:
    me = config.me.name
    facts = {"me": me, "filters": config.filters, "balanced": not config.filters}
    leased = {peer.id for peer in report.peers if peer.leased}
    serving = [member.name for member in config.members if member.id in leased]
    is_in = report.view is not None and report.started and config.me.id in report.view.members
    away = [member["name"] for member in members if member["voter"] and member["state"] in SILENT]
    if serving and not (is_in and away):  # A peer that serves alone does not send its view: ours is old then.
        if any(peer.id == config.me.id and peer.state is MemberState.UNFIT for peer in report.peers):
            return NO_LEASE_UNREACHABLE(**facts, serving=serving)
        if report.view is not None and report.view.config_id not in _offered_configs(config, report):
            return NO_LEASE_OTHER_CONFIG(**facts, serving=serving)
        return NO_LEASE_HELD_DOWN(**facts, serving=serving, within_s=config.timing.longest_hold_down_ns // 10**9)
    since_ns = next((peer.since_ns for peer in report.peers if peer.id == config.me.id), None) or 0
    if report.founded and report.view is None and report.at_ns - since_ns < _JUST_STARTED_S * 10**9:
        return NO_LEASE_JUST_STARTED(**facts, away=away, within_s=_JUST_STARTED_S)
    heard = {NodeId(member["number"]) for member in members if member["state"] not in SILENT}
    if not report.founded or (away and voter_set_in_force(config, report).quorum(heard)):
        return NO_LEASE(**facts)
    mirrors = [module.name for module in config.modules if module.pair is not None and me in module.pair.nodes]
    return (NO_LEASE_VOTERS_AWAY if away else NO_LEASE_VOTER_REMOVED)(**facts, away=away, mirrors=mirrors)


def _member_findings(
    config: FarmConfig, member: MemberData, *, has_lease: bool, is_departing: bool
) -> Iterator[Finding]:
    """Yield a finding if the node `member` does not serve or is leaving, with the reason as far as it is known.

    `has_lease` says that this node, not `member`, has a lease. `is_departing` says that `member` waits to leave the
    cluster.
    """
    node = member["name"]
    match member["state"]:
        case _ if member.get("lost"):
            yield NODE_LOST(node=node, port=config.port)
        case MemberState.FAILED:
            yield NODE_FAILED(node=node, port=config.port)
        case MemberState.UNSEEN:
            yield NODE_UNSEEN(node=node, port=config.port)
        case MemberState.JOINING if has_lease and not member["self"]:
            yield NODE_JOINING(node=node)
        case MemberState.LEFT:
            yield NODE_LEFT(node=node, is_spare=has_lease)  # Without a lease, this node may need its vote.
        case MemberState.UNHEARD:
            yield NODE_UNHEARD(node=node, me=config.me.name, port=config.port)
        case MemberState.UNFIT:
            yield NODE_UNREACHABLE(node=node)
        case MemberState.DRAINING | MemberState.DRAINED if not is_departing:
            if not any(share["effective_weight"] for share in member["groups"]):
                yield NODE_DRAINED(node=node)
    if is_departing and not member["self"]:  # `Departure` says this of our own node, and with its deadline.
        yield NODE_LEAVING(node=node, is_departure=True)
