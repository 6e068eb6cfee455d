# SPDX-License-Identifier: Apache-2.0
"""Messages as datagrams: encrypted, authentic, never accepted twice, never from an earlier session.

An *incarnation* is one run of a node's engine; its boot id names it. We have a *session* with the incarnation of each
node that answered our challenge last.

Header, 28 bytes, authenticated as associated data, big-endian:

    magic and version 4 | key id 1 | frame 1 | sender 2 | cluster id 4 | boot id 8 | sequence number 8

The rest is AES-256-GCM-SIV under a key that HKDF-SHA256 derives for this sender and this incarnation, with 4 zero bytes
and the sequence number as nonce. An incarnation counts up, and a new one has a new key. So no disk, no clock and no
random nonce is needed.

A sequence number must be above the last one of the same incarnation, so a copy of a datagram (from a second network, or
from an attacker) is dropped. By how much it is above can be told only with the key. So in a flood the kernel picks out
members' datagrams by the numbers that come next, also if the attacker sees each one. A new incarnation is believed only
after it has answered a challenge: we send it a fresh nonce, and it sends the nonce back. That costs one round trip at a
start and stops the replay of whole old sessions. Whoever holds a key of the ring can speak for any node.

A long message travels in *pieces*, because anybody can fill the memory in which a kernel joins IP fragments. All pieces
have the message's sequence number. Each has its own number (from 1) and the count of pieces behind the header, and its
own number instead of the nonce's 4 zero bytes.

A server that is restored from a snapshot with its memory repeats old sequence numbers. With plain GCM a listener could
then forge messages; with GCM-SIV it only sees whether two messages are equal. A peer that notices the old numbers tells
the server so, once a second. The restored engine ends, and the next one is a new incarnation.
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from farmd.cluster.engine.net.cipher import STEP_BYTES, SenderCipher, next_numbers
from farmd.cluster.protocol.values.binary import WireError
from farmd.cluster.protocol.values.messages import ClusterMessage, decode, encode
from farmd.config.farm.keyring import KeyRing
from farmd.model.cluster.nodes import BootId, NodeId

MAGIC = b"FMD\x02"
HEADER = struct.Struct(">4sBBHIQQ")
_SEQ_AT = HEADER.size - 8
TAG_BYTES = 16
MAX_DATAGRAM = 65_507
PIECE_BYTES = 1150
"""A datagram with this much of a message fits into the smallest MTU of IPv6."""
_PIECE = struct.Struct(">HH")
CHALLENGE_LIFE_NS = 2_000_000_000
_CHALLENGE = struct.Struct(">HQQ")
_MOST_CIPHERS = 512
_MOST_CHALLENGES = 64
"""For one node at a time: an attacker who recorded its earlier incarnations may replay them all."""
_MOST_COPIES = 8
"""A datagram comes once by each network. A new incarnation is challenged on every one of them."""
_LATE = 64 << 8 * STEP_BYTES - 1
"""64 steps of average size. A datagram that far behind is neither merely late nor a copy from a second network."""
_RESEAL_NS = 40_000_000
_PAST_EVERY_NS = 1_000_000_000


class Frame(IntEnum):
    """The type of a datagram's content."""

    MESSAGE = 1
    CHALLENGE = 2
    """For (node, boot id): prove that you are alive by returning this nonce."""
    ANSWER = 3
    PAST = 4
    """For (node, boot id): you have reached this sequence number. If yours is lower, you were restored."""
    PIECE = 5
    ROUTINE = 6
    """A message for which the receiver need not wake (`Send.is_routine`)."""


class DropReason(StrEnum):
    """Why a datagram yields no message."""

    SHORT = "short"
    FOREIGN = "foreign"
    """Not our protocol, version or farm."""
    UNKNOWN_SENDER = "unknown-sender"
    UNKNOWN_KEY = "unknown-key"
    FORGED = "forged"
    """The datagram does not decrypt: it has another key, or was changed on its way."""
    DUPLICATE = "duplicate"
    """The datagram's sequence number, or a later one, was seen before."""
    NEW_BOOT = "new-boot"
    """An incarnation that we do not know yet; it has been challenged."""
    CHALLENGE = "challenge"
    """Not a message: a peer asks us to prove that we are alive."""
    ANSWER = "answer"
    """Not a message: a peer has proved it."""
    PIECE = "piece"
    """Not a message yet: more pieces of it must come. This is not counted."""
    MISNUMBERED = "misnumbered"
    """Authentic, but the number in it belongs to a member with another address."""
    OVERTAKEN = "overtaken"
    """A peer has seen a higher sequence number of this incarnation than it has sent: this server went back in time."""
    MALFORMED = "malformed"
    """Authentic, but no message of ours: a peer with another version?"""


