# SPDX-License-Identifier: Apache-2.0
"""Emits the events for a new view: who joined, left or failed, who is drained, whose weight changed."""

from __future__ import annotations

from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.settings import NEVER_NS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.runtime.events import EventType


def emit_view(state: State, now_ns: int) -> None:
    """Emit events for the view that has just started and for how it differs from the last one.

    Also records the view as the last that started, and counts the failures of members for their hold-downs.
    """
    view, before = state.view, state.last_started
    state.last_started, state.replaced = view, before
    members = sorted(view.members)
    names = ", ".join(state.name(node) for node in members) or "nobody"
    state.emit(EventType.VIEW_STARTED, f"view {view.epoch} started: {names}", epoch=view.epoch, members=members)
    if (before is None or before.config_id != view.config_id) and not state.has_config:
        text = (
            f"configuration {view.config_id:016x} is in force, which this node does not have: it takes no new clients"
        )
        state.emit(EventType.CONFIG_LACKING, text, file=f"{view.config_id:016x}", epoch=view.epoch)
    if before is None:
        return
    for node in sorted(view.members - before.members):
        if node in state.peers:
            state.peers[node].failed = False
        state.emit(EventType.MEMBER_JOINED, f"{state.name(node)} joined", member=node, epoch=view.epoch)
    for node in sorted(before.members - view.members):
        _emit_member_gone(state, now_ns, node)
    _emit_changes(state, before, view)


def is_dismissed(state: State, node: NodeId) -> bool:
    """Return whether `node` is out of the view on purpose: the configuration makes it a witness, or omits it."""
    if node in state.view.members:
        return False
    if state.has_config:
        return node not in state.configs[state.view.config_id].nodes
    # Such a configuration needs another engine here, so this one never gets it. A node that has failed has no lease.
    return node == state.me and not state.unfit and bool(state.lease.deadline_ns)


def _emit_member_gone(state: State, now_ns: int, node: NodeId) -> None:
    """Emit the event that `node`, which is no longer in the view, has left or has failed.

    A failure is also recorded on the peer, and starts its hold-down.
    """
    peer = state.peers.get(node)
    orderly = state.leaving if peer is None else peer.left or (peer.last is not None and peer.last.leaving)
    if orderly or is_dismissed(state, node):
        state.emit(EventType.MEMBER_LEFT, f"{state.name(node)} left", member=node, epoch=state.view.epoch)
        return
    state.hold_down.record_failure(now_ns, node)
    if peer is not None:
        peer.failed = True
        peer.steady_ns = now_ns  # A node may fail while it is heard: its hold-down begins now all the same.
        if peer.heard_ns != NEVER_NS:
            state.failed_heard_ns = min(peer.heard_ns, state.failed_heard_ns or peer.heard_ns)
    unfit = state.unfit if peer is None else peer.last is not None and peer.last.unfit
    text = f"clients cannot reach {state.name(node)}" if unfit else f"{state.name(node)} failed"
    connections = None if peer is None or peer.last is None else peer.last.established
    details = {"unfit": unfit, "connections": connections}
    state.emit(EventType.MEMBER_FAILED, text, member=node, epoch=state.view.epoch, **details)


def emit_failover(state: State, now_ns: int) -> None:
    """Emit how long the takeover took since the failed node's last heartbeat; nothing if no node has failed.

    Call this when this node's share has opened.
    """
    heard_ns, started_ns, state.failed_heard_ns = state.failed_heard_ns, state.started_ns, None
    if heard_ns is None or started_ns is None:
        return
    heard_ns = min(heard_ns, state.adopted_ns)  # We may still hear a node that the majority does not hear.
    phases = {
        "detect_ns": state.adopted_ns - heard_ns,
        "agree_ns": started_ns - state.adopted_ns,
        "program_ns": now_ns - started_ns,
    }
    text = f"takeover done {(now_ns - heard_ns) / 1e9:.3f} s after the last heartbeat"
    state.emit(EventType.FAILOVER_DONE, text, epoch=state.view.epoch, drained=state.me in state.view.drained, **phases)


def _emit_changes(state: State, before: View, view: View) -> None:
    for node in sorted(view.drained - before.drained):
        state.emit(EventType.MEMBER_DRAINED, f"{state.name(node)} takes no new clients", member=node, epoch=view.epoch)
    for node in sorted(before.drained - view.drained):
        outcome = "takes clients again" if node in view.members else "is no longer drained"
        state.emit(EventType.MEMBER_READY, f"{state.name(node)} {outcome}", member=node, epoch=view.epoch)
    if len(before.weights) != len(view.weights):
        return  # Other groups: nobody changed a weight.
    _emit_share_changes(state, before, view)
    is_ours = state.settings.config_id == view.config_id  # Otherwise we do not know the names of the view's groups.
    for group, (old, new) in enumerate(zip(before.weights, view.weights, strict=True)):
        if old == new:
            continue
        where = state.settings.in_group(group) if is_ours else ""
        for number, (was, weight) in enumerate(zip(old, new, strict=True)):
            if was != weight and number in view.members:
                text = f"weight of {state.name(NodeId(number))} changed from {was} to {weight}{where}"
                state.emit(EventType.WEIGHT_CHANGED, text, member=number, group=group, weight=weight, epoch=view.epoch)


def _emit_share_changes(state: State, before: View, view: View) -> None:
    if not state.settings.config_id == before.config_id == view.config_id:
        return  # We do not know the names of these views' groups.
    for group, name in enumerate(state.settings.groups):
        was, now = (
            compared.unavailable[group] if group < len(compared.unavailable) else frozenset()
            for compared in (before, view)
        )
        takers = sorted({NodeId(owner) for owner in view.owners[group]} & view.members)
        for node in sorted((now - was) & view.members):
            text = f"{state.name(node)} gives its clients of {name} to {', '.join(map(state.name, takers))}"
            state.emit(EventType.SHARE_GIVEN, text, member=node, group=name, to=takers, epoch=view.epoch)
        # A drained node, or one without a weight, no longer counts as unavailable, but it takes no clients.
        for node in sorted(node for node in was - now if view.weight(group, node)):
            text = f"{state.name(node)} takes clients of {name} again"
            state.emit(EventType.SHARE_TAKEN, text, member=node, group=name, epoch=view.epoch)
