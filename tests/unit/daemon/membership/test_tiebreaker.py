# SPDX-License-Identifier: Apache-2.0
"""The tiebreaker's store does not answer: people learn it, and farmd keeps its threads."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.findings.catalogue.changes import OLD_STORE_NEEDED
from farmd.base.findings.catalogue.member_commands import NO_VOTE_FOR_OLD_KEYS
from farmd.base.findings.catalogue.registers import CREDENTIALS_MALFORMED, STORE_SILENT
from farmd.cluster.protocol.tiebreaker import ReadVote, VoteRecord, WriteVote
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import FARM_KEY, ClusterFiles
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.warnings import warnings
from farmd.daemon.membership import tiebreaker
from farmd.daemon.membership.tiebreaker import Marks, StoreChange, TiebreakerController
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import ConfigId
from farmd.registers.store import StoredValue, no_answer
from tests.raising import raises_kind, raises_variant
from tests.unit.fake_engine import FakeEngine
from tests.unit.farms import config, report, view
from tests.unit.waiting import in_background


class HangingStore:
    """A folder on a file server that hangs until `back` is set."""

    def __init__(self) -> None:
        self.back = threading.Event()
        self.asked = 0

    def read(self, _: str) -> StoredValue:
        self.asked += 1
        self.back.wait(30)
        return StoredValue()

    def swap(self, *_: object) -> None:
        pass


class Member:
    """Nobody has locked this server out, and its store does not change."""

    async def may_ask(self) -> bool:
        return True

    async def finding(self) -> None:
        return None

    async def may_be_alone(self) -> bool:
        return True


def keeper_of(farm: FarmConfig) -> TiebreakerController:
    return TiebreakerController(
        farm, FakeEngine(ask=AsyncMock(return_value={"boot": 1, "wanted": False})), Member(), Member(), lambda: False
    )  # type: ignore[arg-type]


async def test_a_store_that_hangs_is_told_and_takes_one_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = HangingStore()
    monkeypatch.setattr(tiebreaker, "RenewingStore", lambda *_: store)
    monkeypatch.setattr(tiebreaker, "_ANSWER_S", 0.05)
    (tmp_path / "farm.key").write_text(KeyRing.new().render())
    keeper = keeper_of(replace(config(tmp_path), tiebreaker="file:/net/votes"))

    async with asyncio.timeout(30), in_background(keeper.run()):
        for _ in range(40):
            await asyncio.sleep(0.05)
            keeper.wake()
        (problem,) = (await keeper.show()).problems
        assert "no answer came within" in problem["text"]
        assert store.asked == 1
        store.back.set()
        while (await keeper.show()).problems:
            keeper.wake()
            await asyncio.sleep(0.05)


def test_farmd_ends_without_waiting_for_a_store_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the reload that should replace the store froze both servers."""
    store = HangingStore()
    monkeypatch.setattr(tiebreaker, "_ANSWER_S", 0.05)
    keeper = keeper_of(config(tmp_path))
    before = set(threading.enumerate())
    with raises_variant(STORE_SILENT):
        asyncio.run(keeper._ask_with_timeout(store, ReadVote()))
    assert [thread.daemon for thread in set(threading.enumerate()) - before] == [True]
    keeper._marks = Marks("now", frozenset({"now"}))
    store.back.set()


class Cupboard:
    """A store that always answers."""

    def __init__(self) -> None:
        self.held = StoredValue()

    def read(self, _: str) -> StoredValue:
        return self.held

    def swap(self, _: str, known: StoredValue, data: bytes) -> StoredValue | None:
        if known != self.held:
            return None
        self.held = StoredValue(data, self.held.tag + "x")
        return self.held


def test_who_has_only_former_keys_gets_no_vote() -> None:
    """Also if nobody runs who could tell it that it was removed."""
    old, new = Marks("old", frozenset({"old"})), Marks("new", frozenset({"new"}), frozenset({"old"}))
    store: Any = Cupboard()

    def server(marks: Marks) -> TiebreakerController:
        keeper = keeper_of(config())
        keeper._marks, keeper._is_needed = marks, True
        return keeper

    removed, member = server(old), server(new)
    free = removed._ask_store(store, ReadVote())
    assert isinstance(free, VoteRecord)
    assert removed._ask_store(store, WriteVote(free, VoteRecord(NodeId(1), 1)))
    assert member._ask_store(store, ReadVote()) == VoteRecord(NodeId(1), 2), "it may have been granted just now"
    with raises_kind(NO_VOTE_FOR_OLD_KEYS):
        removed._ask_store(store, ReadVote())
    record = member._ask_store(store, ReadVote())
    assert isinstance(record, VoteRecord)
    assert member._ask_store(store, WriteVote(record, replace(record, holder=NodeId(0), count=9)))


def test_marks_are_those_of_the_keys_that_this_server_has_had(tmp_path: Path) -> None:
    farm = replace(config(tmp_path), state_dir=tmp_path)
    rings = [KeyRing.new(), KeyRing.new()]
    files = ClusterFiles("", {FARM_KEY: rings[0].render()})
    RevisionArchive(tmp_path).add(Revision(1, "2026-01-01T00:00:00.000Z", "", "", files))
    marks = []
    for ring in rings:
        farm.key_file.write_text(ring.render())
        farm.key_file.chmod(0o600)
        marks.append(Marks.read(farm))
    assert marks[0].former == frozenset()
    assert marks[1].former == {marks[0].now}


