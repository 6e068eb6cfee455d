# SPDX-License-Identifier: Apache-2.0
"""The agent's own files and answers, without a mount or a second node."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import resource
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

from farmd.base.errors import BadRequest, FarmError, NotFound, PeerError
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.agent import (
    KEYS_OF_ANOTHER_NODE,
    MIRROR_CERTIFICATE_UNSIGNED,
    MIRROR_KEY_FILE_UNUSABLE,
    MIRROR_KEY_MISMATCH,
    PEER_NOT_REACHED,
    REGISTER_UNREADABLE,
)
from farmd.base.findings.catalogue.directories import MIRROR_STILL_RUNS, MIRROR_WAS_REMOVED
from farmd.base.findings.catalogue.mirror_settings import MIRROR_EXISTS, MIRROR_PORT_HELD
from farmd.base.findings.catalogue.registers import WITNESS_HAS_OTHER_KEYS
from farmd.base.findings.catalogue.replica import RECORD_DAMAGED
from farmd.base.findings.catalogue.tools import FOLDER_EXISTS
from farmd.base.net.rpc_format import answer_or_error
from farmd.base.net.tls import unchecked
from farmd.cluster.node_tls.keys import WITNESS, Keys, make, make_from_farm, node_name
from farmd.config.farm.keyring import KeyRing
from farmd.config.mirror.reader import FILE, Directory, MirrorConfig, check, load, save
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.rekeying import KeyStep, apply_key_step
from farmd.daemon.mirrors.registers import prepare_mirror_keys
from farmd.files.copying.checksum import Options, PassMode
from farmd.mirror.connection.peer import ConnectionKind, MirrorPeer
from farmd.mirror.datapath import directories
from farmd.mirror.node.arbitration.arbiters import OperatorArbiter, StoreArbiter
from farmd.mirror.node.local import disk
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.protocol.events import MirrorInput
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord
from farmd.mirror.resync.checksum_pass import ChecksumPass
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import Ballot
from farmd.model.mirror.arbiter import Claim, ClaimReason, ForeignRegister, Register, RegisterAnswer, encode_register
from farmd.model.mirror.generation import BLANK, Generation
from farmd.registers import server
from farmd.registers.files import FolderStore
from farmd.registers.majority import Change
from farmd.registers.server import RegisterServer
from farmd.registers.voter import VoterAsk
from farmd.registers.voter_disk import ALONE, VoterDisk, voter_set_for_registers
from farmd.registers.voters import VoterConnections, VotersStore, _VoterConnection
from tests.raising import raises_variant
from tests.unit.waiting import in_background, until

MIRROR = bytes(range(16))
ONE, TWO = NodeId(1), NodeId(2)
G1, G2, OTHER = Generation(1, 11), Generation(2, 22), Generation(2, 33)


def _config(**changes: object) -> MirrorConfig:
    values = {"name": "db", "mirror": MIRROR.hex(), "node": 1, "directories": (Directory("/srv/db"),)}
    values |= {"listen": "192.0.2.1:7800", "peer": "192.0.2.2:7800"} | changes
    return MirrorConfig(**values)  # type: ignore[arg-type]


def test_a_resync_does_not_end_well_if_the_disk_failed_after_it_was_read(tmp_path: Path) -> None:
    """Another sync has got the error, so the last sync of the resync succeeds."""
    journal = NodeJournal(tmp_path, MIRROR)
    with scoped(disk.open_receiver_folder(tmp_path)) as root:
        journal.watch_disk(root)
        journal.distrust()
        with pytest.raises(OSError, match="Input/output error"):
            journal.sync(ends_resync=True)
        journal.watch_disk(root)
    journal.sync(ends_resync=True)
    assert journal.is_untrusted
    journal.clear()
    assert not NodeJournal(tmp_path, MIRROR).is_untrusted


def _spoil(path: Path, slot: int) -> None:
    data = bytearray(path.read_bytes())
    data[slot * SLOT_BYTES + 50] ^= 1
    path.write_bytes(data)


def _record_at_a_start(path: Path) -> MirrorRecord | None:
    with closing(disk.RecordFile(path)) as file:
        return file.record


@pytest.mark.parametrize("whole_slots", [0, 1])
def test_a_record_survives_a_torn_write(tmp_path: Path, whole_slots: int) -> None:
    path, records = tmp_path / "record", [MirrorRecord(MIRROR, ONE, each, consistent=True) for each in (G1, G2)]
    is_whole = iter([True] * whole_slots + [False])

    def write_until_the_power_fails(fd: int, data: bytes, offset: int) -> None:
        if not next(is_whole):
            os.pwrite(fd, data[:30], offset)
            raise InterruptedError
        os.pwrite(fd, data, offset)

    with closing(disk.RecordFile(path)) as file:
        file.write(records[0])
        with patch.object(disk, "write_all", write_until_the_power_fails), pytest.raises(InterruptedError):
            file.write(records[1])

    assert _record_at_a_start(path) == records[whole_slots]


@pytest.mark.parametrize("slot", [0, 1])
def test_a_damaged_slot_brings_no_older_record_back_and_is_mended_at_the_start(tmp_path: Path, slot: int) -> None:
    path, newest = tmp_path / "record", MirrorRecord(MIRROR, ONE, G2, consistent=True, peer_stale=True)
    with closing(disk.RecordFile(path)) as file:
        file.write(MirrorRecord(MIRROR, ONE, G1, consistent=True))
        file.write(newest)

    for damaged in (slot, 1 - slot):
        _spoil(path, damaged)
        assert _record_at_a_start(path) == newest


def test_a_record_with_no_good_slot_is_an_error_with_a_next_step(tmp_path: Path) -> None:
    path = tmp_path / "record"
    path.write_bytes(b"x" * 2 * SLOT_BYTES)

    with raises_variant(RECORD_DAMAGED, path=path):
        disk.RecordFile(path)


def test_the_lock_is_held_as_long_as_any_process_has_it(tmp_path: Path) -> None:
    (tmp_path / FILE).touch()
    fd = directories.lock(tmp_path / "lock")
    inherited = os.dup(fd)
    os.close(fd)
    with raises_variant(MIRROR_STILL_RUNS, mirror=tmp_path.name):
        directories.lock(tmp_path / "lock", wait_s=0.1)
    os.close(inherited)

    os.close(directories.lock(tmp_path / "lock", wait_s=0.1))
    (tmp_path / FILE).unlink()
    with raises_variant(MIRROR_WAS_REMOVED, mirror=tmp_path.name):
        directories.lock(tmp_path / "lock", wait_s=0.1)


def test_a_comparison_under_tls_takes_descriptors_above_1023(tmp_path: Path) -> None:
    """A node has one for each file that was written."""
    make(tmp_path / "keys", "db")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))

    def end(number: int, low: socket.socket) -> int:
        high = socket.socket(fileno=fcntl.fcntl(low.fileno(), fcntl.F_DUPFD_CLOEXEC, 1100))
        low.close()
        root = tmp_path / str(number)
        root.mkdir()
        (root / "file").write_text(f"text {number}")
        checksum_pass = ChecksumPass(Options(root, mode=PassMode.VERIFY))
        keys = Keys(tmp_path / f"keys/node-{number}")
        return checksum_pass.run(high, source=number == 1, keys=keys, peer=node_name(3 - number)).files_differing

    try:
        with ThreadPoolExecutor() as ends:
            assert list(ends.map(end, (1, 2), socket.socketpair()))[1] > 0
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_of_two_nodes_that_claim_the_same_one_gets_it(tmp_path: Path) -> None:
    one, two = (StoreArbiter(FolderStore(tmp_path), "register", MIRROR, node) for node in (ONE, TWO))
    (tmp_path / "register").write_bytes(encode_register(MIRROR, Register(G1, ONE, 1)))
    mine, theirs = Claim(G1, G2, ClaimReason.ALONE), Claim(G1, OTHER, ClaimReason.START)

    assert asyncio.run(one.claim(mine, requested=False)).granted
    refused = asyncio.run(two.claim(theirs, requested=True))
    assert (refused.granted, refused.register.generation) == (False, G2)
    assert asyncio.run(one.claim(mine, requested=False)).granted, "the first answer may have been lost"


async def test_nobody_is_told_to_delete_the_register_of_a_mirror_that_still_runs(tmp_path: Path) -> None:
    (tmp_path / "register").write_bytes(encode_register(b"another mirror..", Register(G1, ONE, 1)))

    with raises_variant(REGISTER_UNREADABLE, name="register") as caught:
        await StoreArbiter(FolderStore(tmp_path), "register", MIRROR, ONE).read()
    assert isinstance(caught.value.__cause__, ForeignRegister)
    assert "`arbiter` of its own" in caught.value.values["remedy"]


def test_the_operators_register_moves_by_an_order_and_follows_the_data(tmp_path: Path) -> None:
    arbiter = OperatorArbiter(tmp_path / "register", MIRROR, ONE)
    assert asyncio.run(arbiter.read()) == Register()
    arbiter.note_own_generation(G1)
    start = Claim(G1, G2, ClaimReason.START)

    assert not asyncio.run(arbiter.claim(start, requested=False)).granted
    assert asyncio.run(arbiter.claim(start, requested=True)).granted
    arbiter.note_own_generation(G1)
    assert asyncio.run(arbiter.read()).generation == G2, "a register never falls"
    arbiter.note_own_generation(BLANK)
    arbiter.note_own_generation(G1)
    assert asyncio.run(arbiter.read()).generation == G1, "but with a replica that is given up"


def test_the_operators_register_outlasts_a_file_without_slots_and_a_file_that_cannot_be_made(tmp_path: Path) -> None:
    path = tmp_path / "register"
    path.write_bytes(encode_register(MIRROR, Register(G1, ONE, 1)))
    assert asyncio.run(OperatorArbiter(path, MIRROR, ONE).read()).generation == G1
    path.unlink()
    (tmp_path / "register.new").mkdir()
    arbiter = OperatorArbiter(path, MIRROR, ONE)
    arbiter.note_own_generation(G1)
    (tmp_path / "register.new").rmdir()

    assert asyncio.run(arbiter.claim(Claim(G1, G2, ClaimReason.ALONE), requested=False)).granted


def test_a_witness_keeps_what_it_granted_also_over_a_restart(tmp_path: Path) -> None:
    make(tmp_path / "keys", "db")

    async def claim(node: NodeId, new: Generation) -> RegisterAnswer:
        async with _registers(tmp_path / "registers", tmp_path / "keys") as place:
            voters = VoterConnections({ONE: place}, Keys(tmp_path / f"keys/node-{node}").client, WITNESS)
            arbiter = StoreArbiter(VotersStore(voters, asyncio.get_running_loop()), MIRROR.hex(), MIRROR, node)
            answer = await arbiter.claim(Claim(BLANK, new, ClaimReason.START), requested=True)
            await voters.close()
            return answer

    assert asyncio.run(claim(ONE, G1)).granted
    refused = asyncio.run(claim(TWO, OTHER))
    assert (refused.granted, refused.register.generation, refused.register.holder) == (False, G1, ONE)


async def test_a_node_names_the_keys_if_its_witness_has_those_of_another_keygen(tmp_path: Path) -> None:
    for folder in ("ours", "theirs"):
        make(tmp_path / folder, "db")

    async def ask() -> None:
        async with _registers(tmp_path / "registers", tmp_path / "theirs") as place:
            voters = VoterConnections({ONE: place}, Keys(tmp_path / "ours/node-1").client, WITNESS)
            try:
                await StoreArbiter(VotersStore(voters, asyncio.get_running_loop()), MIRROR.hex(), MIRROR, ONE).read()
            finally:
                await voters.close()

    with raises_variant(WITNESS_HAS_OTHER_KEYS):
        await ask()


def test_a_voters_disk_takes_only_names_of_registers(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="not the name of a register"):
        VoterDisk(tmp_path, ALONE).answer(VoterAsk("../../x"))


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "../x"},
        {"node": 3},
        {"mirror": "ab"},
        {"ack": "never"},
        {"slowdown": 1.0},
        {"slowdown": -2.0},
        {"directories": (Directory("relative"),)},
        {"listen": "nowhere"},
        {"peer": "h:99999"},
        {"arbiter": "me"},
        {"arbiter": "witness:h"},
        {"arbiter": "file:x"},
    ],
)
def test_a_configuration_that_means_nothing_is_refused(changes: dict[str, object]) -> None:
    with pytest.raises(BadRequest):
        check(_config(**changes))


def test_a_configuration_is_read_as_it_was_written_and_never_written_over(tmp_path: Path) -> None:
    save(tmp_path / "db", _config())

    assert load(tmp_path / "db") == _config()
    with raises_variant(MIRROR_EXISTS):
        save(tmp_path / "db", _config(ack="async"))
    with pytest.raises(NotFound):
        load(tmp_path / "other")


def test_keys_are_private_and_an_authority_is_never_replaced(tmp_path: Path) -> None:
    folders = make(tmp_path / "keys", "db")

    assert [folder.name for folder in folders] == ["node-1", "node-2", "witness"]
    assert {(folder / "node.key").stat().st_mode & 0o777 for folder in folders} == {0o600}
    with raises_variant(FOLDER_EXISTS):
        make(tmp_path / "keys", "db")


def test_a_file_of_keys_that_is_wrong_is_named_with_its_reason(tmp_path: Path) -> None:
    make(tmp_path / "keys", "db")
    with raises_variant(MIRROR_KEY_FILE_UNUSABLE, path=tmp_path / "keys/node.pem") as caught:
        Keys(tmp_path / "keys").check(1)
    assert "node-1, node-2: give the one for this node" in caught.value.values["cause"]
    for name, text, cause in (("ca.pem", None, "no such file"), ("node.key", "x", "it is not a PEM file")):
        path = tmp_path / "keys/node-1" / name
        path.write_text(text) if text else path.unlink()
        with raises_variant(MIRROR_KEY_FILE_UNUSABLE, path=path, cause=cause):
            Keys(path.parent).check(1)


@pytest.mark.parametrize("name", ["ca.pem", "node.pem", "node.key"])
def test_a_file_of_keys_that_is_cut_short_is_named(tmp_path: Path, name: str) -> None:
    path = make(tmp_path / "keys", "db")[0] / name
    os.truncate(path, 100)
    with raises_variant(MIRROR_KEY_FILE_UNUSABLE, path=path) as caught:
        Keys(path.parent).check(1)
    assert "cut short" in caught.value.values["cause"]


@pytest.mark.parametrize(("name", "kind"), [("ca.pem", MIRROR_CERTIFICATE_UNSIGNED), ("node.key", MIRROR_KEY_MISMATCH)])
def test_a_file_of_another_keygen_is_named(tmp_path: Path, name: str, kind) -> None:
    ours, foreign = (make(tmp_path / folder, "db")[0] / name for folder in ("ours", "foreign"))
    foreign.replace(ours)
    with raises_variant(kind, path=ours, certificate="node.pem"):
        Keys(ours.parent).check(1)


def test_keys_of_another_node_are_told_apart_before_anybody_is_called(tmp_path: Path) -> None:
    make(tmp_path / "keys", "db")
    Keys(tmp_path / "keys/node-2").check(2)
    with raises_variant(KEYS_OF_ANOTHER_NODE, names=["mirror-node-1"], wanted="mirror-node-2", number=2):
        Keys(tmp_path / "keys/node-1").check(2)


def _greet(caller: Keys, called: Keys) -> bool:
    """Whether two nodes with these keys get a connection."""
    ours, theirs = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        caller.client().wrap_bio(theirs, ours, server_hostname=WITNESS),
        called.server().wrap_bio(ours, theirs, server_side=True),
    ]
    for side in 2 * sides:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass  # It waits for the other one.
        except ssl.SSLError:
            return False
    return True


def test_callers_share_one_tls_context_until_a_key_file_changes(tmp_path: Path) -> None:
    ours, foreign = (make(tmp_path / folder, "db") for folder in ("ours", "foreign"))
    called = Keys(ours[2])
    assert called.server() is called.server()
    assert _greet(Keys(ours[0]), called)
    (foreign[2] / "ca.pem").replace(ours[2] / "ca.pem")
    assert not _greet(Keys(ours[0]), called)


def test_a_removed_server_loses_the_mirrors_too_and_nobody_else_does(tmp_path: Path) -> None:
    """The cluster's key changes in three steps, and at any moment a server may be one step behind."""
    files = [ClusterFiles("", {"farm.key": KeyRing.new().render()})]
    for step in KeyStep:
        files.append(apply_key_step(step, files[-1], lambda *_: ("", "")))
    folders = []
    for number, each in enumerate(files):
        config: Any = SimpleNamespace(state_dir=tmp_path / str(number), farm="web", modules=[SimpleNamespace(pair=1)])
        folders.append(prepare_mirror_keys(config, KeyRing.parse(each.keys["farm.key"], Path("farm.key"))))

    for one, other in pairwise(folders):
        assert _greet(Keys(one / "node-1"), Keys(other / "witness"))
        assert _greet(Keys(other / "node-1"), Keys(one / "witness"))
    assert not _greet(Keys(folders[0] / "node-1"), Keys(folders[-1] / "witness"))
    assert not _greet(Keys(folders[-1] / "node-1"), Keys(folders[0] / "witness"))


