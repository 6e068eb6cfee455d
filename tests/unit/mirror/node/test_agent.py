# SPDX-License-Identifier: Apache-2.0
"""Parts of a mirror's agent at a bad moment: a peer that is back at once, a child that ends, a crash while copying."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from farmd.base import libc
from farmd.base.errors import FarmError, KernelError, PeerError, Refused
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.agent import (
    ARBITER_FAILED,
    ARBITER_NOT_CHANGED,
    COMPARISON_RUNNING,
    PREPARATION_TIMED_OUT,
    RESYNC_TIMED_OUT,
    SEARCH_TIMED_OUT,
    STILL_PACKING,
)
from farmd.base.findings.catalogue.replica import DATA_PATH_FAILED, DATA_PATH_NOT_STARTED, SEE_LOG, SNAPSHOT_GONE
from farmd.base.findings.catalogue.resync import SOURCE_UNREADABLE
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message
from farmd.config.mirror.reader import Directory, MirrorConfig, save
from farmd.files.copying.checksum import Difference, DifferenceKind, PassMode
from farmd.mirror.activitylog import journal_file
from farmd.mirror.connection.agent_calls import NO_OPTIONS
from farmd.mirror.connection.control import MESSAGE_NAME, Control
from farmd.mirror.connection.peer import ConnectionKind, MirrorPeer
from farmd.mirror.node import status as nodestatus
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.arbitration.addresses import AddressMonitor
from farmd.mirror.node.arbitration.arbiters import Arbiter
from farmd.mirror.node.calls import AgentCalls
from farmd.mirror.node.local.child import ChildProcess, SpareChild
from farmd.mirror.node.local.disk import RECEIVER_FOLDER, RecordFile
from farmd.mirror.node.local.files import AgentFiles
from farmd.mirror.node.local.snapshot import ReplicaSnapshot
from farmd.mirror.node.replication.primary import PrimarySide
from farmd.mirror.node.replication.resync import Resync, RunningWork, TooManyFindings
from farmd.mirror.node.status import _explain_state, _findings, _last_failure
from farmd.mirror.node.worker import ChildLoop
from farmd.mirror.protocol.commands import (
    ClaimRegister,
    Disconnect,
    MarkEverything,
    MirrorCommand,
    PublishEvent,
    ReadRegister,
    RequestDone,
    SendToPeer,
    StartServing,
    Verify,
)
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import (
    CheckpointEnded,
    ClaimAnswered,
    MirrorInput,
    PeerConnected,
    PeerSaid,
    Recovered,
    Requested,
    ServingEnded,
)
from farmd.mirror.protocol.messages import Hello, TargetReady
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.mirror.protocol.requests import GiveUp, MirrorRequest, Promote, Stop
from farmd.mirror.protocol.state import MirrorPhase, MirrorSettings
from farmd.mirror.resync.log_resync import LogResyncResult
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, RegisterAnswer
from farmd.model.mirror.generation import Generation
from farmd.model.runtime.events import MirrorEventType
from tests.raising import raises_variant
from tests.unit.hurried_loop import in_hurried_loop

MIRROR = bytes(range(16))
CONFIG = MirrorConfig("db", MIRROR.hex(), 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")


def _agent(folder: Path) -> Agent:
    """A node that has nothing open but its record."""
    none = dict.fromkeys(("keys", "image"), None) | dict.fromkeys(("lock", "root", "receiver_folder"), -1)
    return Agent(CONFIG, folder, cast(AgentFiles, SimpleNamespace(**none, record=RecordFile(folder / "record"))))


async def test_status_names_a_register_without_room_only_until_there_is_room(tmp_path: Path) -> None:
    RecordFile(tmp_path / "record").close()  # The record gets its room before the disk is full.
    full = patch("farmd.base.files.slots.write_all", side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    claim = Claim(Generation(0, 0), Generation(1, 1), ClaimReason.ALONE)
    cause = f"its file {tmp_path}/register cannot be written: No space left on device. Make room on its file system"

    with full:
        agent = _agent(tmp_path)
        await agent._ask_arbiter(ClaimRegister(claim, requested=False))
        agent.publish_event(PublishEvent(MirrorEventType.STEPPED_DOWN, "this node no longer serves", {}))
        await agent._ask_arbiter(ReadRegister())
        assert cause in str(_last_failure(agent, connected=False) or "")
    await agent._ask_arbiter(ReadRegister())
    assert str(_last_failure(agent, connected=False) or "").startswith(
        "this node no longer serves; make sure that node 2 runs;"
    )
    assert "promote the other node" in str(_last_failure(agent, connected=True) or "")
    with patch("farmd.mirror.protocol.status._newer", return_value="this"):
        assert "the other node" not in str(_last_failure(agent, connected=True) or ""), "its replica lacks writes"
    with patch.object(nodestatus, "_peer_may_serve", return_value=True):
        assert str(_last_failure(agent, connected=True) or "") == "this node no longer serves"


class _Connection(Control):
    """A control connection that notes what is said, and hears what it is given until it is closed."""

    def __init__(self, *heard: Hello) -> None:
        self.lost: str | None = None
        self.said: list[Message] = []
        self._first = heard

    def send_message(self, message: Message) -> None:
        self.said.append(message)

    async def listen(self, on_message: Callable[[Message], None]) -> str:
        self.hear = on_message
        for message in self._first:
            on_message({"core": message.encode()})
        never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return await never

    def close(self, why: str) -> None:
        self.lost = why


async def test_a_peer_that_is_back_before_its_loss_is_handled_is_still_known_as_primary(tmp_path: Path) -> None:
    """farmd takes over a module whose peer does not serve."""
    hello = Hello(
        MIRROR, NodeId(2), Generation(1, 1), (), consistent=True, primary=True, claiming=False, log_usable=True
    )

    agent = _agent(tmp_path)
    following = [asyncio.create_task(agent.peer._run_session(_Connection(*said))) for said in ((), (hello,))]
    await asyncio.sleep(0)
    for _ in range(4):  # connected, lost, connected, and the peer's message
        await agent._step()
    known = agent.peer.hello
    agent.peer.drop("cut")
    assert (known, agent.peer.hello) == (hello, None)
    for task in following:
        task.cancel()


async def test_nothing_of_one_connection_is_taken_for_a_part_of_the_next(tmp_path: Path) -> None:
    """The model's mutant `LATE_MESSAGES`: a late DONE made a half-synced replica look whole."""
    ready, events, old, new = {"core": TargetReady().encode()}, list[MirrorInput](), _Connection(), _Connection()

    agent = _agent(tmp_path)
    agent.peer = MirrorPeer(CONFIG, None, events.append)
    following = [asyncio.create_task(agent.peer._run_session(each)) for each in (old, new)]
    await asyncio.sleep(0)
    before = len(events)
    for connection in (old, new):
        connection.hear(ready)
    assert events[before:] == [PeerSaid(2, TargetReady())]
    commands: list[MirrorCommand] = [
        SendToPeer(1, TargetReady()),
        Disconnect(1, "the peer did not answer in time"),
        SendToPeer(2, TargetReady()),
    ]
    await agent._carry_out_all(commands)
    for task in following:
        task.cancel()
    assert (new.said, new.lost) == ([ready], None)


