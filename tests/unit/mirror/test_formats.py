# SPDX-License-Identifier: Apache-2.0
"""The files of a mirror: whatever prefix of the writes reached the disk, what is read back is safe."""

from __future__ import annotations

import dataclasses
import json
import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from farmd.files.copying.checksum import PassProgress
from farmd.mirror.activitylog import journal
from farmd.mirror.activitylog.extents import (
    BLOCK_BYTES,
    EXTENT_BYTES,
    Bitmap,
    EverythingMark,
    Extent,
    ExtentKind,
    JournalLine,
    Mark,
    extents_of_write,
)
from farmd.mirror.connection.peer import ConnectionKind
from farmd.mirror.protocol.messages import (
    BecomeTarget,
    Consistent,
    Done,
    Hello,
    MirrorMessage,
    Plan,
    Resigned,
    TargetReady,
    decode,
)
from farmd.mirror.protocol.record import MAX_BASES, SLOT_BYTES, MirrorRecord, RecordDamaged, decode_slots, encode_slot
from farmd.mirror.resync.round import SMALL_BYTES
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, decode_register, encode_register
from farmd.model.mirror.generation import MAX_HISTORY, Cause, Generation, HistoryEntry

MIRROR = bytes(range(16))
U64 = st.integers(0, (1 << 64) - 1)
GENERATIONS = st.builds(Generation, U64, U64)
EXAMPLES = [20, pytest.param(100, marks=pytest.mark.long)]
TEXTS = st.sampled_from(["type", "done", "targetready", "generation", "history", ""])
ERAS = st.builds(
    HistoryEntry, GENERATIONS, st.sampled_from([NodeId(0), NodeId(63)]), st.integers(0, 1 << 40), st.sampled_from(Cause)
)
RECORDS = st.builds(
    MirrorRecord,
    mirror=st.just(MIRROR),
    node=st.just(NodeId(5)),
    generation=GENERATIONS,
    consistent=st.booleans(),
    was_primary=st.booleans(),
    peer_stale=st.booleans(),
    claim=st.none() | st.builds(Claim, GENERATIONS, GENERATIONS, st.sampled_from(ClaimReason), st.booleans()),
    bases=st.frozensets(GENERATIONS, max_size=MAX_BASES),
    history=st.lists(ERAS, max_size=MAX_HISTORY).map(tuple),
    tally=U64,
)