@contextlib.asynccontextmanager
async def _registers(folder: Path, keys: Path) -> AsyncIterator[tuple[str, int]]:
    """The process that keeps registers, once it listens."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        place: tuple[str, int] = free.getsockname()[:2]
    async with in_background(server._run(place, RegisterServer(VoterDisk(folder, ALONE)), Keys(keys / "witness"))):
        for _ in range(300):
            with contextlib.suppress(ConnectionRefusedError):
                (await asyncio.open_connection(*place))[1].close()
                break
            await asyncio.sleep(0.1)
        yield place


async def test_who_connects_to_registers_and_says_nothing_is_sent_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TIMEOUT_S", 0.2)
    make(tmp_path / "keys", "db")

    async with _registers(tmp_path / "registers", tmp_path / "keys") as place:
        reader, writer = await asyncio.open_connection(*place)
        said = await asyncio.wait_for(reader.read(), 30)
        writer.close()
    assert said == b""


async def test_registers_go_by_new_keys_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process outlives farmd, and a removed server must not."""
    monkeypatch.setattr(server, "_POLL_S", 0.1)
    keys, removed = tmp_path / "keys", tmp_path / "removed"
    for folder in (keys, removed):
        make_from_farm(folder, "web", [b"old"])

    async def answers(place: tuple[str, int], folder: Path, within_s: float = 10) -> bool:
        voters = VoterConnections({ONE: place}, Keys(folder / "node-1").client, WITNESS)
        try:
            await voters.carry_out(Change(MIRROR.hex(), None, b"", lambda: 7), within_s)
            return True
        except PeerError:
            return False
        finally:
            await voters.close()

    async with _registers(tmp_path / "registers", keys) as place:
        assert await answers(place, removed)
        tls = Keys(removed / "node-1").client()
        reader, writer = await asyncio.open_connection(*place, ssl=tls, server_hostname=WITNESS)
        make_from_farm(keys, "web", [b"new"])
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), 15) == b""
        writer.close()
        for _ in range(300):
            if await answers(place, keys, 1):
                break
            await asyncio.sleep(0.1)
        assert await answers(place, keys)
        assert not await answers(place, removed, 1)