@pytest.mark.parametrize("message", [b"[" * 200_000, b"{}", b"7"])
async def test_a_message_that_nobody_can_read_ends_the_connection_and_nothing_else(message: bytes) -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(len(message).to_bytes(4, "little") + message)
    writer = SimpleNamespace(write=lambda _: None, transport=SimpleNamespace(abort=lambda: None))
    why = await Control(reader, cast(Any, writer), 10.0).listen(lambda said: said[MESSAGE_NAME])
    assert why.startswith("the connection broke (")


async def test_who_waits_for_a_child_that_is_ended_hears_of_it_at_once() -> None:
    line, theirs = await Line.pair("the mirror's data path")
    with theirs:
        child = ChildProcess(await asyncio.to_thread(subprocess.Popen, ["true"]), line)
        asked = asyncio.create_task(child.do("stats"))
        await asyncio.sleep(0)
        await child.end()
        with raises_variant(DATA_PATH_FAILED, verb="stats", cause="its process ended", remedy=SEE_LOG):
            await asyncio.wait_for(asked, 10)


@pytest.mark.parametrize("said", [b"[", b"7", b'{"n": []}', b'{"n": 1, "error": 7}', b'{"event": 7}', b"[" * 9999])
async def test_a_child_that_talks_nonsense_counts_as_gone(said: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """A peer may have taken it over."""

    line, theirs = await Line.pair("the mirror's child process")
    with theirs:
        child = ChildProcess(await asyncio.to_thread(subprocess.Popen, ["true"]), line)
        heard: list[str] = []
        child.on_event = lambda event: heard.append(event["type"])
        asked = asyncio.create_task(child.do("stats"))
        await asyncio.sleep(0)
        theirs.sendall(said + b"\n")
        with raises_variant(DATA_PATH_FAILED, cause="its process ended"):
            await asyncio.wait_for(asked, 10)
        assert heard == ["gone"]
        assert "the mirror's child process" in caplog.text
        await child.end()


async def test_each_order_gets_its_own_descriptors_when_the_child_reads_many_at_once() -> None:
    def sizes(_: Message, fds: list[int]) -> Message:
        return {"sizes": [os.fstat(fd).st_size for fd in fds]}

    line, theirs = await Line.pair("the mirror's data path")
    listening = asyncio.create_task(line.listen(print))
    wanted = [[], [0], [], [1, 2], [3], []]
    with theirs, contextlib.ExitStack() as stack:
        files = [stack.enter_context(scoped(libc.memfd_create("sized"))) for _ in range(4)]
        for size, fd in enumerate(files):
            os.ftruncate(fd, size)
        asked = asyncio.gather(
            *(line.ask("thaw", *(files[size] for size in each), within_s=30, pad="x" * 20_000) for each in wanted)
        )
        await asyncio.sleep(0)  # All are sent before the child reads the first.
        child = ChildLoop(theirs)
        child._mounting.answer = sizes
        working = asyncio.create_task(asyncio.to_thread(child.run))
        try:
            assert [answer["sizes"] for answer in await asked] == wanted
        finally:
            line.close()
            await asyncio.gather(working, listening)


async def test_programs_that_keep_files_open_never_stop_a_planned_demotion(tmp_path: Path) -> None:
    """The last unmount without force may begin before the time is up, and fail after it."""
    events: list[MirrorInput] = []

    async def do(verb: str, *, keep: bool, force: bool) -> Message:
        await asyncio.sleep(0.05)
        if not force:
            raise KernelError("the mounted directory", "it is in use", "")
        return {}

    side = _agent(tmp_path).primary
    side._post, side._child, side._mounted = events.append, cast(ChildProcess, SimpleNamespace(do=do)), True
    side.idle_wait_s = 0.02
    await side.stop_when_idle(warn := AsyncMock())
    assert warn.await_count == 1
    assert events == [ServingEnded()]


@pytest.mark.root
async def test_the_last_checkpoint_waits_for_a_slow_disk(tmp_path: Path) -> None:
    """The directory is unmounted by then: to drop the peer would leave nobody primary."""
    events: list[MirrorInput] = []

    side = _agent(tmp_path).primary
    side._post, side._child, side._config = events.append, AsyncMock(), replace(CONFIG, peer_timeout_s=0.001)
    asyncio.get_running_loop().call_later(0.2, side._on_event, side._child, {"type": "checkpoint"})
    await side.checkpoint(1)
    assert events == [CheckpointEnded(1)]


async def test_a_child_that_waits_has_the_libraries_of_its_own_version() -> None:
    """After an upgrade of the package the old ones are gone, and the child may be the next primary's data path."""

    child = await ChildProcess.start()
    try:
        with raises_variant(DATA_PATH_FAILED, verb="thaw", cause=repr(ValueError("nothing is mounted"))):
            await child.do("thaw")
        loaded = await asyncio.to_thread(Path(f"/proc/{child.pid}/maps").read_text)
    finally:
        await child.end()
    assert "/_mirrorfs." in loaded
    assert "/_checksum." in loaded


@pytest.mark.parametrize("is_complete", [False, True])
async def test_what_a_crash_left_of_a_half_made_snapshot_is_removed(tmp_path: Path, is_complete: bool) -> None:
    kept = tmp_path / ".data.farmd-snapshot"
    (kept / "farmd-files").mkdir(parents=True)
    (kept / "farmd-files/file").write_text("old")
    if is_complete:
        (tmp_path / "snapshot").write_bytes(encode_slot(MirrorRecord(MIRROR, NodeId(1), consistent=True), 0))

    snapshot = ReplicaSnapshot(tmp_path, replace(CONFIG, directories=(Directory(str(tmp_path / "data")),)))
    snapshot.remove_leftovers()
    assert await snapshot.make(None)
    assert kept.exists() is is_complete


async def test_a_status_at_the_end_of_a_snapshot_does_not_refuse_the_resync(tmp_path):
    (tmp_path / "snapshot").write_bytes(encode_slot(MirrorRecord(MIRROR, NodeId(1), consistent=True), 0))
    snapshot = ReplicaSnapshot(tmp_path, replace(CONFIG, directories=(Directory(str(tmp_path / "data")),)))

    snapshot._queue_work(lambda: time.sleep(0.05))
    making = asyncio.create_task(snapshot.make(None))
    while not making.done():
        await snapshot.poll()
        await asyncio.sleep(0)
    assert making.result()


async def test_a_resync_from_the_log_goes_by_the_administrators_limit(tmp_path: Path) -> None:
    """Without `slowdown` no throttle repeats the limit."""
    rates: list[int] = []

    async def pace(rate_bytes_s: int) -> None:
        rates.append(rate_bytes_s)

    async def call(*_: object) -> Any:
        return socket.socket()

    async def resync_from_log(link: Any, stream: Any, token: int, epoch: int, rate_bytes_s: int):
        rates.append(rate_bytes_s)
        await resync.limit(7_000_000)
        return LogResyncResult()

    async def no() -> bool:
        return False

    peer = cast(MirrorPeer, SimpleNamespace(call=call, send_message=lambda message: None, handlers={}))
    resync = Resync(replace(CONFIG, slowdown=0.0), None, tmp_path, 0, peer, pace)
    tree = cast(
        PrimarySide,
        SimpleNamespace(stats=AsyncMock(return_value={}), must_compare_everything=no, resync_from_log=resync_from_log),
    )

    await resync.limit(5_000_000)
    rates.clear()
    await resync.run(tree, 1)
    assert rates == [5_000_000, 7_000_000]


async def test_a_slow_arbiter_is_asked_the_same_thing_once_at_a_time(tmp_path: Path) -> None:
    """The core repeats a question each half second. On a busy server all of them gave up half-way, for ever."""
    asked = []

    class Slow:
        async def read(self) -> Register:
            asked.append(asyncio.get_running_loop().time())
            await asyncio.sleep(0.05)
            return Register()

    agent = _agent(tmp_path)
    agent.arbiter = cast(Arbiter, Slow())
    await asyncio.gather(*(agent.questions.ask(ReadRegister()) for _ in range(4)))
    await agent.questions.ask(ReadRegister())
    assert len(asked) == 2


async def test_a_late_answer_of_the_former_arbiter_promotes_nobody(tmp_path: Path) -> None:
    """A claim hangs at the old arbiter. The same claim must reach the new one, and only that one's answer counts."""
    claim = ClaimRegister(Claim(Generation(1, 1), Generation(2, 2), ClaimReason.START), requested=True)
    granted, denied = RegisterAnswer(True, Register()), RegisterAnswer(False, Register())

    agent, posted, is_back = _agent(tmp_path), list[Any](), asyncio.Event()

    async def late(*_: object) -> RegisterAnswer:
        await is_back.wait()
        return granted

    with patch.object(agent, "post", posted.append):
        agent.arbiter = AsyncMock(claim=late)
        hanging = asyncio.create_task(agent.questions.ask(claim))
        await asyncio.sleep(0)
        agent.arbiter = AsyncMock(claim=AsyncMock(return_value=denied))
        await agent.questions.ask(claim)
        is_back.set()
        await hanging
    assert posted == [ClaimAnswered(claim.claim, denied)]


async def test_a_primary_without_clients_lets_its_peer_ask_the_arbiter_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the way between the servers broke. The peer got the clients, and could not serve: its replica was stale."""
    monkeypatch.setattr("farmd.mirror.node.arbitration.questions._CLAIM_DELAY_S", 0.2)
    claim = ClaimRegister(Claim(Generation(1, 1), Generation(2, 2), ClaimReason.ALONE), requested=False)

    primary, peer = _agent(tmp_path), _agent(tmp_path)
    arbiter = AsyncMock()
    primary.arbiter = cast(Arbiter, arbiter)
    peer.peer.control = connection = _Connection()
    await AgentCalls(peer).answer("order", {"verb": "peer-gone", "body": {}})
    assert connection.lost
    (said,) = connection.said
    primary.peer.handlers[said[MESSAGE_NAME]](said)
    asked = asyncio.create_task(primary.questions.ask(claim))
    await asyncio.sleep(0.1)
    arbiter.claim.assert_not_called()
    await asked
    arbiter.claim.assert_called_once()
    primary.peer.handlers[said[MESSAGE_NAME]](said)
    primary.post(PeerConnected(0))  # It is back.
    for _ in range(2):
        await primary._step()
    async with asyncio.timeout(0.1):
        await primary.questions.ask(claim)


@pytest.mark.parametrize(("epoch", "holder", "is_replaced"), [(1, 2, True), (1, 1, False), (0, 2, False)])
async def test_a_node_hangs_up_when_the_register_says_that_its_peer_has_taken_over(
    tmp_path: Path, epoch: int, holder: int, is_replaced: bool
) -> None:
    agent = _agent(tmp_path)
    register = Register(Generation(epoch, 7), NodeId(holder))
    agent.arbiter = cast(Arbiter, SimpleNamespace(read=AsyncMock(return_value=register)))
    assert await AgentCalls(agent).answer("is-replaced", {"by_register": True}) == {"data": is_replaced}
    agent.core._state.phase = MirrorPhase.PRIMARY
    agent.peer.control = connection = _Connection()
    assert await AgentCalls(agent).answer("is-replaced", {}) == {"data": is_replaced}
    assert bool(connection.lost) == is_replaced


async def test_a_node_that_follows_the_new_primary_says_that_it_is_replaced_and_stays_connected(tmp_path: Path) -> None:
    """Else a farmd that wakes takes the clients back for an application that has lost its files."""

    agent = _agent(tmp_path)
    agent.core._state.phase = MirrorPhase.SECONDARY
    register = Register(agent.core.record.generation, NodeId(2))
    agent.arbiter = cast(Arbiter, SimpleNamespace(read=AsyncMock(return_value=register)))
    agent.peer.control = connection = _Connection()
    assert await AgentCalls(agent).answer("is-replaced", {}) == {"data": True}
    assert not connection.lost


async def test_everything_is_compared_also_if_the_data_path_dies_while_it_is_told_so(tmp_path: Path) -> None:
    agent = _agent(tmp_path)
    (tmp_path / RECEIVER_FOLDER).mkdir()
    agent.journal.clear()
    assert agent.journal.recover(is_new=False)
    dead = SimpleNamespace(do=AsyncMock(side_effect=KernelError("the data path", "it has ended", "Wait")))
    agent.primary._child, agent.primary._mounted = cast(ChildProcess, dead), True
    await agent._carry_out(MarkEverything())
    assert not agent.journal.recover(is_new=False)


async def test_everything_is_compared_after_a_restore_that_fails_half_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReplicaSnapshot, "restore", AsyncMock(side_effect=SNAPSHOT_GONE.error(cause="no room")))

    agent = _agent(tmp_path)
    (tmp_path / RECEIVER_FOLDER).mkdir()
    agent.journal.clear()
    with raises_variant(SNAPSHOT_GONE):
        await agent.restore_snapshot()
    assert journal_file.load(agent.journal.path, MIRROR).everything


async def test_no_comparison_begins_while_a_resync_goes_on(tmp_path: Path) -> None:
    """It would take the place of the resync, and nobody would throttle that any more, or see its progress."""

    agent = _agent(tmp_path)
    agent.resync.running = resync = RunningWork("resync")
    with raises_variant(COMPARISON_RUNNING, running="resync"):
        await agent.comparisons.begin(PassMode.DIFF, 1.0, connected=True)
    assert agent.resync.running is resync


async def test_a_node_that_waits_for_a_lost_store_asks_the_new_one(tmp_path: Path) -> None:
    save(tmp_path, replace(CONFIG, arbiter="file:/new"))
    agent = _agent(tmp_path)
    agent.config = replace(CONFIG, arbiter="file:/lost")
    whole = MirrorRecord(MIRROR, NodeId(1), generation=Generation(1, 11), consistent=True)
    agent.core = MirrorCore(MirrorSettings(MIRROR, NodeId(1), NodeId(2)), whole, lambda: 5)
    agent.core.handle(0, Recovered(True))
    agent.core.handle(0, Requested(Promote()))
    assert agent.core.phase is MirrorPhase.CLAIMING
    await AddressMonitor(agent, tmp_path)._poll()
    assert (agent.config.arbiter, agent.core.phase) == ("file:/new", MirrorPhase.WAITING)


async def test_an_error_in_mirror_toml_does_not_end_the_watch_over_the_register(tmp_path: Path) -> None:
    (tmp_path / "mirror.toml").write_text("arbiter =")
    agent, arbiter = _agent(tmp_path), AsyncMock()
    arbiter.read.return_value = Register(Generation(1, 7), NodeId(1))
    agent.arbiter, agent.peer.control = cast(Arbiter, arbiter), _Connection()
    await AddressMonitor(agent, tmp_path)._poll()
    arbiter.read.assert_called_once()


async def test_the_owner_hears_that_a_child_is_gone_before_an_order_to_it_fails() -> None:
    """Otherwise: 1. `promote` finds the data path dead. 2. The core still is primary, and answers "done"."""

    child, events = await ChildProcess.start(), list[str]()
    child.on_event = lambda event: events.append(event["type"])
    os.kill(child.pid, signal.SIGKILL)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222 - the loop must not see the end yet
    try:
        with pytest.raises(KernelError):
            await child.do("stats")
        assert events == ["gone"]
    finally:
        await child.end()


async def test_a_failed_mount_is_the_answer_only_to_the_promotion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = KernelError("the mount", "it failed", "See the log")
    monkeypatch.setattr(PrimarySide, "mount", AsyncMock(side_effect=error))

    agent, orders = _agent(tmp_path), list[MirrorRequest]((Promote(), GiveUp(), Stop()))
    answers = asyncio.gather(*(agent.submit(order, 30) for order in orders), return_exceptions=True)
    await asyncio.sleep(0)
    await agent._carry_out_all([StartServing(), *map(RequestDone, orders)])
    assert await answers == [error, None, None]


async def test_an_arbiter_that_cannot_be_made_is_not_named_to_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the peer would ask the new arbiter and this node the old one, and both could be promoted."""

    save(tmp_path, replace(CONFIG, arbiter="file:/new"))
    agent = _agent(tmp_path)
    agent.config = replace(CONFIG, arbiter="file:/old")
    agent.core.handle(0, Recovered(True))
    watch = AddressMonitor(agent, tmp_path)
    with monkeypatch.context() as broken:
        broken.setattr(
            "farmd.mirror.node.arbitration.arbiters.make", Mock(side_effect=Refused("its key", "unreadable", ""))
        )
        await watch._poll()
    assert (agent.config.arbiter, ARBITER_NOT_CHANGED.matches(agent.failure)) == ("file:/old", True)
    await watch._poll()
    assert (agent.config.arbiter, agent.failure) == ("file:/new", None)


async def test_a_resync_that_is_cancelled_while_it_attaches_is_ended_and_detached(tmp_path: Path) -> None:
    """Otherwise the data path would keep a stream to a lost peer, refuse to go on alone, and suspend I/O for good."""

    primary, child = _agent(tmp_path).primary, AsyncMock()
    child.do.side_effect = [asyncio.CancelledError(), {}, {}]
    primary._child, primary._mounted = child, True
    with socket.socket() as sock, pytest.raises(asyncio.CancelledError):
        await primary.resync_from_log(sock, sock, 1, 1, 0)
    await primary.detach()
    assert [call.args[0] for call in child.do.call_args_list] == ["resync", "end-resync", "detach"]


async def test_a_verify_that_the_core_allows_after_its_order_timed_out_does_not_begin(tmp_path: Path) -> None:
    agent = _agent(tmp_path)
    with pytest.raises(FarmError):
        await agent.comparisons.begin(PassMode.VERIFY, 0.01, connected=True)
    agent.comparisons.verify(Verify(1, False))
    assert agent.comparisons.job is None


async def test_a_target_whose_file_system_is_read_only_tells_of_no_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.mirror.node.status.why_unwritable", lambda *_: "it is read-only")

    agent = _agent(tmp_path)
    target = replace(agent.core.status(), phase=MirrorPhase.TARGET, connected=True)
    assert "until its file system is repaired" in _explain_state(agent, target).text


_COUNTERS = {"errors": 0, "files_changing": 0, "bytes_differing": 0, "files_differing": 0}
_DIFFERS = (_COUNTERS, [Difference(DifferenceKind.DATA, b"table", 0)])
_UNREADABLE = (_COUNTERS | {"errors": 1}, [Difference(DifferenceKind.UNREADABLE, b"table", errno.EIO)])


@pytest.mark.parametrize("ends_by", ["verify", "repair", "resync"])
async def test_both_nodes_show_what_verify_found_until_the_replicas_are_equal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends_by: str
) -> None:
    """Both said only "in sync", and a failover went to the rotten replica."""
    monkeypatch.setattr("farmd.mirror.node.status.why_unwritable", lambda *_: "")

    primary, secondary = _agent(tmp_path), _agent(tmp_path)
    monkeypatch.setattr(primary.peer, "send_message", lambda said: secondary.peer.handlers[said[MESSAGE_NAME]](said))

    async def verify(outcome: object, *, repair: bool = False) -> None:
        monkeypatch.setattr(primary.comparisons, "_find_differences", AsyncMock(return_value=outcome))
        await primary.comparisons._verify(Verify(1, repair))

    def shown(*, in_sync: bool = True) -> str:
        here, there = (_findings(each, in_sync=in_sync, connected=True) for each in (primary, secondary))
        assert here == there
        assert here["has_disk_trouble"] == bool(here["trouble"])
        return str(here["trouble"])

    await verify(_UNREADABLE, repair=True)
    assert "Do not resync from node 1" in shown()
    (tmp_path / RECEIVER_FOLDER).mkdir()
    (memo := tmp_path / RECEIVER_FOLDER / "checksum").touch()
    await verify(_DIFFERS)
    assert not memo.exists()
    assert "cannot know which replica is right: save both versions of these files outside" in shown()
    primary.failure = secondary.failure = ARBITER_FAILED(cause="it failed")
    assert shown(in_sync=False) == "it failed. Also, the last verify found 1 difference"
    primary.failure = secondary.failure = None
    if ends_by == "resync":
        monkeypatch.setattr(primary.resync, "run_pass", AsyncMock(return_value=(_COUNTERS, [])))
        monkeypatch.setattr(primary.resync, "attach_stream", AsyncMock())
        await primary.resync.run(AsyncMock(), 1)
    else:
        await verify(_DIFFERS if ends_by == "repair" else (_COUNTERS, []), repair=ends_by == "repair")
    assert not shown()


