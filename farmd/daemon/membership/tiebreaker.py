# SPDX-License-Identifier: Apache-2.0
"""Gets the tiebreaker's vote from its store: the engine only sends datagrams. `Tiebreaker` decides what to ask when."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

from farmd.base.clock import boot_ns
from farmd.base.errors import BadRequest, FarmError, PeerError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.member_commands import NO_VOTE_FOR_OLD_KEYS
from farmd.base.findings.catalogue.members import (
    TIEBREAKER_DOWN,
    TIEBREAKER_DOWN_ALONE,
    TIEBREAKER_MOVING,
    TIEBREAKER_MOVING_ALONE,
    TIEBREAKER_MOVING_UNCONFIRMED,
)
from farmd.base.findings.finding import Finding
from farmd.base.waiting import in_loose_thread, is_set_within
from farmd.cluster.engine.calls import TiebreakerVote
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import VOTE_WANTED
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.cluster.protocol.tiebreaker import (
    POLL_NS,
    GrantVote,
    ReadVote,
    StoreAgreement,
    Tiebreaker,
    VoteCommand,
    VoteRecord,
    WriteVote,
)
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.config.store_url import CREDENTIALS
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import FARM_KEY
from farmd.daemon.membership.lockout import Lockout
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.daemon.runtime.controller import Controller, ControllerStatus
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.answers import ThirdVoteData
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import NO_CONFIG
from farmd.registers.opening import RenewingStore
from farmd.registers.store import (
    RegisterStore,
    StoredValue,
    no_answer,
)

_POLL_S = 1.0
"""Seconds between questions to the engine when it reports nothing: a new engine may have started."""
_ANSWER_S = 3.0
_TRY_WRITE_NS = 600 * 10**9
"""How often a server tries a write while it needs no vote. Seldom: S3 bills each write, and etcd keeps each one."""
_AGREED = "agreed-store"
"""A file in the state folder. It names the store that both servers are known to ask, and is empty during a change.
A server without this file has never asked another store."""


class StoreChange:
    """Keeps two servers from asking different stores while their tiebreaker moves.

    Gives `StoreAgreement` what the engine reports, and remembers the agreement over a restart.
    """

    def __init__(self, configs: LocalConfigs, report: Callable[[], Awaitable[EngineReport]]) -> None:
        """Read from the state folder which tiebreaker store both nodes have agreed on.

        `report` fetches the engine's report. If the store is being changed and no engine serves, the agreement is
        erased on the disk.
        """
        self._configs, self._report = configs, report
        config = configs.current.config
        self._me, self._store, self._path = config.me, config.tiebreaker, config.state_dir / _AGREED
        self._written = "" if os.path.lexists(self._path) else None
        with suppress(OSError):
            self._written = self._path.read_text(errors="replace")
        if self._is_moving and configs.serving is None:  # An undo may be due, and restart farmd before any engine runs.
            self._write_agreed_store("")
        self._agreement = StoreAgreement(configs.current.id, is_agreed=self._written in (None, self._store))
        self._writing: asyncio.Task[None] | None = None

    @property
    def _is_moving(self) -> bool:
        """Whether the newest farm.toml names another tiebreaker store than the one in force, or none."""
        return self._configs.newest.config.tiebreaker != self._store

    async def may_ask(self) -> bool:
        """Return whether this node may ask the tiebreaker's store for its vote: not while the peer may ask another.

        Also saves in the background which store both nodes have agreed on. Raises FarmError if no engine answers.
        """
        is_allowed = True
        if self._is_moving or not self._agreement.is_agreed:
            report = await self._report()
            offers = next((peer.config_ids for peer in report.peers if peer.id != self._me.id), ())
            in_force = NO_CONFIG if report.view is None else report.view.config_id
            is_allowed = self._agreement.may_ask(in_force, offers, is_moving=self._is_moving)
        text = self._store if self._agreement.is_agreed else ""
        if text != self._written and (self._writing is None or self._writing.done()):  # No failover waits for a disk.
            self._writing = asyncio.create_task(in_loose_thread(lambda: self._write_agreed_store(text)))
        return is_allowed

    def _write_agreed_store(self, text: str) -> None:
        """Write `text`, the agreed store's name or "", into the state file. A failure is ignored."""
        with suppress(OSError):  # The next call of `may_ask` tries again.
            if self._written:
                os.truncate(self._path, 0)  # This forgets the old store even on a full disk.
            replace_file(self._path, text.encode())
            self._written = text

    async def finding(self) -> Finding | None:
        """Return a finding that says why this node may not ask the tiebreaker's store, or still needs the old one.

        Returns None if the tiebreaker is not being moved to another store, or the engine does not answer.
        """
        try:
            if await self.may_ask():
                return TIEBREAKER_MOVING(store=self._store) if self._is_moving else None
            report = await self._report()
        except FarmError:
            return None
        is_stuck = report.is_cut_off(self._me.id)
        return (TIEBREAKER_MOVING_ALONE if is_stuck else TIEBREAKER_MOVING_UNCONFIRMED)(me=self._me.name)


