# SPDX-License-Identifier: Apache-2.0
"""The marks in their file and in the register, and beside release 7227c079, which has none."""

from __future__ import annotations

import asyncio
import struct
import zlib
from dataclasses import replace
from types import SimpleNamespace

from farmd.mirror.node import marking
from farmd.mirror.node.arbitration.arbiters import StoreArbiter
from farmd.mirror.protocol.commands import NoteMarks, StoreMarks
from farmd.mirror.protocol.events import MarksStored, PeerSaid, Written
from farmd.mirror.protocol.record import NodeMarks
from farmd.mirror.protocol.state import PeerSync
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, decode_register, encode_register
from farmd.registers.files import FolderStore
from tests.support.mirror.core import G1, G2, MIRROR, ONE, PEER, TWO, _synced

OLD_REGISTER = struct.Struct("<8sH6xQQQB7x16s")
"""The layout of release 7227c079."""


def test_the_previous_release_reads_a_register_with_marks_and_its_own_opens() -> None:
    fields = (b"FARMARBR", 1, G1.epoch, G1.tag, 7, ONE, MIRROR)
    old = OLD_REGISTER.pack(*fields)
    new = encode_register(MIRROR, Register(G1, ONE, 7, holder_mark=2**32 - 1, standby_mark=5))

    assert OLD_REGISTER.unpack(new[:-4]) == fields
    assert decode_register(MIRROR, old + struct.pack("<I", zlib.crc32(old))) == Register(G1, ONE, 7)


def test_a_peer_without_marks_never_counts_as_restored() -> None:
    node = _synced()
    hello = replace(PEER, generation=node.record.generation, history=node.record.history)
    node.handle(0, PeerSaid(1, replace(hello, mark=40)))
    node.handle(0, PeerSaid(1, hello))

    assert (node.status().newer, node.status().peer_sync) == ("neither", PeerSync.SYNCED)


def test_nobody_hears_of_a_mark_before_it_is_durable() -> None:
    node = _synced()
    *earlier, store = node.handle(0, Written())

    assert all(isinstance(command, StoreMarks) for command in (*earlier, store))
    note, hello = node.handle(0, MarksStored(store.marks))
    assert note.holder_mark == hello.message.mark == store.marks.own


async def test_a_store_denies_the_claim_of_a_lower_mark_and_begins_each_generation_without_marks(tmp_path) -> None:
    one, two = (StoreArbiter(FolderStore(tmp_path), "m", MIRROR, node) for node in (ONE, TWO))
    await one.claim(Claim(Register().generation, G1, ClaimReason.START), True, 1)
    await one.note_marks(NoteMarks(G1, 9, 4))
    await one.note_marks(NoteMarks(G1, 3, 3))
    await one.note_marks(NoteMarks(G2, 99, 99))
    claim = Claim(G1, G2, ClaimReason.START)

    assert not (await one.claim(claim, True, 8)).granted
    assert not (await two.claim(claim, True, 3)).granted
    assert (await two.claim(claim, True, 4)).register == Register(G2, TWO, 3)


async def test_marks_are_stored_once_the_disk_takes_them_and_a_damaged_file_proves_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(marking, "MARK_S", 0.01)
    folder, events, marks = tmp_path / "m", asyncio.Queue(), NodeMarks(7, 6, 5, "boot")
    keeper = marking.Marking(SimpleNamespace(folder=folder, post=events.put_nowait))
    keeper.store(StoreMarks(NodeMarks(2)))
    keeper.store(StoreMarks(marks))
    task = asyncio.create_task(keeper.keep_storing())
    await asyncio.sleep(0)
    folder.mkdir()

    assert await asyncio.wait_for(events.get(), 60) == MarksStored(marks)
    task.cancel()
    assert marking.read_marks(folder) == marks
    (folder / "marks").write_bytes(b"x" * 8192)
    assert marking.read_marks(folder) == NodeMarks()