@pytest.mark.parametrize("path", [b"table", b"only/there"])
@pytest.mark.parametrize("passes", [[TooManyFindings], [tuple, TimeoutError]], ids=["too many", "too slow"])
async def test_a_verify_that_cannot_look_again_keeps_what_it_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passes: list[type], path: bytes
) -> None:
    """What is in use must not prevent a failover, and what is at rest must."""
    monkeypatch.setattr("farmd.mirror.node.replication.comparisons._RECHECK_TRIES", 1)
    found = [Difference(DifferenceKind.DATA, path, 0)]
    outcomes = {TooManyFindings: TooManyFindings(found), tuple: (_COUNTERS, found), TimeoutError: TimeoutError()}

    async def story(root: int) -> None:
        agent = _agent(tmp_path)
        agent.resync.root, agent.comparisons._primary = root, AsyncMock()

        async def verify(after_s: int) -> str:
            monkeypatch.setattr(agent.resync, "run_pass", AsyncMock(side_effect=[outcomes[each] for each in passes]))
            with patch("time.time_ns", return_value=time.time_ns() + after_s * 10**9), pytest.raises(FarmError):
                await agent.comparisons._verify(Verify(1, False))
            return agent.resync.last_verify.in_words(in_sync=False)

        assert await verify(after_s=0) == "the last verify found 0 differences, and could not compare 1 name"
        assert await verify(after_s=100) == "the last verify found 1 difference"
        assert await verify(after_s=0) == "the last verify found 1 difference"

    (tmp_path / "table").touch()
    with scoped(os.open(tmp_path, os.O_RDONLY)) as root:
        await story(root)


