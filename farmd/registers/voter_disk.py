# SPDX-License-Identifier: Apache-2.0
"""Keeps in files what this server, as a voter, must remember of the registers (see `farmd.registers.voter.Voter`).

`FOLDER/cells/NAME` has what was promised and accepted for a register. `FOLDER/new` exists until a replaced disk has all
registers again. Registers and the farm's views use the same file for the voter set, so a voter never acts
under two different sets.
"""

from __future__ import annotations

import errno
import json
import os
import re
import zlib
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.slots import read_slots, write_slots
from farmd.cluster.protocol.values.binary import mask_of, nodes_of, read_voter_set
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ABOVE_ALL, NO_BALLOT, Voters, VoterSet
from farmd.registers.voter import Cell, Voter, VoterAnswer, VoterAsk
from farmd.registers.voter_json import cell_data, read_cell

VOTER_SET_FILE = "voters"
"""The voter set's file, beside the folder of the registers."""
_NAME = re.compile(r"[0-9a-f]{32}")
"""The name of a register: the identity of its mirror, in hexadecimal."""
ALONE = VoterSet(NO_BALLOT, (frozenset({NodeId(1)}),))
"""The voter set of a witness: it is the only voter."""


class VoterDisk:
    """Answers one question at a time.

    It reads the disk again for each question, because the server may have joined another cluster meanwhile.
    """

    def __init__(self, folder: Path, voter_set: VoterSet | None = None) -> None:
        """Keep the registers in `folder`. Without `voter_set`, that is read from its file for each question."""
        self._folder, self._voter_set = folder, voter_set

    def answer(self, ask: VoterAsk) -> VoterAnswer:
        """Answer `ask` from the files on disk; a promise or accepted value is durable on return.

        Raises OSError or ValueError if the disk cannot do its part.
        """
        if ask.name and not _NAME.fullmatch(ask.name):
            raise ValueError("not the name of a register")
        cells = {path.name: _read(path) for path in self._cell_files()}
        voter_set = self._voter_set or read_voter_set((self._folder.with_name(VOTER_SET_FILE)).read_text())
        return Voter(voter_set_for_registers(voter_set), cells, self._write, self.forgot()).answer(ask)

    def migrate(self) -> None:
        """Take over the registers that a witness of release a8d736c1 has kept as `FOLDER/NAME`. Raises OSError."""
        for path in self._folder.glob("*"):
            if _NAME.fullmatch(path.name):
                if not (self._folder / "cells" / path.name).exists():  # Else a crash came before the renaming.
                    ballot = NO_BALLOT._replace(counter=1)
                    self._write(path.name, Cell(ballot, ballot, path.read_bytes()))
                path.rename(path.with_suffix(".migrated"))
                sync_folder(self._folder)

    def try_write(self) -> str:
        """Test the disk by writing `FOLDER/probe` as a vote is written. Returns why that failed; "" if it did not."""
        path = self._folder / "probe"
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_slots(path, b"")
        except OSError as error:
            # A full disk has no room to make this file, but the registers have their room already.
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or os.path.exists(path):
                return f"its disk refuses writes in {self._folder} ({reason(error)})"
        return ""

    def forgot(self) -> frozenset[Voters]:
        """Return the lists of voters in which this server does not count, as it lost its disk; empty if none.

        Raises OSError or ValueError.
        """
        try:
            return frozenset(map(nodes_of, json.loads((self._folder / "new").read_text())))
        except FileNotFoundError:
            return frozenset()

    def forget(self, lists: frozenset[Voters]) -> None:
        """Record that this server does not count as a voter in `lists`, because it has lost its disk. Raises OSError.

        Empty `lists` means that this server has all registers again.
        """
        if lists:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._folder / "new", json.dumps(sorted(map(mask_of, lists))).encode())
        else:
            (self._folder / "new").unlink(missing_ok=True)
            sync_folder(self._folder)

    def raise_ballots(self) -> None:
        """Raise this disk's ballots above all others, so that its values win over those of lost voters.

        Raises OSError or ValueError.
        """
        for path in self._cell_files():
            cell = _read(path)
            ballot = cell.promised._replace(counter=cell.promised.counter + ABOVE_ALL)
            self._write(path.name, Cell(ballot, ballot, cell.value))

    def _cell_files(self) -> list[Path]:
        # Not `glob`, which may hide errors: a voter that is out of descriptors would say that it has promised nothing.
        try:
            return [path for path in (self._folder / "cells").iterdir() if _NAME.fullmatch(path.name)]
        except FileNotFoundError:
            return []

    def _write(self, name: str, cell: Cell) -> None:
        path = self._folder / "cells" / name
        if not path.parent.exists():
            path.parent.mkdir(mode=0o700, parents=True)
            sync_folder(self._folder)
            sync_folder(self._folder.parent)
        text = json.dumps(cell_data(cell))
        write_slots(path, f"{text}\n{zlib.crc32(text.encode()):08x}\n".encode())


def voter_set_for_registers(voter_set: VoterSet) -> VoterSet:
    """Return `voter_set` as registers use it: a majority is enough, even if a cluster's first set needs all voters."""
    return voter_set.founded() if voter_set.since == NO_BALLOT else voter_set


def _read(path: Path) -> Cell:
    """Read a register's cell from the file `path`. Raises ValueError, with a remedy, if the file is damaged."""
    with suppress(ValueError):
        text, checksum = read_slots(path).splitlines()
        if int(checksum, 16) == zlib.crc32(text):
            return read_cell(json.loads(text))
    voter_set = path.parents[2] / VOTER_SET_FILE
    step = f"Delete it and {voter_set}, and restart farmd: this node then votes as one with a new disk"
    if not voter_set.exists():  # A mirror's own witness.
        step = "Delete it: the mirror's primary writes it again"
    raise ValueError(f"{path} is damaged. {step}")