class TiebreakerController(Controller):
    """Gets the tiebreaker's vote for this node's engine. Runs on both servers of a farm of two.

    It has a loop of its own: `Tiebreaker` says when to ask.
    """

    name = "third_vote"
    wakes_on = (VOTE_WANTED,)

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        lockout: Lockout,
        change: StoreChange,
        gives_way: Callable[[], bool],
    ) -> None:
        """Prepare to ask the tiebreaker's store for its vote on behalf of `engine`.

        `lockout` and `change` can forbid asking: after this node's removal, and while the store is changed. `gives_way`
        returns whether this node serves alone although its modules belong on the peer.
        """
        super().__init__()
        self._gives_way = gives_way
        self._config = config
        self._engine, self._lockout, self._change = engine, lockout, change
        self._register = _vote_register_name(config)
        self._held = StoredValue()
        self._marks = Marks()
        self._error = self._write_error = ""
        self._silent_since_ns = 0
        self._is_needed = False
        """Whether the engine has lost its peer, and so needs the vote."""
        self._next_write_ns = 0
        self._asking: asyncio.Task[VoteRecord | bool] | None = None

    def unreachable(self) -> str:
        """Return "the tiebreaker" for a message if its store fails reads or writes; else ""."""
        return "the tiebreaker" if self._error or self._write_error else ""

    def probe_store(self) -> str:
        """Try a write to the tiebreaker's store now, and return in words a fault that the peer may not know yet.

        Return "" if the write works, or if the store has been silent so long that the peer has noticed. The peer's last
        write may be minutes old, and its last read `POLL_NS`. Blocks.
        """
        try:
            self._try_write(self._open_store())
        except (FarmError, OSError):
            self._silent_since_ns = self._silent_since_ns or boot_ns()
            has_peer_asked = boot_ns() - self._silent_since_ns > POLL_NS + _ANSWER_S * 1e9
            return "" if has_peer_asked else "the tiebreaker does not answer"
        return "the tiebreaker refuses writes" if self._write_error else ""

    def _open_store(self) -> RegisterStore:
        return RenewingStore(self._config.tiebreaker, self._config.path.with_name(CREDENTIALS))

    async def show(self) -> ControllerStatus:
        """Report whether the tiebreaker's store answers. Administrators must know that before a failover needs it."""
        cause = self._error or self._write_error
        findings = [moving] if (moving := await self._change.finding()) else []
        if cause:
            findings.append((TIEBREAKER_DOWN_ALONE if self._is_needed else TIEBREAKER_DOWN)(cause=cause))
        return ControllerStatus((ThirdVoteData(store=self._config.tiebreaker, answers=not cause),), findings=findings)

    async def run(self) -> None:
        """Ask the tiebreaker's store for its vote whenever this node's engine needs it, until cancelled.

        Goes on with the next engine if one is replaced. Raises BadRequest or OSError if the file with the store's
        credentials is not in order.
        """
        try:
            store = self._open_store()
            self._marks = await asyncio.to_thread(Marks.read, self._config)
        except (BadRequest, OSError) as error:
            self._error = reason_and_file(error)
            raise
        while True:
            with suppress(FarmError):  # No engine runs now.
                await self._serve_engine(store)
            await asyncio.sleep(_POLL_S / 10)

    async def _serve_engine(self, store: RegisterStore) -> None:
        """Run the `Tiebreaker` state machine for the present engine, and return when another engine has started."""
        machine = Tiebreaker(self._config.me.id, self._config.timing.clock_error)
        first = await self._engine.call(TiebreakerVote())
        wanted = await self._should_ask(is_wanted=first.is_wanted)
        commands = machine.want(boot_ns(), wanted)
        while True:
            while commands:
                follow_ups: list[VoteCommand] = []
                for command in commands:
                    follow_ups = await self._carry_out(store, machine, command)
                commands = follow_ups
            wait_s = min(max(machine.next_ns() - boot_ns(), 0) / 1e9, _POLL_S)
            await is_set_within(self._woken, wait_s)
            self._woken.clear()
            current = await self._engine.call(TiebreakerVote())
            if current.boot != first.boot:
                return
            wanted = await self._should_ask(is_wanted=current.is_wanted)
            gives_way = self._gives_way() and not await self._has_peer_left()
            commands = machine.want(boot_ns(), wanted, gives_way=gives_way)

    async def _has_peer_left(self) -> bool:
        """Return whether the peer has left the cluster on purpose.

        Such a peer does not take the vote, so giving way would only stop the other services.
        """
        return any(peer.state is MemberState.LEFT for peer in (await self._engine.report()).peers)

    async def _should_ask(self, *, is_wanted: bool) -> bool:
        """Return whether to ask the tiebreaker's store for its vote now.

        True only if `is_wanted`, which says that the engine has lost its peer, and neither a change of the store nor
        this node's removal forbids it. `is_wanted` is remembered for the status.
        """
        self._is_needed = is_wanted
        return await self._change.may_ask() and is_wanted and await self._lockout.may_be_alone()

    async def _carry_out(self, store: RegisterStore, voice: Tiebreaker, command: VoteCommand) -> list[VoteCommand]:
        """Carry out a `command` of the state machine `voice`, and return the machine's next commands.

        A granted vote is passed to the engine; a read or write goes to `store`. A failure of the store is remembered
        for the status and told to the machine, not raised.
        """
        if isinstance(command, GrantVote):
            await self._engine.call(TiebreakerVote(command.until_ns, self._config.tiebreaker))
            return []
        try:
            answer = await self._ask_with_timeout(store, command)
        except (FarmError, ValueError) as error:
            self._error, self._next_write_ns = str(error), 0
            self._silent_since_ns = self._silent_since_ns or boot_ns()
            return voice.failed(boot_ns())
        self._error = ""
        self._silent_since_ns = 0
        return voice.read(boot_ns(), answer) if isinstance(answer, VoteRecord) else voice.wrote(boot_ns(), answer)

    async def _ask_with_timeout(self, store: RegisterStore, command: ReadVote | WriteVote) -> VoteRecord | bool:
        """Carry out `command` on `store` in a thread; return the vote's record for a read, or whether a write
        succeeded.

        Raises FarmError if the store is silent for `_ANSWER_S`, or an earlier request still hangs. Only one request
        runs at a time, because a hanging file server blocks each thread that asks it.
        """
        if self._asking is None or self._asking.done():
            self._asking = asyncio.create_task(in_loose_thread(lambda: self._ask_store(store, command)))
            if (await asyncio.wait([self._asking], timeout=_ANSWER_S))[0]:
                return self._asking.result()
            self._asking.add_done_callback(lambda late: late.cancelled() or late.exception())  # Discard a late error.
        raise no_answer(self._config.tiebreaker, f"no answer came within {_ANSWER_S:g} s")

    def _ask_store(self, store: RegisterStore, command: ReadVote | WriteVote) -> VoteRecord | bool:
        """Carry out `command` on `store`: return the vote's record for a read, or whether a write succeeded. Blocks.

        A read may write, too: it re-marks a record written with former keys, and now and then tests whether the store
        takes writes. Raises Refused if the record was written with unknown keys.
        """
        if isinstance(command, ReadVote):
            self._held = store.read(self._register)
            self._marks.check(self._held)
            record = _parse_record(self._held)
            if self._marks.is_old(self._held):  # Rewrite the record with the present keys' mark. The holder stays.
                self._swap(store, replace(record, count=record.count + 1))
            if not self._is_needed and boot_ns() >= self._next_write_ns:
                self._try_write(store)
            return _parse_record(self._held)
        return _parse_record(self._held) == command.old and self._swap(store, command.new)

    def _try_write(self, store: RegisterStore) -> None:
        """Test whether `store` takes writes, with a register of this node's own: a full store still answers reads.

        The result goes into `_write_error`. Raises PeerError if the read fails.
        """
        held = store.read(name := f"{self._config.farm}-probe-{self._config.me.id}")
        try:
            store.swap(name, held, secrets.token_hex().encode())
            self._write_error, self._next_write_ns = "", boot_ns() + _TRY_WRITE_NS
        except PeerError as error:  # The next poll tries again. A failed read would be repeated at once.
            self._write_error, self._next_write_ns = f"It can read but not write {error}", 0

    def _swap(self, store: RegisterStore, new: VoteRecord) -> bool:
        """Write `new` as the record of the tiebreaker's vote in `store`, by compare-and-swap.

        Return False if somebody else has changed the record since this node last read or wrote it.
        """
        text = json.dumps({"holder": new.holder, "count": new.count, "keys": self._marks.now})
        held = store.swap(self._register, self._held, text.encode())
        self._held, self._write_error = held or self._held, ""
        return held is not None