@pytest.mark.parametrize("examples", EXAMPLES)
def test_a_torn_record_is_the_one_before_or_the_new_one(examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(RECORDS, RECORDS, st.integers(0, SLOT_BYTES))
    def check(old: MirrorRecord, new: MirrorRecord, torn_at: int) -> None:
        disk = bytearray(2 * SLOT_BYTES)
        disk[SLOT_BYTES:] = encode_slot(old, 1)
        disk[:torn_at] = encode_slot(new, 2)[:torn_at]

        assert decode_slots(bytes(disk)) in ((old, 1), (new, 2))

    check()


def test_a_record_that_is_nowhere_whole_is_an_error_and_nothing_is_nothing() -> None:
    slot = bytearray(encode_slot(MirrorRecord(MIRROR, NodeId(1)), 1))
    slot[20] ^= 1

    assert decode_slots(bytes(2 * SLOT_BYTES)) is None
    with pytest.raises(RecordDamaged, match="checksum"):
        decode_slots(bytes(slot) + bytes(SLOT_BYTES))


def test_the_largest_record_fits_in_a_slot() -> None:
    era = HistoryEntry(Generation(1 << 63, 1 << 63), NodeId(63), 1 << 40, Cause.FORCED)
    bases = frozenset(Generation(number, 1) for number in range(MAX_BASES))
    record = MirrorRecord(MIRROR, NodeId(1), bases=bases, history=(era,) * MAX_HISTORY)

    assert len(encode_slot(record, 1)) == SLOT_BYTES


def test_a_record_with_too_many_bases_forgets_the_oldest_which_is_safe() -> None:
    bases = frozenset(Generation(number, 1) for number in range(MAX_BASES + 5))
    found = decode_slots(encode_slot(MirrorRecord(MIRROR, NodeId(1), bases=bases), 1) + bytes(SLOT_BYTES))

    assert found is not None
    assert found[0].bases == {Generation(number, 1) for number in range(5, MAX_BASES + 5)}


@given(GENERATIONS, st.integers(0, 255), U64, st.integers(0, 400))
def test_a_register_is_read_back_or_refused(generation: Generation, holder: int, moves: int, flipped: int) -> None:
    register = Register(generation, NodeId(holder), moves)
    data = bytearray(encode_register(MIRROR, register))
    assert decode_register(MIRROR, bytes(data)) == register

    data[flipped % len(data)] ^= 0x40
    with pytest.raises(ValueError, match=r"checksum|version|mirror"):
        decode_register(MIRROR, bytes(data))
    with pytest.raises(ValueError, match="another mirror"):
        decode_register(bytes(16), encode_register(MIRROR, register))


# ---- the journal ----

HANDLES = [b"a", b"bb", b"c" * 128]
EXTENTS = st.builds(
    Extent, st.sampled_from([ExtentKind.DATA]), st.sampled_from(HANDLES), st.integers(0, 70_000)
) | st.builds(
    Extent,
    st.sampled_from([ExtentKind.NAMES, ExtentKind.INODE, ExtentKind.WHOLE]),
    st.sampled_from(HANDLES),
    st.just(0),
)


@st.composite
def marks(draw: st.DrawFn) -> JournalLine:
    extent = draw(EXTENTS)
    hot = draw(st.booleans())
    return Mark(extent, extent.full_mask if hot else draw(st.integers(0, extent.full_mask)), hot)


LINES = st.lists(marks() | st.builds(EverythingMark, st.booleans()), max_size=40)


def _applied(*batches: list[JournalLine]) -> Bitmap:
    bitmap = Bitmap()
    for batch in batches:
        bitmap.apply(batch)
    return bitmap


@settings(max_examples=40, deadline=None)
@given(LINES, st.lists(LINES, max_size=4), st.data())
def test_every_prefix_of_the_writes_gives_a_cover_of_what_was_in_use(
    dump: list[JournalLine], batches: list[list[JournalLine]], data: st.DataObject
) -> None:
    before = _applied(dump)
    blocks, place = journal.begin(MIRROR, 1, Bitmap())
    first = [*blocks, *journal.append(MIRROR, place, before.lines())[0]]
    blocks, place = journal.begin(MIRROR, 2, before)
    writes = list(blocks)
    ends = [len(writes)]
    for batch in batches:
        more, place = journal.append(MIRROR, place, batch)
        writes += more
        ends.append(len(writes))
    halves = [bytearray(64 * journal.JOURNAL_BLOCK_BYTES), bytearray(64 * journal.JOURNAL_BLOCK_BYTES)]
    for block in first:
        _put(halves, block)
    whole = data.draw(st.integers(0, len(writes)))
    for block in writes[:whole]:
        _put(halves, block)
    if whole < len(writes):
        _put(halves, writes[whole], data.draw(st.integers(0, 200)))

    bitmap, _ = journal.read(MIRROR, [journal.blocks_of(bytes(half)) for half in halves])

    # What was relied on: all batches whose last block, and every block before, was written.
    durable = [batch for batch, end in zip(batches, ends[1:], strict=True) if end <= whole]
    beyond = batches[: len(durable) + 1]
    if whole < ends[0]:
        assert bitmap == before
    elif whole == len(writes):
        assert bitmap == _applied(before.lines(), *durable)
    else:  # A torn block whose rest is zeros anyway is whole: then the batch begun is there too.
        prefixes = [_applied(before.lines(), *durable, beyond[-1][:count]) for count in range(len(beyond[-1]) + 1)]
        assert bitmap in prefixes


def _put(halves: list[bytearray], block: journal.Block, length: int = journal.JOURNAL_BLOCK_BYTES) -> None:
    start = block.position.number * journal.JOURNAL_BLOCK_BYTES
    halves[block.position.edition % 2][start : start + length] = block.data[:length]


def test_a_journal_of_another_mirror_or_of_nothing_is_not_trusted() -> None:
    blocks, _ = journal.begin(bytes(16), 1, Bitmap())
    half = blocks[0].data

    with pytest.raises(journal.JournalDamaged):
        journal.read(MIRROR, [journal.blocks_of(each) for each in (half, bytes(journal.JOURNAL_BLOCK_BYTES))])
    with pytest.raises(journal.JournalDamaged):
        journal.read(MIRROR, [journal.blocks_of(b""), journal.blocks_of(b"")])


# ---- messages ----

MESSAGES = st.one_of(
    st.builds(
        Hello,
        mirror=st.just(MIRROR),
        node=st.just(NodeId(3)),
        generation=GENERATIONS,
        history=st.lists(ERAS, max_size=3).map(tuple),
        consistent=st.booleans(),
        primary=st.booleans(),
        claiming=st.booleans(),
        log_usable=st.booleans(),
        tally=st.integers(0, 1 << 62),
    ),
    st.builds(BecomeTarget, GENERATIONS, st.sampled_from(Plan), GENERATIONS),
    st.just(TargetReady()),
    st.builds(Done, GENERATIONS, st.lists(ERAS, max_size=3).map(tuple)),
    st.builds(Consistent, GENERATIONS),
    st.builds(Resigned, GENERATIONS, st.booleans()),
)


@given(MESSAGES)
def test_a_message_is_read_as_it_was_said(message: object) -> None:
    assert decode(json.loads(json.dumps(message.encode()))) == message  # type: ignore[arg-type]


@given(MESSAGES)
def test_a_message_of_the_next_release_is_read_as_far_as_it_is_known(message: MirrorMessage) -> None:
    assert decode(message.encode() | {"more": 1}) == message


def test_the_wire_keeps_the_names_that_older_releases_know() -> None:
    hello = Hello(
        MIRROR, NodeId(3), Generation(1, 1), (), consistent=True, primary=False, claiming=False, log_usable=True
    )

    assert hello.encode()["consistent"] is True
    assert Consistent(hello.generation).encode()["type"] == "consistent"
    assert [kind.wire_name for kind in ConnectionKind] == ["control", "stream", "checksum_pass", "log_resync"]


def test_counters_of_another_release_are_read_as_far_as_they_are_known() -> None:
    counters = PassProgress.read({"phase": 2, "dirs_done": 3, "more": 1})

    assert (counters.phase, counters.dirs_done, counters.errors) == (2, 3, 0)


@pytest.mark.parametrize("examples", EXAMPLES)
def test_what_a_peer_says_is_refused_as_nonsense_or_is_a_message(examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(
        st.recursive(st.none() | st.integers() | TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner))
    )
    def check(said: object) -> None:
        try:
            message = decode(said)
        except ValueError:
            return
        assert isinstance(said, dict)
        assert message.encode().items() <= said.items()

    check()


@pytest.mark.parametrize(
    "text",
    [
        '{"type":"ready","more":1}',
        '{"type":"consistent","generation":[1,-1]}',
        '{"type":"resigned","generation":[1,1],"handover":1}',
        '{"type":"consistent","generation":[1,1,1]}',
        '["ready"]',
    ],
)
def test_a_message_with_a_wrong_field_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r".*"):
        decode(json.loads(text))


