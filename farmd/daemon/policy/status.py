# SPDX-License-Identifier: Apache-2.0
"""From the engine's report to what `farmctl status` shows. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from farmd.base.clock import utc_of_boot_ns
from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport, PeerReport
from farmd.config.farm.values import FarmConfig, Listen, Member, Profile
from farmd.daemon.policy.traffic import START_FARMD, hindered_problems, hindrance_of, is_standby
from farmd.daemon.policy.voters import is_overdue, no_vote_to_spare, roll_in_force, too_few_votes, voter_change
from farmd.model.answers import (
    EngineData,
    FarmStatus,
    FilterData,
    GroupShare,
    LeaseData,
    MemberData,
    ProblemData,
    RuleData,
    ViewData,
)
from farmd.model.buckets import BUCKETS
from farmd.model.hindrance import Hindrance
from farmd.model.nodes import SILENT, MemberState, NodeId, Role
from farmd.model.rules import at_port
from farmd.model.view import NO_CONFIG, ConfigId

SEND_ERRORS = "send-errors"
"""A key in `EngineReport.dropped`. Unlike the other keys, it counts datagrams that could not be sent."""
_JUST_STARTED_S = 60
"""For this long a node may hear nobody though everything is fine: a switch port can take 50 s before it forwards."""


@dataclass(frozen=True, slots=True)
class LocalFacts:
    """What the daemon knows beside the engine's report."""

    filters: tuple[FilterData, ...]
    problems: tuple[ProblemData, ...] = ()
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
    """The farm as this node sees it at `now_ns` (CLOCK_BOOTTIME)."""
    peers = {peer.id: peer for peer in report.peers}
    members = [_member(config, report, member, peers.get(member.id), now_ns) for member in config.members]
    lease = _lease(report, now_ns)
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
        problems=[
            *local.problems,
            *_configuration_problems(config, report, local),
            *_problems(config, report, members, lease),
        ],
        engine=_engine(report),
        config_hash=f"{local.config_id:016x}",
    )
    if (change := voter_change(config, report)) is not None:
        status["voter_change"] = change
        if is_overdue(report, now_ns):
            status["problems"].append(change)
    if pairs := {module.name: list(module.pair.nodes) for module in config.modules if module.pair is not None}:
        status["pairs"] = pairs
    if config.health is not None:
        status["health"] = _health_url(config.health)
    return status


def _health_url(place: Listen) -> str:
    """The farm's health URL on this node. The health URLs of rules begin with it."""
    return f"http://{at_port(place.address, place.port)}/health"


def _engine(report: EngineReport) -> EngineData:
    dropped = dict(report.dropped)
    send_errors = dropped.pop(SEND_ERRORS, 0)
    return EngineData(datagrams_dropped=dropped, send_errors=send_errors)


def _view(report: EngineReport) -> ViewData | None:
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
    heard_ns = None if peer is None else peer.last_heard_ns
    since_ns = None if peer is None else peer.since_ns
    heard = None if peer is None or peer.state in SILENT else peer
    if heard is not None and heard.state is MemberState.DRAINING and not heard.connections:
        heard = None  # This zero is from before the drain. A node that has counted zero since is `drained`.
    return MemberData(
        name=member.name,
        address=str(member.addresses[0]),
        number=member.id,
        role=member.role,
        voter=member.id in roll_in_force(config, report).voters,
        self=member.id == config.me.id,
        state=MemberState.UNSEEN if peer is None else peer.state,
        since=None if since_ns is None else utc_of_boot_ns(since_ns),
        last_heard_seconds=None if heard_ns is None else round(max(0, now_ns - heard_ns) / 1e9, 3),
        groups=list(_shares(config, report, member, is_out=peer is not None and peer.state is MemberState.JOINING)),
        connections=None if heard is None else heard.connections,
        held_connections=None if heard is None else heard.held_connections,
    )


def _shares(config: FarmConfig, report: EngineReport, member: Member, *, is_out: bool) -> Iterator[GroupShare]:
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
        said = hindrance_of(report, member.id, group.index)
        if said and not is_standby(config, report, member.id, group.index):
            share["hindrance"] = said.word
        yield share


def _offered(config: FarmConfig, report: EngineReport) -> tuple[ConfigId, ...]:
    """The configurations that this node could use. One with a new port is missing until all have answered on it."""
    return next((peer.config_ids for peer in report.peers if peer.id == config.me.id), ())