class Opened(NamedTuple):
    """An authentic, fresh message."""

    sender: NodeId
    boot: BootId
    message: ClusterMessage


_FRAMES = frozenset(Frame)


@dataclass(frozen=True, slots=True)
class Dropped:
    """No message. If `reply` is there, send it to where the datagram came from."""

    reason: DropReason
    reply: bytes | None = None


@dataclass(slots=True)
class _Session:
    """The boot id of a peer that has answered a challenge, and the last sequence number accepted from it."""

    boot: BootId
    seq: int
    past_sent_ns: int = -_PAST_EVERY_NS
    """When the sender was told last that it is behind."""


@dataclass(slots=True)
class _Challenge:
    """A pending challenge to a new boot id: its nonce, its expiry, and the datagram that was sealed for it."""

    nonce: int
    until_ns: int
    datagram: bytes = b""
    sealed_ns: int = 0


def cluster_id(farm: str) -> int:
    """Return the 32-bit id that datagrams carry for the cluster with the name `farm`."""
    return int.from_bytes(hashlib.sha256(b"farmd cluster " + farm.encode()).digest()[:4], "big")


def sender_of(datagram: bytes) -> NodeId:
    """Return the sender's node number from a datagram's header, without checking that it is authentic."""
    return NodeId(HEADER.unpack_from(datagram)[3])


