# SPDX-License-Identifier: Apache-2.0
"""Registers on voters' disks with real connections, keys and files; `tests.sim.registers` has everything else."""

from __future__ import annotations

import asyncio
import errno
import json
import re
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import Refused, TimedOut
from farmd.base.findings.catalogue.members import QUORUM_IS_THERE
from farmd.base.findings.catalogue.registers import NO_MAJORITY_ANSWERS
from farmd.base.net.rpc import Line
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.node_tls.keys import WITNESS, Keys, make
from farmd.cluster.protocol.values.binary import voter_set_text
from farmd.daemon.mirrors import registers
from farmd.daemon.mirrors.registers import Registers
from farmd.daemon.runtime import engine as supervisor
from farmd.host.launch import PlainProcesses
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import Ballot, Voters, VoterSet, first_voter_set, voter_set_of_one
from farmd.model.network.rules import at_port
from farmd.registers.copying import CopyRegisters
from farmd.registers.majority import Change
from farmd.registers.server import RegisterServer
from farmd.registers.store import StoredValue
from farmd.registers.voter_disk import VOTER_SET_FILE, VoterDisk
from farmd.registers.voters import Places, VoterConnections, VotersStore, random_bits
from tests.raising import raises_variant
from tests.support.config.module_pair import PAIR, farm

NAME = "5f" * 16
ALL = frozenset(map(NodeId, (1, 2, 3)))


def _disk(folder: Path, node: NodeId) -> VoterDisk:
    return VoterDisk(folder / f"state{node}/registers")


def _take(folder: Path, node: NodeId, voter_set: VoterSet) -> None:
    (folder / f"state{node}").mkdir(exist_ok=True)
    (folder / f"state{node}" / VOTER_SET_FILE).write_text(voter_set_text(voter_set))


@asynccontextmanager
async def _running(folder: Path, *nodes: NodeId) -> AsyncIterator[Places]:
    """The register service of these servers."""
    places: dict[NodeId, tuple[str, int]] = dict.fromkeys(ALL, ("127.0.0.1", 9))
    servers = []
    for node in nodes:
        serve, tls = RegisterServer(_disk(folder, node)).serve, Keys(folder / "keys/witness").server()
        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
        places[node] = ("127.0.0.1", server.sockets[0].getsockname()[1])
        servers.append(server)
    try:
        yield places
    finally:
        for server in servers:
            server.close()
        if answering := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(answering)  # They notice that their callers hung up.
        await asyncio.sleep(0.01)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A farm of three voters that has just begun, and a mirror's keys."""
    make(tmp_path / "keys", "db")
    for node in ALL:
        _take(tmp_path, node, first_voter_set(ALL))
    return tmp_path


@asynccontextmanager
async def _calling(folder: Path, places: Places) -> AsyncIterator[tuple[VoterConnections, VotersStore]]:
    voters = VoterConnections(places, Keys(folder / "keys/node-1").client, WITNESS)
    yield voters, VotersStore(voters, asyncio.get_running_loop())
    await voters.close()


@asynccontextmanager
async def _asking(folder: Path, *nodes: NodeId) -> AsyncIterator[tuple[VoterConnections, VotersStore]]:
    """The way to those voters, of which the others are off."""
    async with _running(folder, *nodes) as places, _calling(folder, places) as ways:
        yield ways


def _daemon_part(folder: Path, places: Places) -> Registers:
    """What farmd on node 1 does for registers, once it knows where the voters are."""
    config = replace(farm(PAIR), state_dir=folder / "state1")
    known = {str(node): at_port(ip_address(host), port) for node, (host, port) in places.items()}
    (folder / "state1/registers").mkdir(exist_ok=True)
    (folder / "state1/registers/places").write_text(json.dumps(known))
    return Registers(config, folder / "keys", PlainProcesses(), lambda *_: None)