def _configuration_problems(config: FarmConfig, report: EngineReport, local: LocalFacts) -> Iterator[ProblemData]:
    """Problems: the farm has never started, this node lacks the configuration in force, or a new one is waiting."""
    files = {peer.id: peer.config_ids for peer in report.peers}
    names = {member.id: member.name for member in config.members}
    view, me = report.view, config.me
    if view is None:
        if not report.founded and not any(peer.leased for peer in report.peers):
            missing = ", ".join(names[peer.id] for peer in report.peers if not peer.config_ids and peer.id in names)
            yield ProblemData(
                severity="error",
                text=f"a new farm serves as soon as all its servers have started; not heard yet: {missing or 'none'}",
                next_step=f"If the farm runs already, add {me.name} there first: put its [[member]] into farm.toml on "
                "a server that serves, and run `farmctl apply` there. If the farm is new, start farmd on all servers. "
                "To begin without one, take it out of farm.toml on the others, and run `farmctl reload` on each",
            )
        return
    if view.config_id not in _offered(config, report):
        havers = ", ".join(names[node] for node, known in files.items() if view.config_id in known and node in names)
        yield ProblemData(
            severity="error",
            text=f"{me.name} has a different configuration than the one in force: it takes no new clients",
            next_step=_port_first(config, report, local)
            or "After `farmctl apply` the servers exchange the files by themselves, so first wait a minute. "
            f"Unless this server was removed, copy farm.toml and the key from {havers or 'a node that serves'}, "
            "but keep this server's own [node] table. Then run `farmctl reload`",
        )
        return
    away = {peer.id for peer in report.peers if peer.state in (MemberState.FAILED, MemberState.LEFT)}
    # Absent nodes fetch it when they are back.
    names = {node: name for node, name in names.items() if node not in away}
    # A node that waits for its new files still offers those in force. A node without them has missed a change.
    behind = [node for node, known in files.items() if known and view.config_id not in known and node in names]
    for name in map(names.pop, behind):
        yield ProblemData(
            severity="warning",
            text=f"{name} lacks the configuration that is in force: it takes no new clients",
            next_step=f"If this lasts, see `farmctl status` on {name}",
        )
    newer = [names[node] for node, known in files.items() if known and known[0] != view.config_id and node in names]
    if newer:
        older = [names[node] for node in sorted(view.members) if names.get(node) not in (None, *newer)]
        if not older and report.deadline_ns <= report.at_ns:
            return  # All have the new files. They are in force, but this node has an old view.
        if local.is_undo_stuck:
            # A witness is not a member of the view. But if it leads the votes, it too must have the undo.
            yield _stuck_undo(config, report, older or [name for name in names.values() if name not in newer])
            return
        yield _not_in_force(config, report, local, newer, older)


def _port_first(config: FarmConfig, report: EngineReport, local: LocalFacts) -> str:
    """The next step while this node's engine tries a new heartbeat port, or cannot open it; "" otherwise."""
    waits = local.new_port and local.newest not in _offered(config, report)
    return "First finish the change of `port`, or give it up: see the warning about that port" if waits else ""


def _stuck_undo(config: FarmConfig, report: EngineReport, late: Sequence[str]) -> ProblemData:
    """The problem that the nodes `late` have not taken an undo, and have not stepped aside (`lateundo`)."""
    where = listed(late) or "another server"
    step = f"See `farmctl status` on {where}: make room on a full disk there, and start farmd if it does not answer"
    if stopped := _without_farmd(config, report, late):
        step = START_FARMD.format(listed(stopped))
    return ProblemData(
        severity="error",
        text=f"the undo of the unconfirmed change is stuck on {where}, so that change is still in force on all nodes",
        next_step=f"{step}. The undo then goes on by itself",
    )


def _without_farmd(config: FarmConfig, report: EngineReport, names: Sequence[str]) -> list[str]:
    """Those of `names` whose engine says that its farmd is gone or hangs."""
    unattended = [node.name for node in config.nodes if hindrance_of(report, node.id, 0) is Hindrance.UNATTENDED]
    return [name for name in names if name in unattended]