def test_a_credentials_file_with_an_error_is_a_problem_at_once(tmp_path: Path) -> None:
    """People would learn it when the other server has failed."""
    (tmp_path / "third-vote.key").write_text("nonsense")
    two = replace(config(), path=tmp_path / "farm.toml", tiebreaker="https://192.0.2.1/votes")
    keeper = keeper_of(two)
    with raises_variant(CREDENTIALS_MALFORMED):
        asyncio.run(keeper.run())
    (problem,) = asyncio.run(keeper.show()).problems
    assert "this is not `name: value`" in problem["text"]


def test_a_store_that_only_reads_is_a_problem_and_keeps_a_server_from_leaving() -> None:
    store, keeper = MagicMock(read=lambda _: StoredValue()), keeper_of(config())
    store.swap.side_effect = [no_answer("etcd://store", "database space exceeded"), StoredValue()]

    async def look() -> str:
        await keeper._should_ask(is_wanted=False)
        await keeper._carry_out(store, voice := MagicMock(), ReadVote())
        voice.failed.assert_not_called()  # That would ask five times a second.
        return keeper.unreachable()

    assert [asyncio.run(look()) for _ in range(3)] == ["the tiebreaker", "", ""]
    assert store.swap.call_count == 2


def test_a_new_store_is_asked_only_after_the_peer_was_heard_to_use_it(tmp_path: Path) -> None:
    async def start(store: str, *peer_offers: int) -> str:
        """A new farmd, whose peer is silent now. Returns its problem."""
        current = MagicMock(id=2, config=replace(config(), state_dir=tmp_path, tiebreaker=store))
        now = report(view())
        peer = replace(now.peers[1], state=MemberState.FAILED, config_ids=tuple(map(ConfigId, peer_offers)))
        ask = AsyncMock(return_value=replace(now, peers=(now.peers[0], peer), deadline_ns=0))
        change = StoreChange(MagicMock(current=current, newest=current), ask)
        problem = await change.finding()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        return "" if problem is None else problem.remedy

    assert asyncio.run(start("file:/first")) == ""
    assert "farmctl undrain node1 --alone" in asyncio.run(start("file:/second", 2, 1))
    assert asyncio.run(start("file:/second")), "a restart must not end the doubt"
    assert asyncio.run(start("file:/first")), "the peer may have gone over to the second store"
    assert asyncio.run(start("file:/second", 2)) == ""
    assert asyncio.run(start("file:/second")) == ""


@pytest.mark.parametrize(("state", "keeps_vote"), [(MemberState.LEFT, True), (MemberState.FAILED, False)])
async def test_a_server_does_not_give_way_to_a_peer_that_has_left(state: MemberState, keeps_vote: bool) -> None:
    boots, grants = iter([1, 1, 2]), list[int]()

    async def ask(_: str, **grant: int) -> dict[str, int]:
        keeper.wake()
        grants.extend([grant["until_ns"]] if grant else [])
        return {"boot": 1 if grant else next(boots), "wanted": True}

    engine = FakeEngine(MagicMock(peers=[MagicMock(state=state)]), ask)
    keeper = TiebreakerController(config(), engine, AsyncMock(), AsyncMock(), lambda: True)
    await keeper._serve_engine(Cupboard())
    assert (grants[0] > 0, grants[-1] > 0) == (True, keeps_vote)


@pytest.mark.parametrize("has_engine", [False, True])
async def test_an_undo_does_not_give_the_old_store_back_to_a_server_that_has_restarted(
    tmp_path: Path, has_engine: bool
) -> None:
    """Before the restart it may have told its peer that it uses the new store."""
    old, new = (MagicMock(config=replace(config(), state_dir=tmp_path, tiebreaker=f"file:/{one}")) for one in "ab")
    ask = AsyncMock(return_value=report(None))

    change = StoreChange(MagicMock(current=old, newest=new, serving=1 if has_engine else None), ask)
    if has_engine:
        await change.may_ask()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    assert not (await StoreChange(MagicMock(current=old, newest=old), ask).may_ask())


async def test_a_change_of_the_store_that_waits_says_that_the_old_store_is_still_needed(tmp_path: Path) -> None:
    whole = config()
    two = replace(whole, state_dir=tmp_path, members=whole.members[:2], voters=frozenset(map(NodeId, (0, 1))))
    old, new = (MagicMock(id=view().config_id, config=replace(two, tiebreaker=f"file:/{one}")) for one in "ab")
    change = StoreChange(MagicMock(current=old, newest=new), AsyncMock(return_value=report(view())))

    assert "still the old store file:/a" in str(await change.finding())
    assert OLD_STORE_NEEDED() in warnings(old.config, new.config)


def test_a_read_does_not_hide_that_the_vote_could_not_be_written() -> None:
    store, keeper = MagicMock(read=lambda _: StoredValue()), keeper_of(config())
    store.swap.side_effect = [StoredValue(), *[no_answer("etcd://store", "database space exceeded")] * 2]
    for command in (ReadVote(), WriteVote(VoteRecord(), VoteRecord(NodeId(0), 1)), ReadVote()):
        asyncio.run(keeper._carry_out(store, MagicMock(), command))
    assert keeper.unreachable()
    asyncio.run(keeper._should_ask(is_wanted=True))
    assert "serves only while it writes to the store" in str(asyncio.run(keeper.show()).problems)


def test_a_lost_store_keeps_a_node_from_leaving_until_its_peer_has_asked_too(tmp_path, monkeypatch):
    keeper = keeper_of(replace(config(tmp_path), tiebreaker=f"file:{tmp_path}/gone"))
    assert keeper.probe_store() == "the tiebreaker does not answer"

    later_ns = tiebreaker.boot_ns() + 2 * tiebreaker.POLL_NS
    monkeypatch.setattr(tiebreaker, "boot_ns", lambda: later_ns)
    assert keeper.probe_store() == ""
