# SPDX-License-Identifier: Apache-2.0
"""The arbiters that a node can ask to change the mirror's register: itself, the farm's voters, a witness, or a store.

`farmd.model.mirror.arbiter` says what the register is for and how a claim is decided.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from farmd.base.errors import FarmError, reason
from farmd.base.files.slots import read_slots, write_slots
from farmd.base.findings.catalogue.agent import REGISTER_FILE_UNREADABLE, REGISTER_FILE_UNWRITABLE, REGISTER_UNREADABLE
from farmd.base.places import DEFAULT_CONFIG
from farmd.cluster.node_tls.keys import WITNESS, Keys
from farmd.config.mirror.reader import MirrorConfig, parse_host_port, voter_places
from farmd.config.store_url import CREDENTIALS
from farmd.mirror.node.local.disk import NO_ROOM
from farmd.mirror.protocol.commands import NoteMarks
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import (
    Claim,
    ForeignRegister,
    Register,
    RegisterAnswer,
    decide,
    decide_by_operator,
    decode_register,
    encode_register,
    own_register_after,
    with_marks,
)
from farmd.model.mirror.generation import Generation
from farmd.registers.files import FolderStore
from farmd.registers.opening import RenewingStore
from farmd.registers.store import RegisterStore, StoredValue
from farmd.registers.voters import VoterConnections, VotersStore


class Arbiter(Protocol):
    """The holder of a mirror's register, which decides who may be primary.

    Methods raise OSError or FarmError if the arbiter does not answer. It may have granted the claim anyway.
    """

    async def claim(self, claim: Claim, requested: bool, mark: int = 0) -> RegisterAnswer:
        """Ask the arbiter to grant `claim`, and return its answer.

        `requested` says that the claim carries out a request to promote, or the peer's handover. Only the arbiter
        `operator` heeds that: see `decide_by_operator`. Only the others heed this node's `mark`: see `decide`.
        """

    async def note_marks(self, marks: NoteMarks) -> Register:
        """Raise the register's marks as `with_marks` says, and return what it holds then."""

    async def read(self) -> Register:
        """Return what the register holds."""

    def note_own_generation(self, generation: Generation) -> None:
        """Tell the arbiter that this node's replica now has `generation`. BLANK means a new or given-up replica."""


class OperatorArbiter:
    """A register in a file of this node, which only this node changes: the administrator chooses the primary."""

    def __init__(self, path: Path, mirror: bytes, me: NodeId) -> None:
        """Write the file at once, so that the file has its blocks before the disk can become full."""
        self._path, self._mirror, self._me = path, mirror, me
        self._unwritten: Register | None = None
        """The register while its file cannot be written. After a restart, `note_own_generation` rebuilds it."""
        with suppress(OSError, FarmError):
            self._write(self._read())

    async def claim(self, claim: Claim, requested: bool, mark: int = 0) -> RegisterAnswer:
        """Decide on `claim` by the rules of `decide_by_operator`, and write the local register if it is granted.

        `requested` says that the claim carries out a request to promote, or the peer's handover.
        """
        answer = decide_by_operator(self._read(), claim, self._me, requested=requested)
        if answer.granted:
            self._write(answer.register)
        return answer

    async def note_marks(self, marks: NoteMarks) -> Register:
        """Note nothing: this register would be restored with the node."""
        return self._read()

    async def read(self) -> Register:
        """Return the register from the local file. After a failed write, raises until the file is writable again."""
        if self._unwritten is not None:
            self._write(self._unwritten)
        return self._read()

    def note_own_generation(self, generation: Generation) -> None:
        """Write the replica's generation into the register, unless that has a higher epoch. BLANK empties the register.

        A failed write is ignored: the record has the generation.
        """
        before = self._read()
        after = own_register_after(before, generation, self._me)
        if after != before or self._unwritten is not None:
            self._unwritten = after
            with suppress(FarmError):
                self._write(after)

    def _read(self) -> Register:
        """Return the register: the value that still waits to be written, or else the file's. Raises FarmError."""
        if self._unwritten is not None:
            return self._unwritten
        try:
            return decode_register(self._mirror, read_slots(self._path)) if self._path.exists() else Register()
        except ValueError as error:
            raise REGISTER_FILE_UNREADABLE.error(path=self._path, cause=error) from error

    def _write(self, register: Register) -> None:
        """Write `register` to the local file. Raises FarmError; the previous value then stays in force."""
        before = self._read()
        try:
            write_slots(self._path, encode_register(self._mirror, register))
        except OSError as error:
            self._unwritten = before
            step = "Make room on its file system" if error.errno in NO_ROOM else "See `dmesg`, and repair its disk"
            raise REGISTER_FILE_UNWRITABLE.error(path=self._path, cause=reason(error), remedy=step) from error
        self._unwritten = None


