# SPDX-License-Identifier: Apache-2.0
"""The state for one key of one engine run: the cipher, the sequence numbers, a long message's pieces."""

from __future__ import annotations

import hashlib

from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

STEP_BYTES = 3
_AHEAD, _AHEAD_OF_ALL = 32, 256
"""How many next sequence numbers are expected of one incarnation, and of all members together. Several are needed,
because some datagrams go to other nodes or get lost. The same limits apply to challenged incarnations.
"""


class SenderCipher:
    """The cipher and receive state for one key of one run (incarnation) of a sender's engine."""

    def __init__(self, keys: bytes) -> None:
        """Set up the cipher. The first 32 bytes of `keys` are the AES-GCM-SIV key; the rest keys
        the sequence numbers.
        """
        self.aead = AESGCMSIV(keys[:32])
        self._steps = keys[32:]
        self.seq = 0
        """The highest number that was received under these keys. Pieces count only when all of them have come."""
        self.copies = 0
        """How many copies of the datagram with that number have arrived."""
        self._pieces: dict[int, bytes] = {}
        self._pieces_seq = 0

    def has_had(self, seq: int, number: int) -> bool:
        """Return whether piece `number` of the message `seq` has arrived before, or a piece of a later message has."""
        return seq < self._pieces_seq or (seq == self._pieces_seq and number in self._pieces)

    def join(self, seq: int, number: int, count: int, piece: bytes) -> bytes:
        """Store piece `number` of `count` of the message `seq`. Return the message once it is complete, else b"".

        Only one message is joined at a time: a piece of a later message ends an incomplete one.
        """
        if seq < self._pieces_seq:
            return b""
        if seq > self._pieces_seq:
            self._pieces, self._pieces_seq = {}, seq
        self._pieces[number] = piece
        if len(self._pieces) < count:
            return b""
        pieces, self._pieces = self._pieces, {}
        return b"".join(pieces[number] for number in sorted(pieces))

    def after(self, seq: int) -> int:
        """Return the sequence number that follows `seq`. The step depends on the key, so outsiders
        cannot predict it.
        """
        step = hashlib.blake2b(seq.to_bytes(8), digest_size=STEP_BYTES, key=self._steps).digest()
        return seq + 1 + int.from_bytes(step)


def next_numbers(senders: list[tuple[SenderCipher, int]]) -> set[int]:
    """Return the next few sequence numbers of all `senders`, each given as its cipher and its last number."""
    numbers = set()
    for cipher, seq in senders:
        for _ in range(min(_AHEAD, _AHEAD_OF_ALL // len(senders))):
            numbers.add(seq := cipher.after(seq))
    return numbers
