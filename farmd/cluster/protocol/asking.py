# SPDX-License-Identifier: Apache-2.0
"""Brings requests (drain, weight, leave and others) into a view. `Asker` sends this node's; `Inbox` has a proposer's.

Each view names the last request of each node that it or an earlier view has carried out (`Propose.answered`). Every
proposer builds on that, as it builds on the drains and weights. So whatever is lost, late or repeated:

1. A request is carried out at most once: a proposer takes only what is later than the request that its view names.
2. The requests of one node keep their order: each names the one that it waits for (`Ask.after`).
3. A request is *done* when a started view names it. Whatever any node asks for afterwards takes effect after it. A
   request that seems to change nothing needs a view, too, because the asking node's view may be out of date.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.serving import vouch
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.intent import ViewIntent
from farmd.cluster.protocol.values.messages import Ask
from farmd.cluster.protocol.values.requests import (
    PROMPT_NS,
    Depart,
    Drain,
    GiveBucket,
    Leave,
    Ready,
    Request,
    RequestId,
    SetWeight,
    carried_out,
)
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import Departures, View
from farmd.model.runtime.events import EventType

REQUEST_LIFE_NS = 10_000_000_000
"""A node gives a request up after this long. For a person's request, time without a proposer does not count."""
LEAVE_LIFE_NS = 3_000_000_000
"""If no view has let a node go after this long, the node leaves anyway."""
_INBOX_LIFE_NS = 2_000_000_000


def current_intent(state: State) -> ViewIntent:
    """Return the intent for a next view that changes nothing: the adopted view's drains, weights and departures."""
    view = state.view
    return ViewIntent(view.drained, view.weights, frozenset(), state.answered, view.unavailable, view.departures)


def describe(state: State, node: NodeId, request: Request) -> str:
    """Return a phrase for messages that describes `request`, which `node` has made."""
    match request:
        case Drain(target):
            return f"drain {state.name(target)}"
        case Ready(target):
            return f"take {state.name(target)} back from draining"
        case Depart(target, is_wanted):
            return f"{'prepare' if is_wanted else 'cancel'} the leave of {state.name(target)}"
        case SetWeight(target, weight, group):
            return f"set the weight of {state.name(target)} to {weight}{state.settings.in_group(group)}"
        case GiveBucket(target, bucket, group):
            return f"give bucket {bucket} to {state.name(target)}{state.settings.in_group(group)}"
        case Leave():
            return f"let {state.name(node)} leave"


def _by_node(answered: Iterable[RequestId]) -> dict[NodeId, RequestId]:
    """Index the request ids in `answered` by the node that made them; the last one of a node wins."""
    return {key.node: key for key in answered}


def _is_answered(key: RequestId, last: RequestId | None) -> bool:
    """Return whether `last` is the request `key`, or a later request of the same engine."""
    return last is not None and last.boot == key.boot and last.number >= key.number


def _is_from_current_engine(state: State, key: RequestId) -> bool:
    """Return whether the request `key` comes from this engine, or from a peer's engine that is in the same view.

    If so, the request is not a late message of an earlier engine of that node.
    """
    if key.node == state.me:
        return key.boot == state.boot
    peer = state.peers[key.node]
    return peer.boot == key.boot and peer.ballot == state.view.ballot


def _is_configured(state: State, ask: Ask) -> bool:
    """Return whether the configuration in force has the node and the group that the request names."""
    match ask.request:
        case SetWeight(node, _, group) | GiveBucket(node, _, group):
            return node in state.settings.nodes and (group is None or group < len(state.view.weights))
        case Drain(node) | Ready(node) | Depart(node):
            return node in state.settings.nodes
        case Leave():
            return ask.id.node in state.settings.everyone


def fold(view: View, answered: tuple[RequestId, ...], asks: Sequence[Ask]) -> ViewIntent:
    """Apply the requests `asks` to `view` in order, and return the drains, weights and departures of the next view.

    `answered` has, for each node, the id of its last request that `view` has carried out.
    """
    drained, waiting = set(view.drained_by_command), set(view.departures.waiting)
    leaving: set[NodeId] = set()
    weights = [bytearray(table) for table in view.weights]
    gifts = []
    last = _by_node(answered)
    for ask in asks:
        last[ask.id.node] = ask.id
        match ask.request:
            case Drain(node):
                drained.add(node)
            case Ready(node):
                drained.discard(node)
                waiting.discard(node)
            case Depart(node, is_wanted):
                waiting = waiting | {node} if is_wanted else waiting - {node}
            case SetWeight(node, weight, group):
                for table in weights if group is None else weights[group : group + 1]:
                    table[node] = weight
            case GiveBucket(_, bucket, group) as gift if view.owner(group, bucket) == ask.id.node:
                gifts.append(gift)
            case Leave():
                leaving.add(ask.id.node)
                waiting.discard(ask.id.node)
    tables = tuple(bytes(table) for table in weights)
    to_drain = _spare_the_last(view, tables, view.members - leaving - drained, frozenset(waiting - drained))
    departures = Departures(frozenset(waiting), to_drain)
    answered = tuple(last.values())
    return ViewIntent(
        to_drain | drained, tables, frozenset(leaving), answered, view.unavailable, departures, bool(asks), tuple(gifts)
    )