@pytest.mark.parametrize("caller", ["node-1", "node-2", "witness", "nobody"])
async def test_a_witness_answers_only_the_nodes_of_its_mirror(tmp_path: Path, caller: str) -> None:
    make(tmp_path / "keys", "db")
    tls = unchecked if caller == "nobody" else Keys(tmp_path / "keys" / caller).client

    mine = encode_register(MIRROR, Register(G1, TWO if caller == "node-2" else ONE, 1))

    async def is_answered() -> bool:
        serve = RegisterServer(VoterDisk(tmp_path, ALONE), only_nodes=True).serve
        async with await asyncio.start_server(
            serve, "127.0.0.1", 0, ssl=Keys(tmp_path / "keys/witness").server()
        ) as on:
            voters = VoterConnections({ONE: on.sockets[0].getsockname()}, tls, WITNESS)
            try:
                is_refused = bool(await voters.failure_of(ONE, 30))
                assert is_refused != caller.startswith("node")
                await voters.carry_out(Change(MIRROR.hex(), b"", mine, lambda: 7), 0.2 if is_refused else 30)
            except PeerError:
                return False
            finally:
                await voters.close()
        return True

    assert await is_answered() == caller.startswith("node")


@pytest.mark.parametrize(("me", "other"), [(ONE, TWO), (TWO, ONE)])
async def test_a_witness_takes_a_new_claim_only_from_the_node_that_it_names(
    tmp_path: Path, me: NodeId, other: NodeId
) -> None:
    make(tmp_path / "keys", "db")
    name, disk = MIRROR.hex(), VoterDisk(tmp_path, ALONE)
    theirs, forged, mine = (
        encode_register(MIRROR, Register(*each)) for each in ((G1, other, 1), (G2, other, 2), (G2, me, 2))
    )

    serve, tls = RegisterServer(disk, only_nodes=True).serve, Keys(tmp_path / "keys/witness").server()
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls) as on:

        async def swap(caller: NodeId, expected: bytes, new: bytes) -> bytes | None:
            keys, change = Keys(tmp_path / f"keys/node-{caller}"), Change(name, expected, new, lambda: 7)
            voters = VoterConnections({ONE: on.sockets[0].getsockname()}, keys.client, WITNESS)
            try:
                await voters.carry_out(change, 30)
            finally:
                await voters.close()
            return change.value

        assert await swap(other, b"", theirs) == theirs
        line = _VoterConnection(ONE, on.sockets[0].getsockname(), Keys(tmp_path / f"keys/node-{me}").client, WITNESS)
        for wrong, why in ((forged, f"not for {node_name(other)}"), (b"", "0 bytes"), (b"no register", "11 bytes")):
            ask = VoterAsk(name, voter_set_for_registers(ALONE), Ballot(9, NodeId(0), BootId(7)), wrong)
            assert await line.ask(ask) == (ONE, None)
            assert why in line.failure
            assert disk.answer(VoterAsk(name)).cell.value == theirs
        # Who comes too late writes the other node's value again, under its own ballot.
        assert await swap(me, b"", mine) == theirs
        assert await swap(me, theirs, mine) == mine


