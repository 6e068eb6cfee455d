# SPDX-License-Identifier: Apache-2.0
"""Which VIPs this node announces by BGP, and whether its routing daemon agrees. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Set

from farmd.base.findings.catalogue.bgp import BGP_NO_SESSION, BGP_NOT_EXPORTED, BGP_NOT_WITHDRAWN, BGP_SESSION_DOWN
from farmd.base.findings.finding import Finding
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.policy.health import shared_groups, unserved
from farmd.host.net.listeners import Listener
from farmd.host.routing_daemons import RoutingState
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.network.rules import Address


def to_announce(
    config: FarmConfig, view: View, served: Collection[Listener], lossy: Set[NodeId] = frozenset()
) -> dict[Address, list[str]]:
    """Return the VIPs that this node announces while it has a lease, each with the groups it must serve for that.

    `served` are the listeners on this node, and `lossy` the nodes that alone lose large frames. Empty unless delivery
    is `directed` or `external`.
    """
    if config.delivery is Delivery.DIRECTED:
        makes_way = config.me.id in lossy and bool(view.members - view.drained - lossy)
        return {vip: [] for vip in config.host_vips} if _forwards(config, view) and not makes_way else {}
    if config.delivery is not Delivery.EXTERNAL:
        return {}  # A change to one of the two is not in force yet.
    groups_by_vip = {vip: _groups_here(config, view, vip, served) for vip in config.host_vips}
    return {vip: [config.groups[group].name for group in groups] for vip, groups in groups_by_vip.items() if groups}


def _forwards(config: FarmConfig, view: View) -> bool:
    """Return whether this node should attract packets with directed forwarding, where any node can pass them on.

    A drained node should get none, unless it is still needed.
    """
    groups = range(len(config.groups))
    serving = {node for node in view.members if any(view.weight(group, node) for group in groups)}
    return config.me.id not in view.drained or config.me.id in serving or not serving


def _groups_here(config: FarmConfig, view: View, vip: Address, served: Collection[Listener]) -> list[int]:
    """Return the groups of `vip` that this node serves; none if another node serves more of them.

    Also none if the listeners `served` cover no rule of `vip`. If this node has groups with one owner, only those are
    returned.

    A route cannot tell ports apart. So a group with one owner counts before all shared ones, and a service that has
    failed on all nodes takes no VIP away.
    """
    rules = [rule for rule in config.rules if rule.vip == vip]
    if rules and len(unserved(config, rules, served)) == len(rules):
        return []
    groups, shared = sorted({rule.group for rule in rules} or {0}), shared_groups(config)

    def groups_of(node: NodeId) -> list[int]:
        """Return the VIP's groups in which `node` has a weight."""
        return [group for group in groups if view.weight(group, node)]

    def rank(node: NodeId) -> tuple[int, int]:
        """Return (groups with one owner, all groups): how many of the VIP's groups `node` serves."""
        return sum(group not in shared for group in groups_of(node)), len(groups_of(node))

    own_groups = groups_of(config.me.id)
    if rank(config.me.id) < max(map(rank, view.members)):
        return []
    return [group for group in own_groups if group not in shared] or own_groups


def routing_findings(config: FarmConfig, announced: Set[Address], state: RoutingState) -> Iterator[Finding]:
    """Yield findings for BGP sessions that are down, and for VIPs that the routing daemon exports wrongly.

    `announced` are the VIPs that this node wants to announce, and `state` is what the routing daemon reports.
    """
    me, daemon = config.me.name, state.daemon
    if not state.established:
        yield BGP_NO_SESSION(me=me, daemon=daemon.name, command=daemon.show_sessions)
        return
    if state.down:
        yield BGP_SESSION_DOWN(me=me, daemon=daemon.name, neighbours=state.down, command=daemon.show_sessions)
    if missing := [str(vip) for vip in config.host_vips if vip in announced - state.exported]:
        yield BGP_NOT_EXPORTED(me=me, daemon=daemon.name, vips=missing, kind=daemon)
    if extra := [str(vip) for vip in config.host_vips if vip in state.exported - announced]:
        yield BGP_NOT_WITHDRAWN(me=me, daemon=daemon.name, vips=extra, kind=daemon)
