# SPDX-License-Identifier: Apache-2.0
"""The tiebreaker of two servers: a small record in a store that both reach, changed by compare-and-swap. Pure.

Two servers that lose each other have no majority. One server may serve alone then: the one that has written its claim
into the store, and only for as long as it goes on writing.

1. *Grant.* A successful write lets its server serve alone for V, counted from before the write was sent.
2. *Claim.* A server writes over a record that is free or its own. Over the other's record it writes only after it has
   seen it unchanged for longer than V, as the slowest clock may count it: by then the other server's grant is over. If
   the other server writes once more in between, the claim fails.
3. *Release.* Once the servers hear each other again the holder first gives up its grant, then frees the record.

4. *Give way.* A holder that lacks the data of a module, which the other server may have, releases the record once and
   lets the other one claim it first.

So no two servers have a grant at one instant, whatever is late or lost. A write without an answer may have been done:
the server then reads the record again, and treats a record that names it as its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId

GRANT_NS = 10_000_000_000
"""V. Long enough for a restart of farmd and for a store that is away for a moment."""
RENEW_NS = GRANT_NS // 4
POLL_NS = 30_000_000_000
"""How often the store is read while nobody needs it: so that a person learns in time that it is away."""
RETRY_NS = 200_000_000
WAY_NS = 3_000_000_000
"""How long the other server may claim first."""
NOBODY = NodeId(255)


@dataclass(frozen=True, slots=True)
class VoteRecord:
    """The record in the store. `count` rises with every write, so an unchanged record means a silent holder."""

    holder: NodeId = NOBODY
    count: int = 0


@dataclass(frozen=True, slots=True)
class ReadVote:
    """Read the record; then call `read` or `failed`."""


@dataclass(frozen=True, slots=True)
class WriteVote:
    """Write `new` if the store still has `old`; then call `wrote` or `failed`."""

    old: VoteRecord
    new: VoteRecord


@dataclass(frozen=True, slots=True)
class GrantVote:
    """The engine may serve alone until then (CLOCK_BOOTTIME); 0 ends it, and must be done before what follows."""

    until_ns: int


VoteCommand = ReadVote | WriteVote | GrantVote


@dataclass(slots=True)
class StoreAgreement:
    """Whether the peer asks the same store as this server, whose farmd goes by the configuration `config_id`.

    Without this check: 1. A view with another store reaches only one server, because the cable fails. 2. Each server
    gets the vote of its own store, and both serve.
    """

    config_id: ConfigId
    is_agreed: bool
    """The peer was heard to use this store. The caller keeps this over a restart, until the store changes."""

    def may_ask(self, in_force: ConfigId, peer_offers: tuple[ConfigId, ...], *, is_moving: bool) -> bool:
        """Update `is_agreed` and return it: whether the peer was heard to use the same tiebreaker store.

        Only then may this server ask for the vote. `in_force` is the configuration of the engine's view; NO_CONFIG
        before its first view. `peer_offers` are the configurations in the peer's last heartbeat. `is_moving` says that
        this server's farm.toml names another store, which cancels the agreement once `in_force` is no longer
        `config_id`.
        """
        if is_moving and in_force != self.config_id:
            # This server may have told its peer that it uses the new store. An undo of farm.toml does not unsay that.
            self.is_agreed = False
        elif peer_offers == (self.config_id,):
            self.is_agreed = True
        return self.is_agreed


class Tiebreaker:
    """One server's side of the tiebreaker protocol. Every method returns the commands to carry out, in order.

    Only one request to the store is under way at a time.
    """

    def __init__(self, me: NodeId, clock_error: float) -> None:
        """Start the protocol for the server `me`. `clock_error` is the largest relative error of a clock's rate."""
        self._me = me
        self._silence_ns = int(GRANT_NS * (1 + clock_error) / (1 - clock_error)) + 1
        self._wanted = False
        self._record: VoteRecord | None = None
        """The store's record as last known; None if it must be read."""
        self._seen = VoteRecord()
        self._seen_ns = NEVER_NS
        """Since when, by our clock, the store has had `_seen`."""
        self._asked: ReadVote | WriteVote | None = None
        self._asked_ns = NEVER_NS
        self._next_ns = NEVER_NS
        self._way_until_ns = NEVER_NS
        self._granted_ns = FAR_NS
        """The grant that the engine got last; unknown at first, since an earlier farmd may have given it one."""
        self.answers = True
        """Whether the store answered last time."""

    def want(self, now_ns: int, wanted: bool, *, gives_way: bool = False) -> list[VoteCommand]:
        """Set whether the engine wants the vote, and return the commands that follow.

        With `gives_way`, the other server may claim the vote first. Call this again each second: only such a call ends
        the time in which this server gives way.
        """
        if not wanted:
            self._way_until_ns = NEVER_NS
        # Give way only once: if the other server is off, this server must serve the other modules.
        elif gives_way and self._way_until_ns == NEVER_NS:
            self._way_until_ns = now_ns + WAY_NS
        wanted = wanted and now_ns >= self._way_until_ns
        if wanted != self._wanted:
            self._wanted, self._next_ns = wanted, now_ns
        return self.step(now_ns)

    def read(self, now_ns: int, record: VoteRecord) -> list[VoteCommand]:
        """Handle the `record` that a read of the store has returned, and return the next commands."""
        self._learn(now_ns, record)
        return self._answered(now_ns, 0)

    def wrote(self, now_ns: int, done: bool) -> list[VoteCommand]:
        """Handle the result of a write; `done` is False if the store had another record. Returns the next commands.

        A successful claim grants the engine the vote.
        """
        asked = self._asked
        grants: list[VoteCommand] = []
        if not done or not isinstance(asked, WriteVote):
            self._record = None
        else:
            self._learn(now_ns, asked.new)
            if asked.new.holder == self._me:
                grants = list(self._grant(self._asked_ns + GRANT_NS))
        return [*grants, *self._answered(now_ns, RENEW_NS if grants else 0)]

    def failed(self, now_ns: int) -> list[VoteCommand]:
        """Handle a request that the store did not answer, and schedule a new read. Returns no commands.

        The request may still take effect.
        """
        self._record = None
        self._asked, self.answers = None, False
        self._next_ns = now_ns + RETRY_NS
        return []

    def next_ns(self) -> int:
        """Return the latest time at which `step` must be called; FAR_NS while a request is under way."""
        return FAR_NS if self._asked is not None else self._next_ns

    def step(self, now_ns: int) -> list[VoteCommand]:
        """Return the commands that are due: end a grant that is no longer wanted, and read or write the store."""
        if self._asked is not None or now_ns < self._next_ns:
            return []
        grants: list[VoteCommand] = [] if self._wanted else list(self._grant(0))
        self._asked = self._next_request(now_ns)
        if self._asked is None:
            return grants
        self._asked_ns = now_ns
        return [*grants, self._asked]

    def _next_request(self, now_ns: int) -> ReadVote | WriteVote | None:
        """Return the next request to the store: a write that claims, renews or frees the record, or else a read.

        The other server's claim is overwritten only when it has been unchanged for longer than a grant lasts.
        """
        record = self._record
        if record is None:
            return ReadVote()
        is_ours = record.holder == self._me
        if not self._wanted:
            return WriteVote(record, VoteRecord(NOBODY, record.count + 1)) if is_ours else ReadVote()
        if is_ours or record.holder == NOBODY or now_ns > self._seen_ns + self._silence_ns:
            return WriteVote(record, VoteRecord(self._me, record.count + 1))
        return ReadVote()

    def _learn(self, now_ns: int, record: VoteRecord) -> None:
        """Store the `record` that the store has, and remember since when it has been unchanged."""
        if record != self._seen or self._seen_ns == NEVER_NS:
            self._seen, self._seen_ns = record, now_ns
        self._record = record

    def _grant(self, until_ns: int) -> Iterator[GrantVote]:
        """Yield the command that grants the engine the vote until `until_ns` (0 ends it); nothing
        if that is unchanged.
        """
        if until_ns != self._granted_ns:
            self._granted_ns = until_ns
            yield GrantVote(until_ns)

    def _answered(self, now_ns: int, pause_ns: int) -> list[VoteCommand]:
        """Finish the current request, and schedule the next after `pause_ns`. Returns the commands that are due now.

        With a `pause_ns` of 0, an unneeded store is only polled, and another's record is read again after `RETRY_NS`.
        """
        self._asked, self.answers = None, True
        record = self._record
        if record is not None and not pause_ns:
            if not self._wanted and record.holder != self._me:
                pause_ns = POLL_NS
            elif self._wanted and record.holder not in (self._me, NOBODY):
                pause_ns = RETRY_NS
        self._next_ns = now_ns + pause_ns
        return self.step(now_ns)
