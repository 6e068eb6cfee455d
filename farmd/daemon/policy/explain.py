# SPDX-License-Identifier: Apache-2.0
"""Which node serves a client, and why. Computes the answer from the view, and checks it with the kernel's filter."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_network

from farmd.base.findings.catalogue.api import (
    NO_RULE_OF_VERSION,
    NO_SUCH_RULE,
    NO_SUCH_VIP,
    NO_VIP_OF_VERSION,
    PACKET_ID_OUT_OF_RANGE,
)
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.control import Probe
from farmd.cluster.filter.reasons import Reason, Verdict
from farmd.config.farm.values import ClusterConfig, Delivery, FarmConfig
from farmd.daemon.policy.probe_frames import ProbeFlow, probe_frames
from farmd.daemon.policy.traffic import refusal
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.explanation import Explanation, PlanesData, ProofData
from farmd.model.network.question import PacketKind, Question
from farmd.model.network.rules import Address, Affinity, Protocol, Rule, RuleBook
from farmd.model.network.siphash import client_message, network_of, siphash13
from farmd.model.refusals import ClientLimitsData

_ANY_PORT = 49152
"""First dynamic port (RFC 6335): stands for the client's port in a probe when the question named none."""
_ANY_ID = 0xFA12
"""Stands for the identification of a packet when the question named none."""
_LOST_ID = 0xFA13
"""The identification of a fragment whose first fragment is lost. The filter may remember `_ANY_ID`, so it differs."""
_REFUSALS = (Reason.DROP_NO_LISTENER, Reason.DROP_BLOCKED, Reason.DROP_OVER_LIMIT)
"""The reasons for which a node drops a client of its own bucket."""


@dataclass(frozen=True, slots=True)
class _Case:
    """A question with everything filled in."""

    flow: ProbeFlow
    packet: PacketKind
    identification: int
    rule: Rule | None
    """The rule that steers the packet. None: it is steered by client-ip in group 0, or not at all if `lost`."""
    lost: bool = False
    """A fragment that cannot be steered: it has no ports, and the rules of its VIP steer differently."""

    @property
    def affinity(self) -> Affinity:
        """The part of the packet that is hashed: the rule's affinity, or the client's address without a rule."""
        return Affinity.CLIENT_IP if self.rule is None else self.rule.affinity

    @property
    def group(self) -> int:
        """The index of the rule's group, or 0 without a rule."""
        return 0 if self.rule is None else self.rule.group

    @property
    def extra(self) -> int:
        """The client port or packet id that is hashed beside the address; 0 for an ICMP error, which lacks the id."""
        if self.affinity is Affinity.PACKET_ID:
            return 0 if self.packet is PacketKind.ICMP_ERROR else self.identification
        return self.flow.port


def explain(
    config: FarmConfig,
    key: bytes,
    report: EngineReport,
    question: Question,
    probe: Callable[[bytes], Probe] | None,
    now_ns: int,
) -> Explanation:
    """Explain which node serves the client in `question`, and check that against this node's filter.

    `key` is the bucket hash's key. `probe` runs the loaded filter on a frame; it is None on a witness.

    Raises:
        NotFound: no rule serves that VIP and port, or the client's address family has no VIP.
        BadRequest: there is no such packet.
    """
    case = _complete_question(config, question)
    rule = case.rule
    digest = siphash13(key, client_message(key, case.affinity, question.client, case.extra))
    bucket = digest % BUCKETS
    view = report.view
    outside = config.delivery is Delivery.EXTERNAL
    owner = None if view is None or outside or case.lost else view.owner(case.group, bucket)
    bitmaps = report.bitmaps[case.group] if report.bitmaps else CLOSED
    bits = _bucket_flags(bitmaps, bucket)
    with_ports = None if case.packet is PacketKind.ECHO else case
    refused = ""
    if rule is not None and owner is not None and case.packet is PacketKind.OPENING:
        refused = refusal(config, report, rule, owner)
    return Explanation(
        client=str(question.client),
        port=question.port,
        vip=str(case.flow.vip),
        vport=None if with_ports is None else case.flow.vport,
        protocol=None if with_ports is None else case.flow.protocol,
        rule=None if rule is None else rule.name,
        ports=None if rule is None else rule.ports_text,
        packet=case.packet,
        affinity=case.affinity,
        key=_key_text(case, question),
        hash=f"0x{digest:016x}",
        bucket=bucket,
        group=config.groups[case.group].name,
        owner=None if owner is None else _node_name(config, owner),
        why=_LOST if case.lost else refused + _explain_owner(config, report, case.group, owner),
        planes=bits,
        limits=_limits(config, rule, question.client),
        proof=None
        if probe is None
        else _check_with_filter(config, case, probe, bits, owner, lease_valid=report.deadline_ns > now_ns),
    )