def _not_in_force(
    config: FarmConfig, report: EngineReport, local: LocalFacts, newer: Sequence[str], older: Sequence[str]
) -> ProblemData:
    """The problem that the nodes `newer` offer a new configuration, and the nodes `older` do not."""
    why, step = "other nodes have a different one", _port_first(config, report, local)
    if stopped := _without_farmd(config, report, older):
        step = f"{START_FARMD.format(listed(stopped))}: it fetches what `farmctl apply` has changed"
    elif step or (local.new_port and older):  # A node that has answered on the new port has a file with that port.
        why = f"not all servers answer each other on UDP port {local.new_port}"
        passed = f"All servers have answered {config.me.name} on that port"
        step = step or f"{passed}. See `farmctl status` on {listed(older)}: it says what is missing"
    elif local.is_applied:
        step = f"The change is applied. If this lasts, see `farmctl status` on {listed(older) or 'the other nodes'}"
    else:
        step = (
            f"Run `farmctl apply` on {newer[0]}; it copies farm.toml and the key to {', '.join(older) or 'all nodes'}. "
            "If you have done that, see `farmctl status` on those. "
            "To take the edit back instead, correct the file and run `farmctl reload` on each server that has read it"
        )
    text = f"farm.toml or the hash key of {', '.join(newer)} is not in force: {why}"
    return ProblemData(severity="warning", text=text, next_step=step)


def _problems(
    config: FarmConfig, report: EngineReport, members: Sequence[MemberData], lease: LeaseData
) -> Iterator[ProblemData]:
    yield from _dark_groups(config, report) if lease["valid"] else ()
    if not lease["valid"] and config.me.role is Role.NODE:
        step, order = _without_lease(config, report, members)
        yield ProblemData(
            severity="error",
            text=f"{config.me.name} serves nobody, as it has no lease: "
            + ("its filter accepts nothing" if config.filters else "its health URLs say 503"),
            next_step=step,
            order=order,
        )
    if few := too_few_votes(config):
        yield few
    if not report.exclusive and config.profile is Profile.AVAILABLE:
        is_back = any(member["state"] == MemberState.JOINING for member in members)
        mend = "Bring the peer or the link to it back, or add a witness and use profile exclusive"
        yield ProblemData(
            severity="warning",
            text=f"{config.me.name} serves alone; if only the link broke, the other server serves, too",
            next_step="Wait: the other server is back, and is let in soon" if is_back else mend,
        )
    waiting = () if report.view is None else report.view.departures.waiting & report.view.members
    departing = {node.name for node in config.nodes if node.id in waiting}
    for member in members:
        is_needed, is_departing = not lease["valid"], member["name"] in departing
        for problem in _member_problems(config, member, is_needed=is_needed, is_departing=is_departing):
            yield {**problem, "node": member["name"]}
    yield from no_vote_to_spare(config, report)
    yield from hindered_problems(config, report)
    for warning in report.warnings:
        text, _, step = warning.partition(". ")
        yield ProblemData(severity="warning", text=text, next_step=step)


def _dark_groups(config: FarmConfig, report: EngineReport) -> Iterator[ProblemData]:
    """Groups that people's orders have left without a node. Groups of modules are skipped: a module reports itself."""
    view, modules = report.view, {module.name for module in config.modules}
    if view is None or not report.started:
        return
    for group in config.groups:
        weights = view.weights[group.index]
        is_ordered = all(node in view.drained or not weights[node] for node in view.members)
        if is_ordered and group.name not in modules and not any(view.weight(group.index, one) for one in view.members):
            text = f"no node takes new clients of group {group.name}: each is away, drained or has weight 0"
            step = "Run `farmctl ready NODE` or `farmctl weight NODE 100`"
            if group.index == 0 and config.filters:  # Only the owners of its buckets answer (ebpf/neighbour.h).
                text += ". So nobody answers ARP or neighbour discovery for any VIP, and all groups lose their clients"
                step = f"Run `farmctl ready NODE` or `farmctl weight NODE 100 --group {group.name}`"
            yield ProblemData(severity="error", text=text, next_step=step)


