# SPDX-License-Identifier: Apache-2.0
"""The messages between nodes, and their binary form.

Numbers are big-endian. Every message starts with one byte that names its kind. A set of nodes is a 64-bit mask. Bitmaps
and owner maps are deflated; what comes out is bounded before it is unpacked. `decode` raises `WireError` for a message
that it cannot read, and raises nothing else.

Servers with this release and with the next one are one farm, so messages only grow: a new value goes to the end, a new
flag into the next bit, and an older release passes over what it does not know. Only `Macs` has no room at its end.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

from farmd.cluster.protocol.values import packing
from farmd.cluster.protocol.values.binary import (
    BALLOT,
    BYTE,
    NUMBER,
    Reader,
    WireError,
    flag_of,
    mask_of,
    node_of,
    nodes_of,
    pack_ballot,
    pack_voter_set,
)
from farmd.cluster.protocol.values.requests import (
    Depart,
    Drain,
    GiveBucket,
    Leave,
    Ready,
    Request,
    RequestId,
    SetWeight,
)
from farmd.model.cluster.buckets import BUCKETS, NOBODY
from farmd.model.cluster.nodes import MAX_NODES, MAX_WEIGHT, BootId, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import Ballot, ConfigId, Departures, View, VoterSet
from farmd.model.network.rules import MAX_GROUPS, ClientConnection, mapped, unmapped

# ---- messages ------------------------------------------------------------------------------------


class Heard(NamedTuple):
    """`node`, in the incarnation with this tag, was heard lately; `seq` is its newest heartbeat that counts.

    With `supported` the sender is a voter that promised to stand by that heartbeat (rule 2). A tuple, not a dataclass,
    as a node in a farm of 64 unpacks 40,000 of them a second.
    """

    node: NodeId
    boot_tag: int
    seq: int
    supported: bool


_UNKNOWN = BootId(0)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Rule 1. The flags are facts about the sender at the time it was sent."""

    boot: BootId
    seq: int
    ballot: Ballot
    """The view that the sender has adopted; it has released everything that this view does not give it."""
    started: bool
    """The sender has the view's START."""
    clear: bool
    """A voter whose promises under earlier views are all over: its echoes may carry a lease (rule 6)."""
    proposes: bool
    """A voter that hears a majority both ways, so it may propose."""
    leased: bool
    holding: bool
    """The sender holds connections of buckets that moved away."""
    alone: bool
    """The sender serves without its peer's consent (see `alone.py`)."""
    leaving: bool
    unfit: bool
    """Clients cannot reach it (`State.unfit`)."""
    counted: bool
    """`established` and `held` were counted under this view. Until then a zero does not mean that a drain is done."""
    established: int
    held: int
    heard: tuple[Heard, ...]
    config_ids: tuple[ConfigId, ...] = ()
    """The configurations that the sender could use. The first is that of its present farm.toml (`State.offers`)."""
    unavailable: bytes = b""
    """By group, why it cannot serve new clients there (`Unavailability`); groups beyond the end are fine."""
    penalties: bytes = b""
    """By group, how much of it the node cannot serve (`fitness.py`)."""
    line: BootId = _UNKNOWN
    """The boot id of the first engine in a line of successors. Voters support a successor at once, without waiting for
    their promises to its ancestors to end."""
    deaf: bool = False
    """The sender hears others, but not on its service network: frames for it may go elsewhere there."""
    writing: bool = False
    """The sender waits for its disk to take a voter set. Only `status` reads this, to say whose disk is slow."""
    reads_repeats: bool = False
    """Always set. Without it, an engine of release 7227c079 would send no `Repeat`."""
    sparing: bool = False
    """The sender serves without voting, so it needs other such nodes' heartbeats only now and then (`beating`)."""
    starved: bool = False
    """The sender loses heartbeats, and asks for extra ones (`hurrying`)."""
    reads_gifts: bool = False
    """The sender understands the request `GiveBucket`. An engine of release 7227c079 does not."""