class StoreArbiter:
    """A register that both nodes reach: on the disks of voters or of a witness, or in another store."""

    def __init__(self, store: RegisterStore, name: str, mirror: bytes, me: NodeId) -> None:
        self._store, self._name, self._mirror, self._me = store, name, mirror, me

    async def claim(self, claim: Claim, requested: bool, mark: int = 0) -> RegisterAnswer:
        """Decide on `claim` against the shared register, store the result by compare-and-swap, and return the answer.

        `requested` is ignored.
        """
        return await asyncio.to_thread(self._claim, claim, mark)

    async def note_marks(self, marks: NoteMarks) -> Register:
        """Raise the shared register's marks by compare-and-swap, and return its value."""
        return await asyncio.to_thread(self._note_marks, marks)

    async def read(self) -> Register:
        """Return the register's current value from the shared store."""
        return await asyncio.to_thread(self._read)

    def note_own_generation(self, generation: Generation) -> None:
        """Do nothing: both nodes share one register."""

    def _read(self) -> Register:
        return self._decode(self._store.read(self._name))

    def _claim(self, claim: Claim, mark: int) -> RegisterAnswer:
        while True:
            stored = self._store.read(self._name)
            answer = decide(self._decode(stored), claim, self._me, mark)
            if self._try_to_replace(stored, answer.register):
                return answer

    def _note_marks(self, marks: NoteMarks) -> Register:
        while True:
            stored = self._store.read(self._name)
            register = with_marks(self._decode(stored), marks.generation, marks.holder_mark, marks.standby_mark)
            if self._try_to_replace(stored, register):
                return register

    def _try_to_replace(self, stored: StoredValue, register: Register) -> bool:
        """Put `register` in the place of `stored`, if they differ. Return False if the store has changed meanwhile."""
        if register == self._decode(stored):
            return True
        return self._store.swap(self._name, stored, encode_register(self._mirror, register)) is not None

    def _decode(self, stored: StoredValue) -> Register:
        """Decode the `stored` value as this mirror's register. Raises FarmError if it is damaged or
        another mirror's.
        """
        try:
            return decode_register(self._mirror, stored.data) if stored.data else Register()
        except ValueError as error:
            step = (
                "Find out what happened to it, then delete it where the tiebreaker keeps it. A running "
                "primary writes it "
                "again; if nobody is primary, promote the right replica with --accept stale"
            )
            if isinstance(error, ForeignRegister):
                step = (
                    "Give this mirror an `arbiter` of its own in mirror.toml on both nodes, and restart the mirror. "
                    "Delete the primary record only if that other mirror was removed"
                )
            raise REGISTER_UNREADABLE.error(name=self._name, cause=error, remedy=step) from error


def make(config: MirrorConfig, folder: Path, keys: Keys | None) -> Arbiter:
    """Return a client for the arbiter that `config.arbiter` names: voters, a witness, a file, a store or `operator`.

    `keys` are the TLS keys for voters and witnesses. The arbiter `operator` keeps its register in the mirror's
    `folder`.
    """
    mirror, me = bytes.fromhex(config.mirror), NodeId(config.node)
    kind, _, where = config.arbiter.partition(":")
    if kind in ("witness", "voters") and keys is not None:
        servers = voter_places(where) if kind == "voters" else {NodeId(1): parse_host_port(where)}
        voters = VoterConnections(servers, keys.client, WITNESS)
        return StoreArbiter(VotersStore(voters, asyncio.get_running_loop()), config.mirror, mirror, me)
    if kind == "file":
        path = Path(where)
        if path.is_dir():  # A shared folder, which may also hold a farm's tiebreaker. Each mirror gets a file there.
            path /= config.mirror
        return StoreArbiter(FolderStore(path.parent), path.name, mirror, me)
    if kind != "operator":
        store = RenewingStore(config.arbiter, DEFAULT_CONFIG.with_name(CREDENTIALS))
        return StoreArbiter(store, config.mirror, mirror, me)
    return OperatorArbiter(folder / "register", mirror, me)