class Channel:
    """Encrypts and decrypts the datagrams of one run of this node's engine, and keeps its sessions with peers.

    `counters` counts what was dropped, by reason. `nonce` draws 64 random bits; it is a parameter for tests only.
    """

    def __init__(
        self,
        ring: KeyRing,
        farm: str,
        me: NodeId,
        boot: BootId,
        members: frozenset[NodeId],
        *,
        nonce: Callable[[], int] = lambda: secrets.randbits(64),
    ) -> None:
        """Set up the channel of the node `me` in the cluster named `farm`, with the keys in `ring`.

        `boot` identifies this run of the engine. Only datagrams from `members` are accepted.
        """
        self._ring = ring
        self._cluster = cluster_id(farm)
        self._me = me
        self._boot = boot
        self._members = members - {me}
        self._nonce = nonce
        self._seq = 0
        self._sealer = self._derive_cipher(ring.active, me, boot)
        self._ciphers: dict[tuple[int, NodeId, BootId], SenderCipher] = {}
        self._sessions: dict[NodeId, _Session] = {}
        self._usual: dict[bytes, tuple[NodeId, _Session, SenderCipher]] = {}
        """By the header up to the sequence number: senders whose last such message was accepted."""
        self._challenges: dict[NodeId, dict[BootId, _Challenge]] = {}
        self.counters: Counter[DropReason] = Counter()

    def listen_to(self, members: frozenset[NodeId]) -> None:
        """Accept datagrams only from `members` from now on."""
        self._usual.clear()
        self._members = members - {self._me}

    def expected(self) -> set[int]:
        """Return the sequence numbers that may come next from senders that have proved that they know a key."""
        members = []
        for node, session in self._sessions.items():
            for number in self._ring.keys:  # A member may begin to seal with another key of the ring at any time.
                if (name := (number, node, session.boot)) not in self._ciphers:
                    self._ciphers[name] = self._derive_cipher(*name)
                members.append((self._ciphers[name], session.seq))
        challenged = [
            (cipher, cipher.seq)
            for (_, node, boot), cipher in self._ciphers.items()
            if boot in self._challenges.get(node, ())
        ]
        return next_numbers(members) | next_numbers(challenged)

    def rekey(self, ring: KeyRing) -> None:
        """Switch to the keys in `ring`. Sessions and sequence numbers stay, since a new key makes every nonce new."""
        # Keep the ciphers of unchanged keys: in a flood, only senders that `expected` knows are heard.
        same = {number for number, key in ring.keys.items() if self._ring.keys.get(number) == key}
        self._ciphers = {name: cipher for name, cipher in self._ciphers.items() if name[0] in same}
        self._usual.clear()
        self._ring = ring
        self._sealer = self._derive_cipher(ring.active, self._me, self._boot)

    def seal(self, message: ClusterMessage, *, is_routine: bool = False) -> list[bytes]:
        """Encrypt `message` as one or more datagrams, which may go to any number of peers over any networks.

        `is_routine` tells the receiver that it need not wake up for the message. A message that is so long that it is
        split into pieces is never marked as routine.
        """
        body = encode(message)
        if len(body) <= PIECE_BYTES:
            return [self._seal(Frame.ROUTINE if is_routine else Frame.MESSAGE, body)]
        header, starts = self._next_header(Frame.PIECE), range(0, len(body), PIECE_BYTES)
        return [
            self._encrypt(header + _PIECE.pack(number, len(starts)), body[start : start + PIECE_BYTES], number)
            for number, start in enumerate(starts, start=1)
        ]

    def probe(self, node: NodeId) -> bytes | None:
        """Return a challenge datagram that only tests the path to `node` and back; None if `node` was never heard."""
        if (session := self._sessions.get(node)) is None:
            return None
        return self._seal(Frame.CHALLENGE, _CHALLENGE.pack(node, session.boot, self._nonce()))

    def open(self, datagram: bytes, now_ns: int, at_source: frozenset[NodeId] | None = None) -> Opened | Dropped:
        """Decrypt a received `datagram`, and return its message or why it was dropped. Never raises.

        A `Dropped` may carry a reply, which the caller must send back. `at_source` has the members whose address the
        datagram came from; only they are believed as senders. With None, any member is.
        """
        result = self._open_fast(datagram, at_source) or self._open(datagram, now_ns, at_source)
        if isinstance(result, Dropped) and result.reason is not DropReason.PIECE:
            self.counters[result.reason] += 1
        return result

    def _seal(self, frame: Frame, body: bytes) -> bytes:
        """Return a datagram of the type `frame` that carries `body` encrypted, under the next sequence number."""
        return self._encrypt(self._next_header(frame), body)

    def _next_header(self, frame: Frame) -> bytes:
        """Advance this node's sequence number, and return the header for a datagram of the type `frame`."""
        self._seq = self._sealer.after(self._seq)
        return HEADER.pack(MAGIC, self._ring.active, frame, self._me, self._cluster, self._boot, self._seq)

    def _encrypt(self, header: bytes, body: bytes, piece: int = 0) -> bytes:
        """Return `header` followed by the encrypted `body`. `piece` is its number within a long message, else 0."""
        return header + self._sealer.aead.encrypt(_gcm_nonce(self._seq, piece), body, header)

    def _open_fast(self, datagram: bytes, at_source: frozenset[NodeId] | None) -> Opened | Dropped | None:
        """Decrypt `datagram` by a fast path, if it is the next ordinary message of an established session.

        Returns the message or why it was dropped; None if `_open` must handle the datagram. The sender must be among
        `at_source`, the members at the source address, unless that is None.
        """
        usual = self._usual.get(datagram[:_SEQ_AT])
        if usual is None or not HEADER.size + TAG_BYTES <= len(datagram) <= MAX_DATAGRAM:
            return None
        sender, session, cipher = usual
        header = datagram[: HEADER.size]
        seq = int.from_bytes(header[_SEQ_AT:])
        if seq <= session.seq or seq <= cipher.seq or (at_source is not None and sender not in at_source):
            return None
        try:
            body = cipher.aead.decrypt(_gcm_nonce(seq, 0), datagram[HEADER.size :], header)
        except InvalidTag:
            return Dropped(DropReason.FORGED)
        session.seq, cipher.seq, cipher.copies = seq, seq, 1
        return _decoded(sender, session.boot, body)

    def _open(self, datagram: bytes, now_ns: int, at_source: frozenset[NodeId] | None) -> Opened | Dropped:
        """Check a datagram's header, sender and sequence number, decrypt it, and return its message or a drop reason.

        This is the full path, which also handles challenges and pieces. The sender must be among `at_source`, the
        members at the source address, unless that is None.
        """
        if not HEADER.size + TAG_BYTES <= len(datagram) <= MAX_DATAGRAM:
            return Dropped(DropReason.SHORT)
        magic, key_id, frame, number, cluster, boot_number, seq = HEADER.unpack_from(datagram)
        sender, boot = NodeId(number), BootId(boot_number)
        if magic != MAGIC or cluster != self._cluster or frame not in _FRAMES:
            return Dropped(DropReason.FOREIGN)
        if sender not in self._members and (sender != self._me or boot == self._boot):
            return Dropped(DropReason.UNKNOWN_SENDER)
        if key_id not in self._ring.keys:
            return Dropped(DropReason.UNKNOWN_KEY)
        session = self._sessions.get(sender)
        if session is not None and session.boot == boot and seq <= session.seq:
            return self._drop_old_datagram(session, sender, datagram, now_ns)
        cipher = self._ciphers.get((key_id, sender, boot))
        if cipher is not None and (seq < cipher.seq or (seq == cipher.seq and cipher.copies >= _MOST_COPIES)):
            return Dropped(DropReason.DUPLICATE)  # Somebody replays an incarnation that has ended.
        is_astray = sender == self._me or (at_source is not None and sender not in at_source)
        if frame == Frame.PIECE and (is_astray or (cipher and cipher.has_had(seq, _piece_number(datagram)))):
            return Dropped(DropReason.DUPLICATE)
        body = self._decrypt(key_id, sender, boot, seq, datagram)
        if body is None:
            return Dropped(DropReason.FORGED)
        if is_astray:
            return Dropped(DropReason.MISNUMBERED)
        if frame == Frame.PIECE and not body:
            return Dropped(DropReason.PIECE)
        if session is not None and session.boot == boot:
            session.seq = seq
            if frame in (Frame.MESSAGE, Frame.ROUTINE):
                self._usual[datagram[:_SEQ_AT]] = (sender, session, self._ciphers[key_id, sender, boot])
        return self._dispatch(Frame(frame), sender, boot, seq, body, now_ns)

    def _dispatch(
        self, frame: Frame, sender: NodeId, boot: BootId, seq: int, body: bytes, now_ns: int
    ) -> Opened | Dropped:
        """Handle a decrypted `body` by its `frame` type, and return its message, or a `Dropped` that may carry a reply.

        Challenges, their answers and PAST notices yield no message. A message from an unknown boot id is dropped, and
        its sender challenged.
        """
        if frame is Frame.CHALLENGE:
            return self._answer_challenge(body)
        if frame is Frame.ANSWER:
            return self._accept_answer(sender, boot, seq, body, now_ns)
        if frame is Frame.PAST:
            return Dropped(DropReason.OVERTAKEN if self._is_past(body) else DropReason.DUPLICATE)
        session = self._sessions.get(sender)
        if session is None or session.boot != boot:
            return Dropped(DropReason.NEW_BOOT, self._challenge(sender, boot, now_ns))
        return _decoded(sender, boot, body)

    def _challenge(self, sender: NodeId, boot: BootId, now_ns: int) -> bytes:
        """Return a datagram that asks a sender's new boot id to send back a fresh nonce.

        Older challenges stay valid, so that a replay evicts none.
        """
        pending = self._challenges.setdefault(sender, {})
        for expired in [boot_id for boot_id, challenge in pending.items() if challenge.until_ns <= now_ns]:
            del pending[expired]
        if boot not in pending:
            if len(pending) >= _MOST_CHALLENGES:
                del pending[next(iter(pending))]
            pending[boot] = _Challenge(self._nonce(), now_ns + CHALLENGE_LIFE_NS)
        challenge = pending[boot]
        # Each sealing uses a number up. Replays must not drive this node past the numbers that flooded peers admit.
        if not challenge.datagram or now_ns - challenge.sealed_ns >= _RESEAL_NS:
            challenge.datagram = self._seal(Frame.CHALLENGE, _CHALLENGE.pack(sender, boot, challenge.nonce))
            challenge.sealed_ns = now_ns
        return challenge.datagram

    def _answer_challenge(self, body: bytes) -> Dropped:
        """Handle the `body` of a peer's challenge, and return a `Dropped`, since a challenge is no message.

        Its reply is the answer with the challenge's nonce, if the challenge names this node and its current boot id.
        """
        if len(body) != _CHALLENGE.size:
            return Dropped(DropReason.MALFORMED)
        node, boot, _ = _CHALLENGE.unpack(body)
        is_for_me = (node, boot) == (self._me, self._boot)
        return Dropped(DropReason.CHALLENGE, self._seal(Frame.ANSWER, body) if is_for_me else None)

    def _accept_answer(self, sender: NodeId, boot: BootId, seq: int, body: bytes, now_ns: int) -> Dropped:
        """Handle the answer `body` to a challenge: begin a session with `sender` if it has returned the nonce in time.

        The session is with the boot id `boot`, and starts at the sequence number `seq`. Always returns a `Dropped`,
        since an answer is no message.
        """
        if len(body) != _CHALLENGE.size:
            return Dropped(DropReason.MALFORMED)
        node, named, nonce = _CHALLENGE.unpack(body)
        challenge = self._challenges.get(sender, {}).get(boot)
        fresh = challenge is not None and challenge.nonce == nonce and now_ns < challenge.until_ns
        if fresh and (node, named) == (sender, boot):
            self._sessions[sender] = _Session(boot, seq)
            self._usual = {head: usual for head, usual in self._usual.items() if usual[0] != sender}
            del self._challenges[sender]
            self._ciphers = {key: cipher for key, cipher in self._ciphers.items() if key[1] != sender or key[2] == boot}
        return Dropped(DropReason.ANSWER)

    def _drop_old_datagram(self, session: _Session, sender: NodeId, datagram: bytes, now_ns: int) -> Dropped:
        """Return the `Dropped` for a datagram with an old sequence number, with a reply if its sender is far behind.

        The reply is a PAST notice, which tells a server that it was restored from a snapshot. It goes out only once a
        second, because anybody can replay such a datagram.
        """
        _, key_id, _, _, _, _, seq = HEADER.unpack_from(datagram)
        if session.seq - seq < _LATE or now_ns < session.past_sent_ns + _PAST_EVERY_NS:
            return Dropped(DropReason.DUPLICATE)
        if self._decrypt(key_id, sender, session.boot, seq, datagram) is None:
            return Dropped(DropReason.FORGED)  # It must not use up the notice that a restored server needs.
        session.past_sent_ns = now_ns
        notice = self._seal(Frame.PAST, _CHALLENGE.pack(sender, session.boot, session.seq))
        return Dropped(DropReason.DUPLICATE, notice)

    def _is_past(self, body: bytes) -> bool:
        """Return whether a PAST notice names a higher sequence number than this engine has sent.

        This server was then restored from a snapshot. A replayed notice never names such a number.
        """
        if len(body) != _CHALLENGE.size:
            return False
        node, boot, seq = _CHALLENGE.unpack(body)
        return bool((node, boot) == (self._me, self._boot) and seq > self._seq)

    def _decrypt(self, key_id: int, sender: NodeId, boot: BootId, seq: int, datagram: bytes) -> bytes | None:
        """Return the decrypted body of `datagram`; None if it is not authentic; b"" for a piece of an incomplete
        message.

        The other arguments come from the datagram's header. After a success, the sender's cipher is cached with the
        sequence number.
        """
        key = (key_id, sender, boot)
        cached = self._ciphers.get(key)
        cipher = cached or self._derive_cipher(*key)
        is_piece = HEADER.unpack_from(datagram)[2] == Frame.PIECE
        number, count = _PIECE.unpack_from(datagram, HEADER.size) if is_piece else (0, 0)
        size = HEADER.size + is_piece * _PIECE.size
        try:
            body = cipher.aead.decrypt(_gcm_nonce(seq, number), datagram[size:], datagram[:size])
        except InvalidTag:
            return None
        # Only what decrypted is kept, so that forged boot ids cannot fill the cache.
        is_believed = sender in self._sessions and self._sessions[sender].boot == boot
        if is_believed or len(self._ciphers) < _MOST_CIPHERS:
            self._ciphers[key] = cipher
        if is_piece and not (body := cipher.join(seq, number, count, body)):
            return b""  # `cipher.seq` stays, so that `expected` still names the other pieces.
        cipher.copies = cipher.copies + 1 if seq == cipher.seq else 1
        cipher.seq = max(cipher.seq, seq)
        return body

    def _derive_cipher(self, key_id: int, sender: NodeId, boot: BootId) -> SenderCipher:
        info = b"farmd" + struct.pack(">IH", self._cluster, sender)
        derived = HKDF(algorithm=SHA256(), length=64, salt=struct.pack(">Q", boot), info=info)
        return SenderCipher(derived.derive(self._ring.keys[key_id]))


def _decoded(sender: NodeId, boot: BootId, body: bytes) -> Opened | Dropped:
    """Decode an authentic `body` as a message of `sender`. A body that does not parse is dropped as malformed."""
    try:
        return Opened(sender, boot, decode(body))
    except WireError:
        return Dropped(DropReason.MALFORMED)


def _gcm_nonce(seq: int, piece: int) -> bytes:
    """Return the 12-byte AES-GCM-SIV nonce for a sequence number and a piece number (0: not a piece)."""
    return struct.pack(">IQ", piece, seq)


def _piece_number(datagram: bytes) -> int:
    """Return the piece number that follows the header of a datagram with a piece of a long message."""
    return int(_PIECE.unpack_from(datagram, HEADER.size)[0])