class Repeat(NamedTuple):
    """A heartbeat that differs from an earlier one only in its numbers. The receiver need not have got that one."""

    of: Heartbeat
    """`decode` gives the same object as long as it is repeated, so a receiver sees at once that there is no news."""
    seq: int
    heard_seqs: tuple[int, ...]
    """One for each of `of.heard`."""


@dataclass(frozen=True, slots=True)
class PreVote:
    """May I propose under `ballot`? A voter that agrees will adopt nothing lower from then on."""

    ballot: Ballot
    voter_set: VoterSet
    """The view's voter set. A voter with a later one on its disk refuses."""


@dataclass(frozen=True, slots=True)
class PreVoteReply:
    """Answer to `PreVote(ballot)`, also to a proposal that came too late.

    `highest` is the highest ballot that the voter has promised or adopted, `remaining` the time in microseconds that it
    still stands by each node it supports.
    """

    ballot: Ballot
    granted: bool
    adopted: Ballot
    highest: Ballot
    remaining: tuple[tuple[NodeId, int], ...]
    voter_set: VoterSet | None = None
    """The voter set on the voter's disk."""


@dataclass(frozen=True, slots=True)
class Fetch:
    """Send me the view that you have adopted."""


@dataclass(frozen=True, slots=True)
class Propose:
    """Rule 5. Also how a node that missed a view gets it later, then with `started`."""

    view: View
    started: bool
    answered: tuple[RequestId, ...]
    """The last request of each node that this view or an earlier one has carried out."""