def _spare_the_last(
    view: View, tables: Iterable[bytes], undrained: frozenset[NodeId], to_drain: frozenset[NodeId]
) -> frozenset[NodeId]:
    """Return the departing nodes `to_drain` without those that must stay because a group has no other server.

    `tables` has each group's weights by node, and `undrained` the members that neither leave nor are drained by
    command. One node per group is spared, preferably one that `view` has not drained yet. A group in which only one
    node has a weight needs no such care: that node serves it even when drained (`View`), and the drain makes the
    application move.
    """
    for table in tables:
        able = {node for node in undrained if table[node]}
        if able and able <= to_drain and sum(map(bool, table)) > 1:
            to_drain -= {max(able - view.drained or able)}
    return to_drain


class Inbox:
    """Requests that this node would carry out if it proposed. Those of each node stay in that node's order."""

    def __init__(self) -> None:
        self._asks: dict[RequestId, tuple[int, Ask]] = {}

    def put(self, now_ns: int, ask: Ask) -> None:
        """Add the request `ask`, and drop expired ones. A repeated request keeps its place, and lives longer."""
        self._asks = {key: entry for key, entry in self._asks.items() if now_ns - entry[0] <= _INBOX_LIFE_NS}
        self._asks[ask.id] = (now_ns, ask)

    def view_intent(self, state: State, now_ns: int) -> ViewIntent:
        """Return the intent for the next view: the adopted view with all requests applied that are due.

        Drops requests that are old, or that a started view has answered.
        """
        view = state.view
        if not self._asks and not view.departures.waiting:
            return current_intent(state)
        done = _by_node(state.answered if state.started else ())
        self._asks = {
            key: (at_ns, ask)
            for key, (at_ns, ask) in self._asks.items()
            if now_ns - at_ns <= _INBOX_LIFE_NS and not _is_answered(key, done.get(key.node))
        }
        return fold(view, state.answered, [ask for ask in self._due(state) if _is_configured(state, ask)])

    def _due(self, state: State) -> Iterator[Ask]:
        """Yield the requests that no view has carried out yet, and that wait for no earlier request of their node.

        They come in the order of their arrival; those of one node by their numbers.
        """
        last = _by_node(state.answered)
        queues: dict[NodeId, list[RequestId]] = {}
        for key in sorted(self._asks, reverse=True):
            queues.setdefault(key.node, []).append(key)
        for arrived in self._asks:
            key = queues[arrived.node].pop()
            ask, before = self._asks[key][1], last.get(key.node)
            if before is not None and before.boot == key.boot:
                is_due = ask.after <= before.number < key.number
            else:
                is_due = not ask.after and _is_from_current_engine(state, key)
            if is_due:
                last[key.node] = key
                yield ask


@dataclass(frozen=True, slots=True)
class _Wanted:
    """A request of this node that is still pending, with the times for repeating it and giving it up."""

    ask: Ask
    since_ns: int
    until_ns: int
    attempts: int
    next_ns: int
    is_lasting: bool
    """Keep the request for as long as no node can change the view."""
    has_waited: bool = False
    """The request has had to wait, because no node could change the view."""


def _supersedes(new: Request, old: Request) -> bool:
    """Return whether the request `new` replaces `old`, which may wait for hours and must not undo `new` then."""
    match new, old:
        case ((Drain(node) | Ready(node)), (Drain(other) | Ready(other))):
            return node == other
        case ((Depart(node) | Ready(node)), Depart(other)):
            return node == other
        case SetWeight(node, _, group), SetWeight(other, _, before):
            return node == other and group in (None, before)
    return False


def _has_proposer(state: State, now_ns: int) -> bool:
    """Return whether this node or a live peer could propose a new view."""
    return state.proposes(now_ns) or any(
        peer.proposes and state.alive(now_ns, node) for node, peer in state.peers.items()
    )


def _all_read_gifts(state: State) -> bool:
    heartbeats = (state.peers[node].last for node in state.view.members - {state.me})
    return all(heartbeat is not None and heartbeat.reads_gifts for heartbeat in heartbeats)