@pytest.mark.parametrize("line", [b"x" * 5000, b"[" * 4000 + b"\n", b"[]\n", b"\xff\n"])
async def test_registers_refuse_garbage_as_every_process_does_and_hang_up_on_a_line_without_end(
    tmp_path: Path, line: bytes
) -> None:
    serve = RegisterServer(VoterDisk(tmp_path, ALONE)).serve
    async with await asyncio.start_server(serve, "127.0.0.1", 0, limit=4096) as listener:
        reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        writer.write(line)
        said = await asyncio.wait_for(reader.readline(), 30)
        writer.close()
    assert isinstance(answer_or_error(json.loads(said)), FarmError) if line.endswith(b"\n") else not said


@pytest.mark.parametrize("differs", ["keys", "mirror"])
async def test_a_refused_connection_is_told_on_both_nodes(tmp_path: Path, differs: str) -> None:
    """Node 2 has keys of another keygen, or is of another mirror."""

    events: list[MirrorInput] = []
    mirrors = {1: MIRROR.hex(), 2: (MIRROR[::-1] if differs == "mirror" else MIRROR).hex()}

    with socket.create_server(("127.0.0.1", 0)) as free:
        here = f"127.0.0.1:{free.getsockname()[1]}"
    ours, theirs = make(tmp_path / "a", "db"), make(tmp_path / "b", "db")
    called, calls = (
        MirrorPeer(_config(node=node, mirror=mirrors[node], listen=here, peer=here), keys, events.append)
        for node, keys in ((1, Keys(ours[0])), (2, Keys((theirs if differs == "keys" else ours)[1])))
    )
    called.listen()
    calls.connect()
    await until(lambda: called.failure and calls.failure)
    await called.close()
    await calls.close()
    called, calls = called.failure, calls.failure
    how = "was refused" if differs == "mirror" else "ended"  # With other keys it is the caller that refuses.
    assert called.startswith(f"a connection from 127.0.0.1 {how}: ")
    assert not called.endswith(": ")
    assert "127.0.0.1" in calls
    assert "()" not in calls
    assert ("need the same --id and a different --number" in called) is (differs == "mirror")
    assert ("keygen" in calls) is (differs == "keys")
    assert events == []