@dataclass(frozen=True, slots=True)
class Promise:
    """I have adopted `ballot` and released what it does not give me.

    `claims` (a bitmap a group) are the buckets of which the sender may have connections.
    """

    ballot: Ballot
    voting: bool
    claims: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Start:
    """Rule 6. `contested` has a bitmap a group: buckets that a live node other than the owner claims.

    `holders` names those nodes, in layers by group (`farmd.model.cluster.routes`); only a directed farm sends it.
    """

    ballot: Ballot
    contested: tuple[int, ...]
    holders: tuple[tuple[bytes, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class Goodbye:
    """This incarnation has closed everything and will not be heard again."""

    boot: BootId


@dataclass(frozen=True, slots=True)
class Ask:
    """Please carry out `request` in the next view."""

    id: RequestId
    request: Request
    after: int = 0
    """The number of the same engine's request that must be carried out first; 0: none."""


@dataclass(frozen=True, slots=True)
class Macs:
    """The sender's MAC address on each service interface, in the order of its farm.toml (delivery `directed`).

    For the engine's shell; the core has no use for it.
    """

    macs: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class TrafficReports:
    """The sender's reports on its clients (`balancing.reports`). Engines only pass them on between daemons."""

    packed: bytes
    wants_reply: bool = False


@dataclass(frozen=True, slots=True)
class HalfOpen:
    """The sender has answered these clients' SYNs, and has given buckets away since.

    For the engine's shell.
    """

    connections: tuple[ClientConnection, ...]
    """At most `HALF_OPEN_AT_ONCE`."""


HALF_OPEN_AT_ONCE = 30
"""They fit into one datagram."""

ClusterMessage = (
    Heartbeat
    | Repeat
    | PreVote
    | PreVoteReply
    | Fetch
    | Propose
    | Promise
    | Start
    | Goodbye
    | Ask
    | Macs
    | TrafficReports
    | HalfOpen
)


def heartbeat_in(message: ClusterMessage) -> Heartbeat | None:
    """Return the heartbeat that `message` is or repeats; None for any other message."""
    return message.of if type(message) is Repeat else message if type(message) is Heartbeat else None


# ---- codec ---------------------------------------------------------------------------------------

_HEARTBEAT = struct.Struct(">QIHIIB")
_HEARD = struct.Struct(">BII?")
_REPEAT = 12
_REPEAT_HEADS = tuple(struct.Struct(f">BBI{count}I") for count in range(MAX_NODES))
"""By the count of peers that are heard: kind, that count, `seq`, `heard_seqs`. The repeated heartbeat follows."""
_REMAINING = struct.Struct(">BI")
_REQUEST_ID = struct.Struct(">BQI")
_REQUEST = struct.Struct(">BBBBI")
"""Kind, node, weight, group, `Ask.after`. With weight 1, a drain begins a departure and a ready cancels it."""
_BUCKET = struct.Struct(">H")
"""The bucket's number, which follows a `_REQUEST` that gives a bucket."""
_VIEW = struct.Struct(">BQQB")
_CONNECTION = struct.Struct(">16sH16sH")
_MAC_BYTES, _MAX_MACS = 6, 8
_NO_GROUP = 255
_BOOLS = b"\x00\x01"
_MAX_REQUESTS = 2 * MAX_NODES
_FLAGS = (
    "started", "clear", "proposes", "leased", "holding", "alone", "leaving", "unfit", "counted", "deaf", "writing",
    "reads_repeats", "sparing", "starved", "reads_gifts",
)  # fmt: skip
_REQUEST_KINDS: tuple[type[Request], ...] = (Drain, Ready, SetWeight, Leave, GiveBucket)


@lru_cache(maxsize=4)
def _pack_heartbeat(message: Heartbeat) -> bytes:
    """Serialize a heartbeat, without the byte that names the kind of message."""
    flags = sum(1 << bit for bit, name in enumerate(_FLAGS) if getattr(message, name))
    head = _HEARTBEAT.pack(
        message.boot, message.seq, flags, message.established, message.held, len(message.heard)
    )  # fmt: skip
    heard = (_HEARD.pack(*entry) for entry in message.heard)
    config_ids = (NUMBER.pack(config_id) for config_id in message.config_ids)
    tail = (BYTE.pack(len(message.config_ids)), *config_ids, BYTE.pack(len(message.unavailable)), message.unavailable)
    penalties = (BYTE.pack(len(message.penalties)), message.penalties, NUMBER.pack(message.line))
    return b"".join((head, pack_ballot(message.ballot), *heard, *tail, *penalties))


# Most of a heartbeat is as it was in the sender's last one, so those parts are read once.


@lru_cache(maxsize=256)
def _read_ballot(packed: bytes) -> Ballot:
    """Parse the bytes of a ballot. Cached, because most heartbeats repeat them."""
    return Reader(packed).ballot()


@lru_cache(maxsize=256)
def _read_flags(flags: int) -> dict[str, Any]:
    """Convert a heartbeat's flag bits to the boolean fields of `Heartbeat`, by name."""
    return {name: bool(flags >> bit & 1) for bit, name in enumerate(_FLAGS)}


@lru_cache(maxsize=256)
def _read_abilities(packed: bytes) -> dict[str, Any]:
    """Parse the tail of a heartbeat to the fields `config_ids`, `unavailable`, `penalties` and `line`."""
    reader = Reader(packed)
    config_ids = tuple(map(ConfigId, reader.many(2, reader.number)))
    unavailable = reader.block(reader.take(BYTE)[0])
    if len(unavailable) > MAX_GROUPS or max(unavailable, default=0) > max(Unavailability):
        raise WireError(f"a heartbeat that is unavailable for {unavailable.hex()}")
    penalties = reader.block(reader.take(BYTE)[0])
    line = BootId(reader.number())
    return {"config_ids": config_ids, "unavailable": unavailable, "penalties": penalties, "line": line}


@lru_cache(maxsize=4 * MAX_NODES)
def _read_heartbeat(packed: bytes) -> Heartbeat:
    """Parse the bytes of a heartbeat. Cached, so that a repeated heartbeat gives the same object. Raises WireError."""
    reader = Reader(packed)
    boot, seq, flags, established, held, count = reader.take(_HEARTBEAT)
    if count >= MAX_NODES:
        raise WireError(f"a heartbeat with {count} peers")
    ballot = _read_ballot(reader.block(BALLOT.size))
    entries = reader.block(count * _HEARD.size)
    nodes, flags_of = entries[:: _HEARD.size], entries[_HEARD.size - 1 :: _HEARD.size]
    if max(nodes, default=0) >= MAX_NODES or flags_of.strip(_BOOLS):
        raise WireError("a heartbeat that hears unknown nodes")
    heard = tuple(map(Heard._make, _HEARD.iter_unpack(entries)))
    cached_fields: dict[str, Any] = _read_flags(flags) | _read_abilities(reader.rest())
    return Heartbeat(BootId(boot), seq, ballot, established=established, held=held, heard=heard, **cached_fields)


def _read_repeat(data: bytes) -> Repeat:
    """Parse a whole `Repeat` message: the new sequence numbers, then the repeated heartbeat. Raises WireError."""
    try:
        head = _REPEAT_HEADS[data[1]]
        numbers = head.unpack_from(data)
    except (IndexError, struct.error) as error:
        raise WireError("a repeated heartbeat without its numbers") from error
    heartbeat = _read_heartbeat(data[head.size :])
    if len(heartbeat.heard) != data[1]:
        raise WireError(f"a repeated heartbeat with {data[1]} numbers for {len(heartbeat.heard)} peers")
    return Repeat(heartbeat, numbers[2], numbers[3:])


def _pack_prevote_reply(message: PreVoteReply) -> bytes:
    """Serialize a `PreVoteReply`, without the byte that names the kind of message."""
    remaining = (_REMAINING.pack(node, microseconds) for node, microseconds in message.remaining)
    ballots = (pack_ballot(ballot) for ballot in (message.ballot, message.adopted, message.highest))
    disk = b"\0" if message.voter_set is None else b"\1" + pack_voter_set(message.voter_set)
    return b"".join((BYTE.pack(message.granted), *ballots, BYTE.pack(len(message.remaining)), *remaining, disk))


def _read_prevote_reply(reader: Reader) -> PreVoteReply:
    granted = reader.flag()
    ballot, adopted, highest = reader.ballot(), reader.ballot(), reader.ballot()
    remaining = reader.many(MAX_NODES, lambda: reader.take(_REMAINING))
    pairs = tuple((node_of(node), microseconds) for node, microseconds in remaining)
    return PreVoteReply(ballot, granted, adopted, highest, pairs, reader.voter_set() if reader.flag() else None)


@lru_cache(maxsize=2)  # It goes to each node by itself.
def _pack_propose(message: Propose) -> bytes:
    """Serialize a `Propose` with its view, without the byte that names the kind of message."""
    view = message.view
    # The list of answered requests also names each node that waits to leave: with boot id 0, and number 1 if drained.
    departures = (RequestId(node, _UNKNOWN, node in view.departures.drained) for node in view.departures.waiting)
    answered = [
        _REQUEST_ID.pack(request_id.node, request_id.boot, request_id.number)
        for request_id in (*message.answered, *sorted(departures))
    ]
    head = _VIEW.pack(message.started, mask_of(view.members), mask_of(view.drained), len(answered))
    idle = view.unavailable or (frozenset(),) * len(view.weights)
    by_group = zip(view.weights, view.owners, idle, strict=True)
    groups = b"".join(weights + owners + NUMBER.pack(mask_of(nodes)) for weights, owners, nodes in by_group)
    rules = b"".join(map(NUMBER.pack, (view.config_id, mask_of(view.lacking), view.lease_ns))) + pack_voter_set(
        view.voter_set
    )
    return b"".join((pack_ballot(view.ballot), head, *answered, rules, zlib.compress(groups)))


def _read_propose(reader: Reader) -> Propose:
    """Read the body of a `Propose` message with its view. Raises WireError if the view is inconsistent."""
    ballot = reader.ballot()
    started, members, drained, count = reader.take(_VIEW)
    if count > _MAX_REQUESTS:
        raise WireError(f"{count} requests in one view")
    requests = [_request_id(reader) for _ in range(count)]
    is_drained = {request_id.node: request_id.number for request_id in requests if request_id.boot == _UNKNOWN}
    departures = Departures(frozenset(is_drained), frozenset(filter(is_drained.get, is_drained)))
    config_id = ConfigId(reader.number())
    lacking = reader.number()
    lease_ns = reader.number()
    voter_set = reader.voter_set()
    groups = packing.inflate(reader.rest(), MAX_NODES + BUCKETS + NUMBER.size)
    weights = tuple(group[:MAX_NODES] for group in groups)
    owners = tuple(group[MAX_NODES : -NUMBER.size] for group in groups)
    unavailable = tuple(nodes_of(*NUMBER.unpack(group[-NUMBER.size :])) for group in groups)
    view = View(
        ballot, nodes_of(members), nodes_of(drained), weights, owners, config_id, voter_set, nodes_of(lacking), lease_ns
    )
    view = replace(view, unavailable=unavailable if any(unavailable) else (), departures=departures)
    if any(set(group) - view.members - {NOBODY} for group in owners):
        raise WireError("buckets owned by nodes that are not members")
    return Propose(view, flag_of(started), tuple(request_id for request_id in requests if request_id.boot != _UNKNOWN))


def _read_macs(reader: Reader) -> Macs:
    """Read the rest of the message as a `Macs` list of MAC addresses. Raises WireError for a wrong length."""
    packed = reader.rest()
    if len(packed) % _MAC_BYTES or len(packed) > _MAX_MACS * _MAC_BYTES:
        raise WireError(f"{len(packed)} bytes are not MAC addresses")
    return Macs(tuple(packed[start : start + _MAC_BYTES] for start in range(0, len(packed), _MAC_BYTES)))


def _request_id(reader: Reader) -> RequestId:
    """Read a request's id: its node, boot id and number."""
    node, boot, number = reader.take(_REQUEST_ID)
    return RequestId(node_of(node), BootId(boot), number)


def _pack_ask(message: Ask) -> bytes:
    """Serialize an `Ask`, without the byte that names the kind of message.

    A `Depart` is written as a drain or ready with weight 1.
    """
    request, asked = message.request, message.id
    node = 0 if isinstance(request, Leave) else request.node
    weight, group = (request.weight, request.group) if isinstance(request, SetWeight) else (0, None)
    if isinstance(request, Depart):
        request, weight = Drain(request.node) if request.is_wanted else Ready(request.node), 1
    bucket = b""
    if isinstance(request, GiveBucket):
        group, bucket = request.group, _BUCKET.pack(request.bucket)
    kind = _REQUEST_KINDS.index(type(request))
    body = _REQUEST.pack(kind, node, weight, _NO_GROUP if group is None else group, message.after)
    return _REQUEST_ID.pack(asked.node, asked.boot, asked.number) + body + bucket


def _read_ask(reader: Reader) -> Ask:
    """Read the body of an `Ask` message. Raises WireError for an unknown request or values out of range."""
    asked = _request_id(reader)
    kind, node, weight, group, after = reader.take(_REQUEST)
    if kind >= len(_REQUEST_KINDS) or weight > MAX_WEIGHT or (group >= MAX_GROUPS and group != _NO_GROUP):
        raise WireError(f"a request of kind {kind}, weight {weight}, group {group}")
    wanted = _REQUEST_KINDS[kind]
    if wanted is Leave:
        return Ask(asked, Leave(), after)
    if wanted is SetWeight:
        return Ask(asked, SetWeight(node_of(node), weight, None if group == _NO_GROUP else group), after)
    if wanted is GiveBucket:
        (bucket,) = reader.take(_BUCKET)
        if bucket >= BUCKETS or group == _NO_GROUP:
            raise WireError(f"a request for bucket {bucket} of group {group}")
        return Ask(asked, GiveBucket(node_of(node), bucket, group), after)
    if weight:
        return Ask(asked, Depart(node_of(node), wanted is Drain), after)
    return Ask(asked, (Drain if wanted is Drain else Ready)(node_of(node)), after)


def _pack_connection(connection: ClientConnection) -> bytes:
    """Serialize a connection's client and VIP addresses and ports, for a `HalfOpen` message."""
    client, vip = mapped(connection.client), mapped(connection.vip)
    return _CONNECTION.pack(client, connection.client_port, vip, connection.vip_port)


def _read_connection(reader: Reader) -> ClientConnection:
    """Read one connection of a `HalfOpen` message: the client's and the VIP's address and port."""
    client, client_port, vip, vip_port = _CONNECTION.unpack(reader.block(_CONNECTION.size))
    return ClientConnection(unmapped(client), client_port, unmapped(vip), vip_port)


def encode(message: ClusterMessage) -> bytes:
    """Serialize `message` for the wire. Invariant: `decode(encode(m)) == m`."""
    match message:
        case Repeat():
            count = len(message.heard_seqs)
            return _REPEAT_HEADS[count].pack(_REPEAT, count, message.seq, *message.heard_seqs) + _pack_heartbeat(
                message.of
            )
        case Heartbeat():
            return b"\x01" + _pack_heartbeat(message)
        case PreVote(ballot, voter_set):
            return b"\x02" + pack_ballot(ballot) + pack_voter_set(voter_set)
        case PreVoteReply():
            return b"\x03" + _pack_prevote_reply(message)
        case Fetch():
            return b"\x04"
        case Propose():
            return b"\x05" + _pack_propose(message)
        case Promise(ballot, voting, claims):
            return b"\x06" + pack_ballot(ballot) + BYTE.pack(voting) + packing.pack_bitmaps(claims)
        case Start(holders=holders) if any(holders):
            return b"\x0a" + pack_ballot(message.ballot) + packing.pack_holders(message.contested, holders)
        case Start(ballot, contested):
            return b"\x07" + pack_ballot(ballot) + packing.pack_bitmaps(contested)
        case Goodbye(boot):
            return b"\x08" + NUMBER.pack(boot)
        case Ask():
            return b"\x09" + _pack_ask(message)
        case Macs(macs):
            return b"\x0b" + b"".join(macs)
        case TrafficReports(packed, wants_reply):
            return b"\x0d" + NUMBER.pack(len(packed)) + packed + BYTE.pack(wants_reply)
        case HalfOpen(connections):
            return b"\x0e" + BYTE.pack(len(connections)) + b"".join(map(_pack_connection, connections))


_READERS: dict[int, Callable[[Reader], ClusterMessage]] = {
    1: lambda reader: _read_heartbeat(reader.rest()),
    2: lambda reader: PreVote(reader.ballot(), reader.voter_set()),
    3: _read_prevote_reply,
    4: lambda reader: Fetch(),
    5: _read_propose,
    6: lambda reader: Promise(reader.ballot(), reader.flag(), packing.unpack_bitmaps(reader.rest())),
    7: lambda reader: Start(reader.ballot(), packing.unpack_bitmaps(reader.rest())),
    8: lambda reader: Goodbye(BootId(reader.take(NUMBER)[0])),
    9: _read_ask,
    10: lambda reader: Start(reader.ballot(), *packing.unpack_holders(reader.rest())),
    11: _read_macs,
    13: lambda reader: TrafficReports(reader.block(reader.number()), reader.flag()),
    14: lambda reader: HalfOpen(reader.many(HALF_OPEN_AT_ONCE, lambda: _read_connection(reader))),
}


def decode(data: bytes) -> ClusterMessage:
    """Parse the bytes `data` as a message between nodes. Raises WireError if they are none."""
    if data and data[0] == _REPEAT:
        return _read_repeat(data)
    reader = Reader(data)
    (kind,) = reader.take(BYTE)
    if kind not in _READERS:
        raise WireError(f"there is no message kind {kind}")
    return _READERS[kind](reader)