async def test_a_resync_that_cannot_read_a_file_names_the_way_without_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resync = _agent(tmp_path).resync
    monkeypatch.setattr(resync, "run_pass", AsyncMock(return_value=_UNREADABLE))
    with raises_variant(SOURCE_UNREADABLE, mirror=CONFIG.name) as caught:
        await resync.run(AsyncMock(), 1)
    assert Path(caught.value.values["path"]).name == "table"


async def test_a_pass_beside_writing_programs_trusts_only_what_changed_before_a_freeze(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    frozen_ns: list[int] = []

    async def run_pass(*_: object, settled_ns: int, **__: object) -> object:
        is_frozen = primary.freeze.await_count > primary.thaw.await_count
        assert is_frozen or 0 < settled_ns <= frozen_ns[-1]
        return _COUNTERS, []

    primary = AsyncMock()
    primary.freeze.side_effect = lambda: frozen_ns.append(time.time_ns())
    resync = _agent(tmp_path).resync
    monkeypatch.setattr(resync, "run_pass", run_pass)
    monkeypatch.setattr(resync, "attach_stream", AsyncMock())
    await resync.run(primary, 1)


@in_hurried_loop
async def test_a_last_pass_that_is_too_slow_gets_more_time_until_the_resync_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_pass(*_: object, settled_ns: int, **__: object) -> object:
        await asyncio.sleep(0 if settled_ns else 0.15)
        return _COUNTERS, []

    now_s = asyncio.get_running_loop().time
    monkeypatch.setattr(f"{Resync.__module__}.time", SimpleNamespace(monotonic=now_s, time_ns=time.time_ns))
    resync = Resync(replace(CONFIG, freeze_s=0.05), None, tmp_path / "receiver", -1, MagicMock(), AsyncMock())
    monkeypatch.setattr(resync, "run_pass", run_pass)
    monkeypatch.setattr(resync, "attach_stream", AsyncMock())
    for _ in range(2):  # The next resync begins with the short limit again.
        for limit in (0.05, 0.1):
            with raises_variant(RESYNC_TIMED_OUT, within_s=limit):
                await resync.run(AsyncMock(), 1)
        thawed_s = now_s()
        await resync.run(AsyncMock(), 1)
        assert now_s() - thawed_s > 2 * 0.15, "programs wrote for less time than the last pass froze them"
    monkeypatch.setattr(resync, "run_pass", AsyncMock(side_effect=TimeoutError))
    for limit in (0.1, 0.2, 0.4, 0.4):
        with raises_variant(RESYNC_TIMED_OUT, next_s=limit):
            await resync._last_pass(AsyncMock(), MagicMock(), 1)


@pytest.mark.root
@pytest.mark.long
async def test_a_long_freeze_is_not_taken_for_a_deadlock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.mirror.node.local.child.DeadlockMonitor.poll", lambda _: 100)

    primary, child = _agent(tmp_path).primary, await ChildProcess.start()
    monkeypatch.setattr(child, "do", AsyncMock())
    primary._child, primary._mounted, child.deadlock_s = child, True, 60
    try:
        await primary.freeze()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(child._reaped.wait(), 1.5)
        await primary.thaw()
        await asyncio.wait_for(child._reaped.wait(), 30)
    finally:
        await child.end()


async def test_only_the_first_mount_takes_everything_for_the_mark_of_unsynced_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sync after a promotion fails. The data path writes a real "everything", and the next mount must keep that."""

    agent, child = _agent(tmp_path), AsyncMock()
    monkeypatch.setattr(agent.primary, "_take_child", AsyncMock(return_value=child))
    monkeypatch.setattr(agent.journal, "sync", sync := Mock(side_effect=OSError(errno.EIO, "failed")))
    agent.journal.clear()
    agent.journal.mark_unsynced_data()
    for is_temporary in (True, False):
        await agent._mount()
        assert child.do.call_args.kwargs["log"]["logs_unsynced"] == is_temporary
        await agent._tasks.wait()
        await agent.primary.mark_everything()
    sync.assert_called_once()


@pytest.mark.parametrize("error", [OSError(errno.ENOMEM, "no memory"), RuntimeError("can't start new thread")])
async def test_a_spare_child_that_failed_to_start_is_replaced(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    child = Mock(is_gone=False)
    monkeypatch.setattr(ChildProcess, "start", AsyncMock(side_effect=[error, child, error, error, error]))

    spare = SpareChild()
    spare.prepare()
    assert await spare.take() is child
    with raises_variant(DATA_PATH_NOT_STARTED):
        await spare.take()
    await spare.end()


async def test_the_kernel_probes_the_idle_connection_of_a_resync() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        peer = MirrorPeer(replace(CONFIG, peer=f"127.0.0.1:{port}"), None, print)
        with await peer.call(ConnectionKind.LOG_RESYNC, 1) as sock:
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                assert sock.getsockopt(socket.IPPROTO_TCP, option) == CONFIG.peer_timeout_s


async def test_a_secondary_goes_on_watching_its_guard_mounts_after_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = Mock(side_effect=[OSError(errno.EMFILE, "too many"), asyncio.CancelledError()])
    monkeypatch.setattr("farmd.mirror.datapath.guard_mounts.renew_writable_guard_mounts", looks)
    monkeypatch.setattr("farmd.mirror.node.agent._WATCH_S", 0)

    with pytest.raises(asyncio.CancelledError):
        await _agent(tmp_path)._watch_directories()


async def test_an_agent_follows_its_server_to_a_new_address(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    agent = _agent(tmp_path)
    agent.config = agent.peer.config = replace(CONFIG, listen=f"127.0.0.1:{port}")
    agent.peer.listen()
    save(tmp_path, replace(CONFIG, listen=f"127.0.0.2:{port}"))
    await AddressMonitor(agent, tmp_path)._poll()
    (await asyncio.open_connection("127.0.0.2", port))[1].close()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)
    await agent.peer.close()


async def test_a_swap_is_checked_also_if_the_resync_ends_only_after_the_order_has_come(tmp_path: Path) -> None:
    agent = _agent(tmp_path)
    agent.core._state.phase = MirrorPhase.PRIMARY
    unfit = AsyncMock(side_effect=Refused("swap", "the peer cannot write", "Fix it"))
    with patch.object(agent.failover, "refuse_swap", unfit), pytest.raises(Refused):
        await AgentCalls(agent)._refuse_if_nobody_would_serve("swap", NO_OPTIONS)


@pytest.mark.parametrize(("code", "waits"), [(errno.EPIPE, True), (errno.ECONNRESET, False)])
async def test_a_primary_waits_for_last_messages_only_if_its_peer_closed_the_stream(code: int, waits: bool) -> None:
    peer = MirrorPeer(CONFIG, None, Mock())
    peer.control = connection = _Connection()
    peer.on_stream_end(code, "any text")
    assert (connection.lost is None) == waits


async def test_status_says_that_files_are_copied_into_the_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = threading.Event()
    monkeypatch.setattr("farmd.mirror.node.calls.pack", lambda *_: may_end.wait(10))
    monkeypatch.setattr("farmd.mirror.node.calls.agent_status", AsyncMock(return_value={"why": "it is new"}))

    calls = AgentCalls(_agent(tmp_path))
    with patch("farmd.mirror.node.calls._PACK_S", 0), raises_variant(STILL_PACKING):
        await calls._pack()
    assert "being copied into the image" in (await calls.answer("status", {}))["data"]["why"]
    may_end.set()
    await calls._pack()
    assert (await calls.answer("status", {}))["data"]["why"] == "it is new"


async def test_a_resync_that_the_peer_fails_is_tried_less_and_less_often(tmp_path: Path) -> None:
    bad = PeerError("the peer", "Input/output error", "Mend it")
    outcomes = [*[bad] * 7, None, bad, bad, TimeoutError()]

    agent = _agent(tmp_path)
    with patch.object(agent.resync, "_make_equal", side_effect=outcomes), patch("asyncio.sleep") as sleep:
        for _ in outcomes:
            await agent._resync_peer(Mock())
    assert [call.args[0] for call in sleep.call_args_list] == [1, 2, 4, 8, 16, 30, 30, 1, 2, 1]


@pytest.mark.parametrize("verb", ["swap", "demote", "stop", "promote"])
async def test_only_an_automatic_order_begins_after_its_callers_time(
    verb: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.mirror.node.calls.REQUEST_S", 0)
    monkeypatch.setattr(PrimarySide, "is_mounted", True)
    monkeypatch.setattr(PrimarySide, "refuse_if_moved", AsyncMock())
    monkeypatch.setattr(AgentCalls, "_prepare_promotion", AsyncMock(return_value=Promote()))
    monkeypatch.setattr(Agent, "submit", submit := AsyncMock())

    calls = AgentCalls(_agent(tmp_path))
    with raises_variant(PREPARATION_TIMED_OUT if verb == "promote" else SEARCH_TIMED_OUT):
        await calls.answer("order", {"verb": verb, "body": {}})
    assert submit.call_count == 0
    await calls.answer("order", {"verb": "promote", "body": {"by_itself": True}})
    await calls._hand_over(force=False)
    assert submit.call_count == 2


async def test_an_unmount_by_force_warns_without_names_if_the_search_takes_long(tmp_path: Path) -> None:
    agent = _agent(tmp_path)
    with patch("farmd.mirror.node.monitors.programs._NAMING_S", 0):
        await agent._warn_of_cut_off()
    assert "programs may still use" in agent.events[-1]["text"]


async def test_giving_up_a_replica_that_went_on_alone_warns_while_the_peer_is_off(tmp_path: Path) -> None:
    agent = _agent(tmp_path)
    agent.core._state.record = replace(agent.core.record, consistent=True, peer_stale=True)
    assert "may have been the NEWER one" in AgentCalls(agent)._warning_of_giving_up()