@pytest.mark.parametrize("resets", [False, True])
def test_a_peer_that_dies_while_it_calls_is_not_said_to_have_wrong_keys(tmp_path: Path, *, resets: bool) -> None:
    """People would exchange keys at night because a server lost its power."""
    peer = MirrorPeer(_config(node=1, mirror=MIRROR.hex()), Keys(make(tmp_path / "a", "db")[0]), lambda _: None)

    async def call_and_die() -> str:
        with socket.create_server(("127.0.0.1", 0)) as server:
            with socket.create_connection(server.getsockname()) as caller:
                caller.sendall(struct.pack("<8sBB6x16sQ", b"FARMMIR1", 1, 2, MIRROR, 0))
                caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
                called = server.accept()[0]
                called.setblocking(False)
                greeting = asyncio.create_task(peer._handle_incoming(called))
                await asyncio.sleep(0)  # The task reads the greeting, and then waits for TLS.
            await greeting
        return peer.failure

    told = asyncio.run(call_and_die())
    assert "the caller closed the connection" in told
    assert "key" not in told
    assert "refused" not in told
    peer.failure = "the peer closed the connection"
    assert asyncio.run(call_and_die()) == "the peer closed the connection"


@pytest.mark.parametrize(("said", "is_connected"), [(b"", False), (b"GET /" * 9, False), (b"FARMMIR1" * 5, True)])
async def test_a_stranger_leaves_no_trouble(said: bytes, *, is_connected: bool) -> None:
    peer = MirrorPeer(_config(), None, lambda _: None)
    peer.control = MagicMock() if is_connected else None
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as caller:
            caller.sendall(said)
        called = server.accept()[0]
    called.setblocking(False)
    await peer._handle_incoming(called)
    assert (peer.failure, called.fileno()) == ("", -1)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::"])
def test_the_process_that_holds_the_port_is_named(host: str) -> None:
    family = socket.AF_INET6 if host == "::" else socket.AF_INET
    with socket.create_server((host, 0), family=family, dualstack_ipv6=host == "::") as taken:
        peer = MirrorPeer(_config(listen=f"127.0.0.1:{taken.getsockname()[1]}"), None, lambda _: None)
        with raises_variant(MIRROR_PORT_HELD) as caught:
            peer.listen()
    assert caught.value.values["holder"].endswith(f"(pid {os.getpid()})")


async def test_a_peer_that_does_not_run_is_reported_in_words() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        peer = MirrorPeer(_config(peer=f"127.0.0.1:{closed.getsockname()[1]}"), None, lambda _: None)
        with raises_variant(PEER_NOT_REACHED, cause="Connection refused"):
            await peer.call(ConnectionKind.CONTROL, 0)