def _vote_register_name(config: FarmConfig) -> str:
    return f"{config.farm}-third-vote"


@dataclass(frozen=True, slots=True)
class Marks:
    """Fingerprints of the cluster's keys, which show which keys wrote the vote's record.

    A removed server does not know the present keys, so it gets no vote.
    """

    now: str = ""
    others: frozenset[str] = frozenset()
    """Marks of all keys in use; there are several while the keys change."""
    former: frozenset[str] = frozenset()

    @classmethod
    def read(cls, config: FarmConfig) -> Self:
        """Compute the key fingerprints from this node's key file and its archived revisions."""
        ring = read_key_file(config.key_file)
        others = frozenset(map(_key_fingerprint, ring.keys.values()))
        former: set[str] = set()
        for archived in RevisionArchive(config.state_dir).all():
            with suppress(FarmError, LookupError):
                earlier = KeyRing.parse(archived.revision.files.keys[FARM_KEY], config.key_file)
                former.update(map(_key_fingerprint, earlier.keys.values()))
        return cls(_key_fingerprint(ring.keys[ring.active]), others, frozenset(former - others))

    def check(self, held: StoredValue) -> None:
        """Raise Refused if the stored record `held` was written with keys that this node never had."""
        if self._fingerprint_in(held) not in {"", self.now, *self.others, *self.former}:
            raise NO_VOTE_FOR_OLD_KEYS.error()

    def is_old(self, held: StoredValue) -> bool:
        """Return whether the stored record `held` was written with former keys, which a removed server still knows."""
        return self._fingerprint_in(held) in self.former

    @staticmethod
    def _fingerprint_in(held: StoredValue) -> str:
        data = json.loads(held.data or b"{}")
        return str(data.get("keys", "")) if isinstance(data, dict) else ""


def _key_fingerprint(key: bytes) -> str:
    return hashlib.sha256(b"third vote" + key).hexdigest()[:16]


def _parse_record(held: StoredValue) -> VoteRecord:
    """Parse the record of the tiebreaker's vote from the stored value `held`; an empty record if nothing is stored.

    Raises ValueError if the store holds something else.
    """
    if not held.data:
        return VoteRecord()
    try:
        data = json.loads(held.data)
        return VoteRecord(NodeId(int(data["holder"])), int(data["count"]))
    except (TypeError, KeyError) as error:
        raise ValueError(f"the store holds something else there: {held.data[:40]!r}") from error