_LOST = "only the first fragment has the ports, and on this VIP the choice of the node depends on them"


def _limits(config: FarmConfig, rule: Rule | None, client: Address) -> ClientLimitsData | None:
    """Return the client limits of `rule` and whether `client` is exempt from them; None if it has no limits."""
    for limited in config.limited_rules:
        if rule is not None and rule.index in limited.rules:
            limits = limited.limits
            is_node = any(client in member.addresses for member in config.members)
            return ClientLimitsData(
                connections=limits.connections,
                connections_per_second=limits.connections_per_second,
                dry_run=limits.dry_run,
                is_exempt=is_node or any(client in ip_network(network) for network in limits.exempt),
            )
    return None


def _complete_question(config: FarmConfig, question: Question) -> _Case:
    """Fill in the defaults for all that `question` leaves open, and find the rule that steers its packet."""
    named = _named_rule(config, question)
    protocol = question.protocol or (named.protocol if named else Protocol.TCP)
    vip = question.vip or (named.vip if named else _any_vip(config, question.client))
    vport = question.vport if question.vport is not None else (named.port if named else 0)
    flow = ProbeFlow(question.client, question.port if question.port is not None else _ANY_PORT, vip, vport, protocol)
    kind = question.packet
    if kind is PacketKind.FOLLOWING and protocol is Protocol.UDP:
        kind = PacketKind.OPENING  # Sessions over UDP (ebpf/sessions.h) are left out of account.
    chosen = _LOST_ID if kind is PacketKind.LOST_FRAGMENT else _ANY_ID
    identification = question.identification if question.identification is not None else chosen
    if vip.version == 4 and identification >= 1 << 16:
        raise PACKET_ID_OUT_OF_RANGE.error(identification=identification)
    if kind is PacketKind.LOST_FRAGMENT:
        orphan = RuleBook(config.rules).orphan(vip, protocol)
        return _Case(flow, kind, identification, orphan, lost=orphan is None)
    if kind is PacketKind.ECHO:  # A floating VIP's rule for TCP takes all other protocols, too.
        named = RuleBook(config.rules).orphan(vip, Protocol.TCP) if vip in config.floating_vips else None
    return _Case(flow, kind, identification, named)


def _named_rule(config: FarmConfig, question: Question) -> Rule | None:
    """Return the rule for the VIP and port in `question`; without a VIP, the first rule that fits the client.

    Returns None if the packet needs no rule: a ping, or a port without a rule when those are not dropped. Raises
    NotFound for an unknown VIP, or if no rule fits.
    """
    if question.vip is None:
        fit = (rule for rule in config.rules if rule.vip.version == question.client.version)
        rule = next((rule for rule in fit if question.protocol in (None, rule.protocol)), None)
        if rule is not None or question.packet is PacketKind.ECHO:
            return rule
        raise NO_RULE_OF_VERSION.error(
            client=question.client, protocol=question.protocol or "tcp or udp", version=question.client.version
        )
    if question.vip not in config.vips:
        listed = ", ".join(map(str, config.vips)) or "none"
        raise NO_SUCH_VIP.error(vip=question.vip, known=listed)
    if question.packet is PacketKind.ECHO:
        return None
    book, port = RuleBook(config.rules), question.vport or 0
    for protocol in Protocol if question.protocol is None else (question.protocol,):
        if rule := book.find(question.vip, protocol, port):
            return rule
    if not config.drop_without_rule:
        return None
    served = ", ".join(f"{rule.vip}:{rule.ports_text}/{rule.protocol}" for rule in config.rules) or "nothing"
    raise NO_SUCH_RULE.error(vip=question.vip, vport=question.vport, protocol=question.protocol or "tcp", served=served)


def _any_vip(config: FarmConfig, client: Address) -> Address:
    """Return the first VIP of the same IP version as `client`. Raises NotFound if there is none."""
    for vip in config.vips:
        if vip.version == client.version:
            return vip
    raise NO_VIP_OF_VERSION.error(client=client, version=client.version)


def _key_text(case: _Case, question: Question) -> str:
    """Describe in words what was hashed to choose the client's bucket."""
    client = str(question.client)
    if case.affinity is Affinity.CLIENT_NETWORK:
        return f"{network_of(question.client)}/{24 if question.client.version == 4 else 64}"
    if case.affinity is Affinity.CLIENT_IP_PORT:
        chosen = "" if question.port is not None else " (a port of our choice: each port has its own bucket)"
        return f"{client} port {case.flow.port}{chosen}"
    if case.affinity is Affinity.PACKET_ID and case.packet is PacketKind.ICMP_ERROR:
        return f"{client} (an ICMP error does not contain the client's packet id)"
    if case.affinity is Affinity.PACKET_ID:
        chosen = "" if question.identification is not None else " (an id of our choice: each id has its own bucket)"
        return f"{client} packet id {case.identification}{chosen}"
    return client