def _is_done(state: State, ask: Ask) -> bool:
    """Return whether the adopted view has carried out this node's request `ask`. That view must have started."""
    if isinstance(ask.request, Leave):  # A node that is not a member needs no view to leave.
        return carried_out(state.view, state.me, ask.request)
    return _is_answered(ask.id, _by_node(state.answered).get(state.me)) and _is_configured(state, ask)


class Asker:
    """Repeats this node's requests until a started view has carried them out. An event reports that, or the failure."""

    def __init__(self) -> None:
        self._wanted: dict[RequestId, _Wanted] = {}
        self._number = 0

    def want(self, state: State, now_ns: int, request: Request, *, is_lasting: bool) -> None:
        """Queue `request` to be sent until a view carries it out, and drop the earlier requests that it replaces.

        The request expires after some seconds. With `is_lasting`, time in which no node can change the view does not
        count.
        """
        if isinstance(request, GiveBucket) and not _all_read_gifts(state):
            return  # A proposer that cannot read it would keep this node's later requests waiting.
        vouch(state, now_ns, request)
        self._wanted = {
            key: pending for key, pending in self._wanted.items() if not _supersedes(request, pending.ask.request)
        }
        self._number += 1
        key = RequestId(state.me, state.boot, self._number)
        life_ns = LEAVE_LIFE_NS if isinstance(request, Leave) else REQUEST_LIFE_NS
        self._wanted[key] = _Wanted(Ask(key, request), now_ns, now_ns + life_ns, 0, now_ns, is_lasting)

    def step(self, state: State, now_ns: int, inbox: Inbox) -> None:
        """Report this node's requests that a view has carried out, give up expired ones, and resend the rest when due.

        A voter also puts the requests that it sends into its own `inbox`.
        """
        for key, wanted in list(self._wanted.items()):
            request = wanted.ask.request
            description = describe(state, state.me, request)
            is_late = wanted.is_lasting and now_ns - wanted.since_ns >= PROMPT_NS
            if state.started and _is_done(state, wanted.ask):
                del self._wanted[key]
                epoch = state.view.epoch
                state.emit(
                    EventType.REQUEST_DONE, f"done: {description} (view {epoch})", request=description, epoch=epoch
                )
            elif wanted.has_waited and state.waits_outside(now_ns):  # The others may have got a later command.
                del self._wanted[key]
                text = f"request dropped, as the other nodes served without this node meanwhile: {description}"
                state.emit(EventType.REQUEST_EXPIRED, text, request=description)
            elif is_late and not _has_proposer(state, now_ns):
                # Send nothing now: a peer would carry the request out before this node sees that it is outdated.
                next_ns = now_ns + 2 * state.settings.timing.heartbeat_ns
                self._wanted[key] = replace(wanted, until_ns=now_ns + REQUEST_LIFE_NS, next_ns=next_ns, has_waited=True)
            elif now_ns >= wanted.until_ns:
                del self._wanted[key]
                state.emit(
                    EventType.REQUEST_EXPIRED,
                    f"request dropped, as the nodes did not agree on it in time: {description}",
                    request=description,
                )
            elif now_ns >= wanted.next_ns:
                self._wanted[key] = replace(
                    wanted,
                    attempts=wanted.attempts + 1,
                    next_ns=now_ns + 2 * state.settings.timing.heartbeat_ns,
                )
                self._ask(state, now_ns, wanted, inbox)

    def _ask(self, state: State, now_ns: int, wanted: _Wanted, inbox: Inbox) -> None:
        """Send the pending request `wanted` to the lowest live peer that may propose, unless this node ranks before it.

        From the third attempt on, or without such a peer, sends it to all nodes. A voter also puts it into its own
        `inbox`.
        """
        number = wanted.ask.id.number
        ask = replace(wanted.ask, after=max((key.number for key in self._wanted if key.number < number), default=0))
        if state.voting:
            inbox.put(now_ns, ask)
        leader = next((node for node, peer in state.peers.items() if peer.proposes and state.alive(now_ns, node)), None)
        if wanted.attempts >= 2 or leader is None:
            state.out.append(Send(None, ask))
        elif not (state.proposes(now_ns) and state.me < leader):
            state.out.append(Send(leader, ask))

    def next_ns(self) -> int:
        """Return when `step` must next resend or give up a request; FAR_NS if none is pending."""
        return min((min(wanted.next_ns, wanted.until_ns) for wanted in self._wanted.values()), default=FAR_NS)

    def is_asking(self) -> bool:
        """Return whether any request of this node is still pending."""
        return bool(self._wanted)

    def is_leaving(self) -> bool:
        """Return whether this node's request to leave is still pending."""
        return any(isinstance(wanted.ask.request, Leave) for wanted in self._wanted.values())
