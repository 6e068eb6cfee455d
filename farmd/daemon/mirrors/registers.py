# SPDX-License-Identifier: Apache-2.0
"""This server's part in the registers of the farm's mirrors (`farmd.registers.majority`).

A separate process serves the registers, because a takeover must not wait for a restarting farmd. farmd keeps that
process running, and copies registers when the voters change or when this server's disk is new.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.mirrors import REGISTERS_DOWN, REGISTERS_NOT_COPIED, VOTER_IS_NEW
from farmd.base.findings.finding import Finding, FindingKind
from farmd.base.net.tcp_probe import refusal
from farmd.cluster.node_tls.keys import WITNESS, Keys, make_from_farm
from farmd.cluster.protocol.values.binary import read_voter_set
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import MODULE_KEYS, parse_host_port
from farmd.config.module.pair import REGISTER_PORT, place_of, register_places
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.host.launch import LastingProcess, Launcher, launch
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, Voters
from farmd.registers.copying import CopyRegisters
from farmd.registers.voter_disk import VoterDisk, voter_set_for_registers
from farmd.registers.voters import VoterConnections, random_bits

UNIT = "farm-registers.service"
PLACE = "place"
"""The file with `LISTEN=HOST:PORT` for the unit."""
_POLL_S = 5.0
_COPY_S = 5.0
_NEW_DISK_S = 10.0
"""A new disk counts only after this long. By then every change that relied on the lost disk has ended."""


class Registers(Controller):
    """Keeps the register service running, and copies the registers to this server's disk if that is new."""

    name = "registers"
    every_s = _POLL_S
    tolerates = ()

    def __init__(self, config: FarmConfig, keys: Path, launcher: Launcher, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._me = config.me.id
        self._address = str(config.me.addresses[0])
        self._place = place_of(config.me, REGISTER_PORT)
        self._places = register_places(config)
        self._folder = folder = config.state_dir / "registers"
        self._keys = Keys(keys / "witness")
        words = ("--listen", self._place, "--folder", str(folder), "--keys", str(keys / "witness"))
        self._program = LastingProcess(UNIT, "farmd.registers.server", words, folder / "log")
        self._launcher = launcher
        self._disk = VoterDisk(folder)
        self._uncopied = folder / "uncopied"
        """This file exists from a change of voters without a copy until a copy has succeeded."""
        self._open: dict[FindingKind, Finding] = {}
        self._filling: asyncio.Task[None] | None = None

    @staticmethod
    def are_needed(config: FarmConfig) -> bool:
        """Return whether a mirror in `config` uses the voters' registers.

        Then every node serves them, because it may become a voter.
        """
        return any(module.pair is not None for module in config.modules) and bool(register_places(config))

    async def run(self) -> None:
        """Keep the register process running until cancelled. Cancelling leaves it running."""
        if await asyncio.to_thread(self._write_places):
            with suppress(FarmError):  # A running process may listen at another address.
                await self._launcher.end(self._program)
        try:
            await super().run()
        finally:
            if self._filling is not None:
                self._filling.cancel()

    async def step(self) -> StepResult:
        """Start the process that serves the registers if it does not listen; a failed start becomes a finding.

        Also begin a background task that copies the registers to this node if its disk is new.
        """
        if self._filling is None or self._filling.done():  # This server may have become a voter since.
            self._filling = asyncio.create_task(self._catch_up(), name="registers of a new disk")
        if not await self._listens():
            try:
                await launch(self._launcher, self._program, "the register service", self._listens)
                self._open.pop(REGISTERS_DOWN, None)
            except FarmError as error:
                self._report_finding(REGISTERS_DOWN(cause=error, unit=UNIT))
        return StepResult()

    async def _listens(self) -> bool | None:
        """Return True if the register service accepts connections, else None, as `launch` expects."""
        return await refusal(self._address, REGISTER_PORT, _POLL_S) is None or None

    async def show(self) -> ControllerStatus:
        """Report what is wrong with the register service. The cluster serves meanwhile, but may not
        survive a failure.
        """
        findings = list(self._open.values())
        with suppress(OSError, ValueError):
            if await asyncio.to_thread(self._disk.forgot):
                findings.append(VOTER_IS_NEW(wait_s=_NEW_DISK_S))
        return ControllerStatus(findings=findings)

    async def before_voter_set(self, old: str | None, new: str) -> bool:
        """Copy the mirrors' registers to the new voters before the voter set `old` is replaced by `new`.

        Both are serialized voter sets. Return whether the change may go ahead: after a copy, if none is needed, or if
        it failed but old and new majorities overlap. `old` is None if this disk has no voter set; a former voter's disk
        is then marked as having lost its registers.
        """
        voter_set = read_voter_set(new)
        if old is None:
            is_first = voter_set.since == NO_BALLOT and all(len(voters) == 1 for voters in voter_set.lists)
            was_voter = self._me in voter_set.lists[0] and not is_first
            forgot = frozenset(voters for voters in voter_set.lists if was_voter and self._me in voters)
            with suppress(OSError):  # The farm must serve even if its disks refuse writes.
                await asyncio.to_thread(self._disk.forget, forgot)
            return True
        if voter_set.since == NO_BALLOT or set(voter_set_for_registers(read_voter_set(old)).lists) <= set(
            voter_set.lists
        ):
            return True
        if await self._try_copy(CopyRegisters(random_bits, voter_set.settled)):
            return True
        # The copy failed. That is safe if old and new majorities always overlap, as when one server came or went.
        do_overlap = all(
            _majorities_overlap(voters, voter_set.lists[-1])
            for voters in voter_set_for_registers(read_voter_set(old)).lists
        )
        return do_overlap and await asyncio.to_thread(self._record_uncopied, old)

    def _record_uncopied(self, old: str) -> bool:
        """Record on the disk that the serialized voter set `old` is replaced without a copy of its registers.

        Return True if that is recorded. Return False if an earlier set was replaced so too, because such changes add
        up, or if the disk refuses.
        """
        with suppress(OSError):
            if not self._uncopied.exists():
                replace_file(self._uncopied, old.encode())
            return self._uncopied.read_text() == old
        return False

    async def _catch_up(self) -> None:
        """Copy all registers to this node's disk if it is new, and repeat a copy that failed when
        the voters changed.
        """
        with suppress(OSError, ValueError):  # Tried again soon.
            if await asyncio.to_thread(self._uncopied.exists) and await self._try_copy(CopyRegisters(random_bits)):
                await asyncio.to_thread(self._uncopied.unlink)
            while await asyncio.to_thread(self._disk.forgot):
                await asyncio.sleep(_NEW_DISK_S)
                if await self._try_copy(CopyRegisters(random_bits, needed=frozenset({self._me}))):
                    await asyncio.to_thread(self._disk.forget, frozenset())
                    self._emit(
                        "registers.filled", "this node has copied the primary records of all mirrors to its new disk"
                    )

    async def _try_copy(self, copy: CopyRegisters) -> bool:
        """Carry out `copy`, a copy of the mirrors' registers among the voters, and return whether it succeeded.

        A failure stays in the status as a finding until a copy succeeds.
        """
        try:
            saved_places = json.loads((self._folder / "places").read_text())
            places = {NodeId(int(number)): parse_host_port(place) for number, place in saved_places.items()}
            voters = VoterConnections(places, self._keys.client, WITNESS)
            try:
                await voters.carry_out(copy, _COPY_S)
            finally:
                await voters.close()
        except (FarmError, OSError) as error:
            self._report_finding(REGISTERS_NOT_COPIED(cause=reason_and_file(error), port=REGISTER_PORT))
            return False
        self._open.pop(REGISTERS_NOT_COPIED, None)
        return True

    def _report_finding(self, finding: Finding) -> None:
        """Show `finding` in the status from now on. It is logged only when it changes."""
        if finding != self._open.get(finding.kind):
            self._emit("registers.failed", finding.text, finding.as_event())
        self._open[finding.kind] = finding

    def _write_places(self) -> bool:
        """Write the files with the addresses of all voters, former ones included, and this node's listening address.

        Return whether that address is new, so that the register service must be restarted.
        """
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        places_file, place = self._folder / "places", self._folder / PLACE
        before = json.loads(places_file.read_text()) if places_file.exists() else {}
        current = {str(number): voter_place for number, voter_place in self._places.items()}
        replace_file(places_file, json.dumps(before | current).encode())
        is_new = not before or not place.exists() or place.read_text() != f"LISTEN={self._place}\n"
        replace_file(place, f"LISTEN={self._place}\n".encode())
        return is_new


def _majorities_overlap(voters: Voters, other: Voters) -> bool:
    """Return whether every majority of `voters` shares a voter with every majority of `other`."""
    return len(voters) // 2 + len(other) // 2 + 2 > len(voters | other)


def prepare_mirror_keys(config: FarmConfig, ring: KeyRing) -> Path:
    """Derive the mirrors' keys from the cluster's key `ring` into a folder, and return that folder. Raises OSError.

    Nothing is written if `config` has no mirror module.

    They are not made from the bucket hash's key: that key never changes, so a removed server still knows it.
    """
    folder = config.state_dir / MODULE_KEYS
    if any(module.pair is not None for module in config.modules):
        folder.parent.mkdir(parents=True, exist_ok=True)
        others = (key for number, key in sorted(ring.keys.items()) if number != ring.active)
        make_from_farm(folder, config.farm, (ring.keys[ring.active], *others))
    return folder