def _bucket_flags(bitmaps: Bitmaps, bucket: int) -> PlanesData:
    return PlanesData(
        own=bool(bitmaps.own >> bucket & 1),
        held=bool(bitmaps.held >> bucket & 1),
        fresh=bool(bitmaps.fresh >> bucket & 1),
    )


def _node_name(config: ClusterConfig, node: NodeId) -> str:
    return next((member.name for member in config.members if member.id == node), f"node number {node}")


def _explain_owner(config: ClusterConfig, report: EngineReport, group: int, owner: NodeId | None) -> str:
    """Explain in words why `owner` gets the client: the view, and the nodes' weights in `group`."""
    view = report.view
    if config.delivery is Delivery.EXTERNAL:
        return "no filter: a load balancer outside decides, among the nodes whose health URL says 200"
    if view is None:
        return "this node has no view yet"
    weights = ", ".join(
        f"{member.name} {_describe_weight(report, view, group, member.id)}"
        for member in config.nodes
        if member.id in view.members
    )
    state = "started" if report.started else "not started yet"
    if owner is None:
        return f"view {view.epoch} ({state}) gives it to nobody: no node has a weight above 0 ({weights})"
    return f"view {view.epoch} ({state}), weights: {weights}"


def _describe_weight(report: EngineReport, view: View, group: int, node: NodeId) -> str:
    if node in view.drained:
        weight = view.weight(group, node)
        return f"{weight} (drained, but no other node can replace it)" if weight else "drained"
    if view.unavailable and node in view.unavailable[group]:
        return f"0 ({report.unavailability(node, group).word})"
    return str(view.weight(group, node))


def _check_with_filter(
    config: FarmConfig,
    case: _Case,
    probe: Callable[[bytes], Probe],
    bits: PlanesData,
    owner: NodeId | None,
    *,
    lease_valid: bool,
) -> ProofData:
    """Run the packet of `case` through the filter with `probe`. Return the verdict, and whether it was expected.

    The expectation follows from `bits`, the bucket's state on this node, from the bucket's `owner`, and from whether
    this node's lease is valid.
    """
    frames = probe_frames(config.virtual_mac, case.flow, case.packet, case.identification)
    result = [probe(frame) for frame in frames][-1]
    expected = _expected_verdicts(case, bits, lease_valid)
    if config.delivery is Delivery.DIRECTED and not case.lost:
        expected = _expected_if_directed(expected, bits, foreign=owner not in (None, config.me.id))
    return ProofData(
        node=config.me.name,
        verdict=result.verdict,
        reason=result.reason,
        sent_to=_node_name(config, owner) if owner is not None and result.reason is Reason.SENT_TO_OWNER else None,
        agrees=result.verdict in expected or result.reason in _REFUSALS,
    )


def _expected_if_directed(expected: tuple[Verdict, ...], bits: PlanesData, *, foreign: bool) -> tuple[Verdict, ...]:
    """Adapt the `expected` verdicts to directed forwarding, where the filter sends on what it would drop.

    `foreign` says that another node owns the bucket.
    """
    if Verdict.DROP not in expected:
        return expected
    if bits["fresh"] or bits["held"]:
        return (*expected, Verdict.TX)
    return (Verdict.TX,) if foreign else expected


def _expected_verdicts(case: _Case, bits: PlanesData, lease_valid: bool) -> tuple[Verdict, ...]:
    """Return the verdicts that the filter may give for `case`, by the bucket's `bits` and the lease.

    While a bucket moves, they depend on sockets that are not known here.
    """
    moving = bits["fresh"] or bits["held"]
    if not lease_valid or case.lost:
        return (Verdict.DROP,)
    if case.packet is PacketKind.LOST_FRAGMENT:
        return (Verdict.PASS if bits["own"] and not moving else Verdict.DROP,)
    if case.packet in (PacketKind.FOLLOWING, PacketKind.ICMP_ERROR) and moving:
        return (Verdict.PASS, Verdict.DROP)
    if bits["held"] and case.flow.protocol is Protocol.TCP and case.packet is not PacketKind.ECHO:
        return (Verdict.PASS, Verdict.DROP)  # a SYN also passes if this very connection has a socket here
    return (Verdict.PASS if bits["own"] else Verdict.DROP,)