# ---- extents ----


def test_a_write_touches_the_blocks_that_it_touches() -> None:
    assert extents_of_write(b"f", 0, 1) == {Extent(ExtentKind.DATA, b"f", 0): 1}
    assert extents_of_write(b"f", BLOCK_BYTES - 1, 2) == {Extent(ExtentKind.DATA, b"f", 0): 0b11}
    assert extents_of_write(b"f", EXTENT_BYTES - 1, 2) == {
        Extent(ExtentKind.DATA, b"f", 0): 1 << 255,
        Extent(ExtentKind.DATA, b"f", 1): 1,
    }
    assert extents_of_write(b"f", 0, 2 * EXTENT_BYTES) == {
        Extent(ExtentKind.DATA, b"f", n): (1 << 256) - 1 for n in (0, 1)
    }
    assert extents_of_write(b"f", 5, 0) == {}


def test_records_are_values() -> None:
    record = MirrorRecord(MIRROR, NodeId(1))

    assert dataclasses.replace(record, consistent=True) != record


def test_the_data_path_and_the_resync_divide_files_alike() -> None:
    """Else a resync after a crash would leave out what the data path has reported."""
    text = (Path(__file__).parents[3] / "cext/mirror/dirty.c").read_text()
    defined = {name: int(bits) for name, bits in re.findall(r"#define (\w+)\s+(?:\(1u << )?(\d+)\)?\n", text)}

    expected = {"SMALL_BYTES": SMALL_BYTES, "COARSE_SHIFT": EXTENT_BYTES, "FINE_SHIFT": BLOCK_BYTES}
    assert {name: 1 << bits for name, bits in defined.items()} == expected