async def test_a_majority_keeps_what_was_written_and_less_says_so(folder: Path) -> None:
    async with _asking(folder, NodeId(1), NodeId(2)) as (_, store):
        assert await asyncio.to_thread(store.read, NAME) == StoredValue()
        first = await asyncio.to_thread(store.swap, NAME, StoredValue(), b"first")
        assert first is not None
        assert await asyncio.to_thread(store.swap, NAME, StoredValue(), b"second") is None
    async with _asking(folder, NodeId(2), NodeId(3)) as (_, store):
        assert await asyncio.to_thread(store.read, NAME) == first
        assert await asyncio.to_thread(store.swap, NAME, first, b"third") is not None
    async with _asking(folder, NodeId(3)) as (voters, _):
        with raises_variant(NO_MAJORITY_ANSWERS):
            await voters.carry_out(Change(NAME, None, b"", random_bits), within_s=0.3)


async def test_registers_go_along_with_the_voters_and_onto_a_new_disk(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with _running(folder, *ALL) as places, _calling(folder, places) as (voters, store):
        value = await asyncio.to_thread(store.swap, NAME, StoredValue(), b"value")

        lost = frozenset({ALL})
        (folder / "state3/registers/cells" / NAME).unlink(missing_ok=True)
        _disk(folder, NodeId(3)).forget(lost)
        await voters.carry_out(CopyRegisters(random_bits, needed=frozenset({NodeId(3)})))
        _disk(folder, NodeId(3)).forget(frozenset())

        both = first_voter_set(ALL).founded().adding(Ballot(5, NodeId(1), BootId(1)), frozenset({NodeId(3)}))
        for node in ALL:
            _take(folder, node, both)
        alone = both.ended(Ballot(6, NodeId(1), BootId(1)))
        assert await _daemon_part(folder, places).before_voter_set(voter_set_text(both), voter_set_text(alone))
        _take(folder, NodeId(3), alone)
    monkeypatch.setattr(registers, "_COPY_S", 0.5)
    part = _daemon_part(folder, dict.fromkeys(ALL, ("127.0.0.1", 9)))
    assert not await part.before_voter_set(voter_set_text(both), voter_set_text(alone))
    assert "cannot be copied" in (await part.show()).problems[0]["text"]
    async with _asking(folder, NodeId(3)) as (_, store):
        assert await asyncio.to_thread(store.read, NAME) == value


async def test_a_second_change_of_voters_waits_for_the_copy_that_the_first_one_lacks(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else: 1. voters 1 and 3 have a value; 2. voter 4 comes and 3 goes; 3. voters 2 and 4 know only an older value."""
    monkeypatch.setattr(registers, "_COPY_S", 0.3)
    ballots = [Ballot(counter, NodeId(1), BootId(1)) for counter in range(5, 9)]
    coming = first_voter_set(ALL).founded().adding(ballots[0], ALL | {NodeId(4)})
    going = coming.ended(ballots[1]).adding(ballots[2], ALL - {NodeId(3)} | {NodeId(4)})
    first = voter_set_text(coming), voter_set_text(coming.ended(ballots[1]))
    second = voter_set_text(going), voter_set_text(going.ended(ballots[3]))

    unreachable: Places = dict.fromkeys(ALL, ("127.0.0.1", 9))
    assert await _daemon_part(folder, unreachable).before_voter_set(*first)
    assert await _daemon_part(folder, unreachable).before_voter_set(*first), "the roll's write may have failed"
    assert not await _daemon_part(folder, unreachable).before_voter_set(*second)
    monkeypatch.setattr(registers, "_COPY_S", 60)  # This copy must succeed, however busy the machine is.
    async with _running(folder, *ALL) as places:
        await _daemon_part(folder, places)._catch_up()
    monkeypatch.setattr(registers, "_COPY_S", 0.3)
    assert await _daemon_part(folder, unreachable).before_voter_set(*second)


@pytest.mark.long
async def test_a_voter_with_a_slow_disk_still_makes_a_majority(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A witness on an SD card: each attempt was begun anew before its write had ended, so nobody was promoted."""
    write = VoterDisk._write

    def slowly(disk: VoterDisk, name: str, cell: Any) -> None:
        time.sleep(0.9 if "state2" in disk._folder.parts else 0)
        write(disk, name, cell)

    monkeypatch.setattr(VoterDisk, "_write", slowly)
    async with _asking(folder, NodeId(1), NodeId(2)) as (_, store):
        assert await asyncio.to_thread(store.swap, NAME, StoredValue(), b"first") is not None


async def test_a_new_voter_is_said_not_to_count_yet(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else people read that two of three voters answer, and that these are no majority.

    The time ends while a question is under way, which must not make its voter a silent one.
    """
    monkeypatch.setattr("farmd.registers.voters._ROUND_S", 60)  # However busy the machine is.
    _disk(folder, NodeId(1)).forget(frozenset({ALL}))
    async with _asking(folder, NodeId(1), NodeId(2)) as (voters, _):
        for voter in ALL:
            await voters.failure_of(voter, within_s=60)
        with raises_variant(NO_MAJORITY_ANSWERS) as caught:
            await voters.carry_out(Change(NAME, None, b"", random_bits), within_s=0)
    assert re.search(r"answers, but is new and does not count yet; \S+: answers;", caught.value.values["cause"])
    part = _daemon_part(folder, {})
    assert [one["code"] for one in (await part.show()).problems] == ["voter-is-new"]
    _disk(folder, NodeId(1)).forget(frozenset())
    assert (await part.show()).problems == []


async def test_if_most_disks_are_new_the_register_is_blank_and_not_old(folder: Path) -> None:
    async with _asking(folder, NodeId(1), NodeId(2)) as (_, store):
        await asyncio.to_thread(store.swap, NAME, StoredValue(), b"old")
    for node in (NodeId(2), NodeId(3)):
        (folder / f"state{node}/registers/cells" / NAME).unlink(missing_ok=True)
        _disk(folder, node).forget(frozenset({ALL}))
    async with _asking(folder, *ALL) as (_, store):
        assert await asyncio.to_thread(store.read, NAME) == StoredValue()
        anew = await asyncio.to_thread(store.swap, NAME, StoredValue(), b"anew")
        assert await asyncio.to_thread(store.read, NAME) == anew != StoredValue()


async def test_the_register_of_a_server_that_goes_on_alone_counts_also_when_others_are_back(folder: Path) -> None:
    async with _asking(folder, *ALL) as (_, store):
        known = await asyncio.to_thread(store.swap, NAME, StoredValue(), b"all know it")
    async with _asking(folder, NodeId(2), NodeId(3)) as (_, store):
        for _ in range(5):
            assert known is not None
            known = await asyncio.to_thread(store.swap, NAME, known, b"the lost ones know it")

    alone = voter_set_of_one(NodeId(1), first_voter_set(ALL).since)
    _disk(folder, NodeId(1)).raise_ballots()
    _take(folder, NodeId(1), alone)
    async with _asking(folder, NodeId(1)) as (_, store):
        last = await asyncio.to_thread(store.read, NAME)
        assert last.data == b"all know it"
        mine = await asyncio.to_thread(store.swap, NAME, last, b"mine")
    for node in ALL:
        _take(folder, node, alone.adding(Ballot(alone.since.counter + 1, NodeId(1), BootId(1)), ALL))
    async with _asking(folder, *ALL) as (_, store):
        assert await asyncio.to_thread(store.read, NAME) == mine


async def test_a_server_that_voted_before_and_has_no_list_of_voters_has_a_new_disk(folder: Path) -> None:
    part, disk = _daemon_part(folder, {}), _disk(folder, NodeId(1))
    beginning, later = first_voter_set(ALL), first_voter_set(ALL).founded()
    others = first_voter_set(ALL - {NodeId(1)}).founded()
    joining = others.adding(Ballot(5, NodeId(2), BootId(1)), ALL)

    for voter_set, forgot in (
        (beginning, frozenset[Voters]()),
        (later, frozenset({ALL})),
        (joining, frozenset[Voters]()),
    ):
        assert await part.before_voter_set(None, voter_set_text(voter_set))
        assert disk.forgot() == forgot


def _engine_supervisor(config, store: ConfigStore) -> supervisor.EngineSupervisor:
    configs = SimpleNamespace(current=SimpleNamespace(config=config), store=store)
    return supervisor.EngineSupervisor(configs, config, Mock(), Mock(), PlainProcesses())


async def test_a_disk_takes_the_list_of_voters_when_registers_are_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "_RESTART_PAUSE_S", 0.0)
    store, text = ConfigStore(tmp_path), voter_set_text(first_voter_set(ALL))
    keeper = _engine_supervisor(farm(PAIR), store)
    asked: list[str] = []
    copied = iter([False, True])

    async def ask(what: str, **_: object) -> dict[str, Any]:
        asked.append(what)
        return {"roll": None if "written" in asked else text}

    async def before_voter_set(old: str | None, new: str) -> bool:
        assert (old, new, store.voter_set()) == (None, text, None)
        return next(copied)

    monkeypatch.setattr(keeper, "ask", ask)
    keeper.before_voter_set = before_voter_set
    await keeper._keep_voter_set()

    assert asked == ["unwritten", "unwritten", "written", "unwritten"]
    assert store.voter_set() == text


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), OSError(errno.EIO, "I/O error")])
async def test_the_engine_is_not_told_that_a_roll_is_written_while_the_disk_has_the_old_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: OSError
) -> None:
    """An unreadable voter set must not pass for none: the next engine would be a majority alone."""
    monkeypatch.setattr(supervisor, "_RESTART_PAUSE_S", 0.0)
    store, text = ConfigStore(tmp_path), voter_set_text(first_voter_set(ALL))
    store.write_voter_set(voter_set_text(first_voter_set(frozenset({NodeId(1)}))))
    keeper = _engine_supervisor(farm(PAIR), store)
    asked: list[str] = []

    async def ask(what: str, **_: object) -> dict[str, Any]:
        asked.append(what)
        if len(asked) == 3:
            failing.undo()
        return {"roll": None if "written" in asked else text}

    monkeypatch.setattr(keeper, "ask", ask)
    keeper.before_voter_set = AsyncMock(return_value=True)
    with pytest.MonkeyPatch.context() as failing:
        failing.setattr(Path, "read_text", Mock(side_effect=error))
        failing.setattr(store, "write_voter_set", Mock(side_effect=error))
        await keeper._keep_voter_set()
    assert store.voter_set() == text


async def test_a_disk_that_refuses_the_roll_is_told_once_for_each_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "_RESTART_PAUSE_S", 0.0)
    configs, tell, error = Mock(), Mock(), OSError(errno.EROFS, "Read-only file system")
    configs.store.write_voter_set.side_effect = [error, error, error, None, error, error]
    keeper = supervisor.EngineSupervisor(configs, farm(PAIR), lambda _: None, tell, PlainProcesses())
    monkeypatch.setattr(keeper, "ask", AsyncMock())
    for _ in range(6):
        await keeper._write_voter_set(voter_set_text(first_voter_set(ALL)))
    assert [call.args[0] for call in tell.call_args_list] == ["voters.not-kept"] * 2


def test_an_engine_that_is_slow_to_answer_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It serves: on a busy server, and where another one has just left, nobody else may."""
    monkeypatch.setattr(supervisor, "_RESTART_PAUSE_S", 0.0)
    config = replace(farm(PAIR), state_dir=tmp_path)
    told: list[str] = []
    keeper = supervisor.EngineSupervisor(
        cast(Any, SimpleNamespace()), config, lambda _: None, lambda kind, *_: told.append(kind), PlainProcesses()
    )

    async def ask(what: str, **_: object) -> None:
        told.append(what)
        raise TimedOut("the membership engine", "it did not answer within 2 s", "Look again")

    assert not asyncio.run(keeper._take_over(cast(Line, SimpleNamespace(ask=ask))))
    assert told == ["report"]


async def test_a_server_goes_on_alone_only_without_a_majority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, config = ConfigStore(tmp_path), replace(farm(PAIR), state_dir=tmp_path)
    keeper = _engine_supervisor(config, store)
    store.write_voter_set(voter_set_text(first_voter_set(ALL)))
    ended: list[bool] = []
    told: dict[str, str] = {}

    async def ask(what: str, roll: str) -> None:
        told[what] = roll

    engine = SimpleNamespace(end=lambda: ended.append(True), ask=ask)
    view = SimpleNamespace(ballot=Ballot(7, NodeId(2), BootId(1)))
    report = SimpleNamespace(has_lease=True, view=view, heard=set(ALL))
    monkeypatch.setattr(keeper, "_require_link", lambda: asyncio.sleep(0, engine))
    monkeypatch.setattr(keeper, "_fetch_report", lambda _: asyncio.sleep(0, report))

    with pytest.raises(Refused, check=QUORUM_IS_THERE.matches):
        await keeper.go_on_alone()
    assert (ended, store.voter_set()) == ([], voter_set_text(first_voter_set(ALL)))

    report.heard = set()
    await keeper.go_on_alone()
    alone = voter_set_text(voter_set_of_one(config.me.id, Ballot(7, NodeId(2), BootId(1))))
    assert (ended, told) == ([], {"written": alone}), "who serves by the tiebreaker's vote serves on"

    store.write_voter_set(voter_set_text(first_voter_set(ALL)))
    report.has_lease = False
    await keeper.go_on_alone()
    assert ended == [True]
    assert store.voter_set() == alone


@pytest.mark.parametrize("wrong", ["keys", "keys/node-1"])
def test_a_witness_with_the_wrong_folder_of_keys_says_which_one_it_needs(tmp_path: Path, wrong: str) -> None:
    make(tmp_path / "keys", "db")
    words = ["--listen", "127.0.0.1:7901", "--folder", str(tmp_path), "--keys", str(tmp_path / wrong), "--alone"]
    command = [sys.executable, "-m", "farmd.registers.server", *words]

    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert (ended.returncode, len(ended.stderr.splitlines())) == (1, 1)
    assert "Give the folder `witness`" in ended.stderr


async def test_a_voter_says_that_its_trial_writes_fail_and_still_tries_to_vote(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node, probe = NodeId(1), folder / "state1/registers/probe"
    server = RegisterServer(_disk(folder, node))
    _take(folder, node, first_voter_set(frozenset({node})))
    probe.mkdir(parents=True)
    monkeypatch.setattr("farmd.registers.server._PROBE_S", 0.01)
    monkeypatch.setattr(f"{__name__}.RegisterServer", lambda _: server)

    async with asyncio.timeout(20), _asking(folder, node) as (voters, store):
        watching = asyncio.create_task(server.watch_disk())
        while f"its disk refuses writes in {probe.parent}" not in await voters.failure_of(node, 5):
            assert not watching.done()
        assert await asyncio.to_thread(store.swap, NAME, StoredValue(), b"one") is not None
        # Counted before the repair: a write that meets it fails for another reason, which is logged too.
        assert capsys.readouterr().err.count("this node cannot vote") == 1
        probe.rmdir()
        while await voters.failure_of(node, 5):
            assert not watching.done()
        watching.cancel()
    assert capsys.readouterr().err.endswith("this node can vote again\n")


def test_a_disk_without_room_for_the_trial_write_can_vote(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.base.files.slots.reserve", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert _disk(folder, NodeId(1)).try_write() == ""


async def test_a_voter_says_that_its_disk_hangs_until_the_write_ends(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, thawed = NodeId(1), threading.Event()
    server = RegisterServer(_disk(folder, node))
    _take(folder, node, first_voter_set(frozenset({node})))
    monkeypatch.setattr("farmd.registers.voter_disk.write_slots", lambda *_: thawed.wait(30))
    monkeypatch.setattr("farmd.registers.server._HANGS_S", 0.01)
    monkeypatch.setattr(f"{__name__}.RegisterServer", lambda _: server)

    async with asyncio.timeout(20), _asking(folder, node) as (voters, _):
        watching = asyncio.create_task(server.watch_disk())
        while "its disk hangs" not in await voters.failure_of(node, 5):
            assert not watching.done()
        thawed.set()
        while await voters.failure_of(node, 5):
            assert not watching.done()
        watching.cancel()