def _without_lease(config: FarmConfig, report: EngineReport, members: Sequence[MemberData]) -> tuple[str, str]:
    """How this node gets its lease back, and the order that helps, if one does."""
    leased = {peer.id for peer in report.peers if peer.leased}
    serving = [member.name for member in config.members if member.id in leased]
    is_in = report.view is not None and report.started and config.me.id in report.view.members
    away = [member["name"] for member in members if member["voter"] and member["state"] in SILENT]
    if serving and not (is_in and away):  # A peer that serves alone does not send its view: ours is old then.
        if any(peer.id == config.me.id and peer.state is MemberState.UNFIT for peer in report.peers):
            return f"Fix what keeps clients from reaching this node: only then can {listed(serving)} let it in", ""
        if report.view is not None and report.view.config_id not in _offered(config, report):
            return f"Give this node the configuration that is in force: only then can {listed(serving)} let it in", ""
        longest_s = config.timing.hold_down_max_ns // 1_000_000_000
        step = f"Wait: {listed(serving)} will let this node in within {longest_s} s. Recent failures add to the wait"
        return step, ""
    me = config.me.name
    since_ns = next((peer.since_ns for peer in report.peers if peer.id == config.me.id), None) or 0
    if report.founded and report.view is None and report.at_ns - since_ns < _JUST_STARTED_S * 10**9:
        unheard = f", and has not heard {listed(away)} yet" if away else ""
        return f"Wait: {me} has just started{unheard}. Look again in {_JUST_STARTED_S} s at the latest", ""
    roll = roll_in_force(config, report)
    heard = {NodeId(member["number"]) for member in members if member["state"] not in SILENT}
    copies = [module.name for module in config.modules if module.pair is not None and me in module.pair.nodes]
    loss = f". With that order, all that was written to {listed(copies)} without {me} is lost" if copies else ""
    if not report.founded or not away or roll.quorum(heard):
        text = "It must hear more than half of the voting nodes: `farmctl status` shows which it does not hear"
        if away or not report.founded:
            return text, ""
        alone = f"If it hears all, it waits for the vote of a removed server: run `farmctl ready {me} --alone`"
        return f"{text}. {alone}{loss}", "alone"
    alone = f"Only if they are off for good, run `farmctl ready {me} --alone`: if they run, clients are served twice"
    return f"Start {listed(away)}, or fix the network. {alone}{loss}", "alone"


def _member_problems(
    config: FarmConfig, member: MemberData, *, is_needed: bool, is_departing: bool
) -> Iterator[ProblemData]:
    """Why a member does not serve, as far as this node can tell.

    `is_needed`: this node has no lease, so it must not advise removing the member, or waiting for it to join.
    """
    if member["state"] in (MemberState.FAILED, MemberState.UNSEEN):
        yield ProblemData(
            severity="error" if member["state"] == MemberState.FAILED else "warning",
            text=f"{member['name']} is {member['state']}",
            next_step=f"Check that {member['name']} is on and that farmd runs there, that its farm.toml has this "
            f"server's address and farm name, and that no firewall blocks UDP port {config.port} between the nodes",
        )
    if member["state"] == MemberState.JOINING and not member["self"] and not is_needed:
        yield ProblemData(
            severity="warning",
            text=f"{member['name']} is joining",
            next_step=f"Wait. If this lasts, run `farmctl status` on {member['name']}: it says what keeps it out",
        )
    if member["state"] == MemberState.LEFT:
        do_without = "" if is_needed else f". To do without it: farmctl remove {member['name']}"
        yield ProblemData(
            severity="warning",
            text=f"{member['name']} has left the farm: by an order, at a shutdown, or because its farmd had stopped",
            next_step=f"It comes back when it boots, or with `farmctl ready {member['name']}`{do_without}",
        )
    if member["state"] == MemberState.UNHEARD:
        yield ProblemData(
            severity="warning",
            text=f"{config.me.name} does not hear {member['name']}, but other nodes do, so {member['name']} serves",
            next_step=f"Find out what blocks UDP port {config.port} from there to here",
        )
    if is_departing and not member["self"]:  # `Departure` says this of our own node, and with its deadline.
        yield ProblemData(
            severity="warning",
            text=f"{member['name']} leaves the farm when its last connection ends, or its time is up",
            next_step=f"Wait. Unless it shuts down, `farmctl ready {member['name']}` keeps it in the farm",
            order="ready",
            is_departure=True,
        )
    is_drained = member["state"] in (MemberState.DRAINING, MemberState.DRAINED) and not is_departing
    if is_drained and not any(share["effective_weight"] for share in member["groups"]):
        yield ProblemData(
            severity="warning",
            text=f"{member['name']} is drained, so it takes no new clients",
            next_step=f"`farmctl ready {member['name']}` ends the drain",
            order="ready",
        )
    if member["state"] == MemberState.UNFIT:
        yield ProblemData(
            severity="error",
            text=f"clients cannot reach {member['name']}, so it has handed them over",
            next_step="Look at its cable and switch port; `farmctl status` there says what else is wrong",
        )
