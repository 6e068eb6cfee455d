# SPDX-License-Identifier: Apache-2.0
"""Modules of mode `mirror`: who asks for their clients, and what a mirror's status means."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from dataclasses import astuple, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest.mock import ANY, AsyncMock, MagicMock

import pytest

from farmd.base.errors import PeerError, Refused
from farmd.base.findings.catalogue.directories import NO_ROOM_TO_COPY
from farmd.base.findings.catalogue.module_commands import (
    MODULE_IS_STOPPED,
    PROMOTION_BESIDE_SILENT_PEER,
    PROMOTION_WITHOUT_LEASE,
    PROMOTION_WITHOUT_TIEBREAKER,
    SWITCHOVER_CANNOT_START,
    SWITCHOVER_FIREWALL,
    SWITCHOVER_MIRROR_PORT,
    SWITCHOVER_STANDBY_AWAY,
    SWITCHOVER_STANDBY_STOPPED,
)
from farmd.base.findings.catalogue.modules import STANDBY_PORT_TAKEN
from farmd.base.findings.catalogue.sync import SYNC_BEHIND
from farmd.client import Answer
from farmd.config.mirror.reader import WANTED, Directory, MirrorConfig, save
from farmd.config.module.values import ModuleRule
from farmd.daemon.mirrors.manager import Mirrors, MirrorsModule
from farmd.daemon.mirrors.promotion import Promotion
from farmd.daemon.modules import routes
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.on_mirrors.mirror_starter import MirrorStarter
from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
from farmd.daemon.modules.on_mirrors.pair_clients import PairClients, clients_here
from farmd.daemon.modules.on_mirrors.replica import beside_serving_peer, refusal_seen, replica_seen_from
from farmd.daemon.modules.shares import owner_weights
from farmd.daemon.network.probes import firewall
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.host.net.sockets import Connection, SocketState
from farmd.interfaces.cli.output import Style
from farmd.interfaces.cli.report.status_text import StatusText
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import weights_table
from farmd.model.mirror.agent_status import PromotionAdvice
from farmd.model.network.rules import ClientConnection, Protocol
from farmd.modules.machine import ModuleState, Readiness, WaitReason
from farmd.modules.takeover.pair import PairState, ReplicaRole
from farmd.status.diagnosis import diagnose
from tests.raising import raises_kind, raises_variant
from tests.support.cli.elsewhere import NOW, SECOND
from tests.unit import fake_farmd, farms
from tests.unit.base.findings.worded import module_problems
from tests.unit.fake_agent import FakeAgent
from tests.unit.fake_engine import FakeEngine

ME, OTHER, THIRD = farms.NODES
GROUP = 1


def asked(weights: dict[NodeId, int], *, serves: bool, **report: Any) -> dict[NodeId, int]:
    """The weights that node 1 asks for when the view has these."""
    view = farms.view()
    view = replace(view, weights=(view.weights[0], weights_table(weights)))
    return owner_weights(farms.config(), farms.report(view, **report), GROUP, serves=serves)


def test_the_primary_takes_all_clients_and_asks_for_nothing_twice() -> None:
    assert asked({OTHER: 100}, serves=True) == {ME: 100, OTHER: 0}
    assert asked({ME: 100}, serves=True) == {}


def test_another_node_gives_up_its_own_clients_and_nobody_elses() -> None:
    assert asked({ME: 100, OTHER: 100}, serves=False) == {ME: 0}
    assert asked({OTHER: 100}, serves=False) == {}


def test_a_node_whose_lease_is_over_asks_for_nothing() -> None:
    assert asked({OTHER: 100}, serves=True, deadline_ns=0) == {}


STATUS: dict[str, Any] = {
    "name": "db",
    "role": "waiting",
    "node": 1,
    "in_sync": False,
    "generation": "3-abc",
    "consistent": True,
    "half_synced": False,
    "split": False,
    "peer": {"connected": True, "primary": False},
    "history": [{"node": 2}, {"node": 1}],
}
IN_SYNC = STATUS | {"role": "primary", "in_sync": True, "why": ""}


def test_a_whole_replica_has_no_obstacle_and_knows_who_was_primary_last() -> None:
    seen = replica_seen_from(STATUS, "nobody is primary")

    assert (seen.role, seen.wait_reason, seen.connected, seen.peer_serves) == (ReplicaRole.IDLE, None, True, False)
    assert seen.served_last


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"consistent": False}, ""),
        (
            {"half_synced": True},
            "Only if you give up its replica, run `farmctl node promote db --accept inconsistent`",
        ),
        ({"half_synced": True, "has_snapshot": True}, "run `farmctl node promote db --accept stale`"),
        ({"split": True}, "Run `farmctl mirror resync db --give-up`"),
        ({"generation": "0", "consistent": False}, "lost or new, run `farmctl node promote db --accept first`"),
        ({"role": "starting"}, ""),
        ({"disk_hangs": True}, ""),
    ],
)
def test_a_replica_that_cannot_serve_says_what_helps(changes: dict[str, Any], remedy: str) -> None:
    wait_reason = replica_seen_from(STATUS | changes, "why").wait_reason
    assert wait_reason is not None
    assert remedy in wait_reason.remedy
    assert remedy or not wait_reason.remedy
    # Who reads the beginning only must not lose data by it.
    assert wait_reason.remedy.startswith("See on the other node") is ("half_synced" in changes)


def test_a_mirror_that_answers_late_is_not_taken_for_one_that_has_ended() -> None:
    assert replica_seen_from(STATUS | {"role": "silent"}, "it did not answer within 1 s").role is ReplicaRole.SILENT


def module_with(
    mirrors: FakeAgent, keeper: MagicMock, engine: AsyncMock, nodes: AsyncMock | None = None
) -> PrimaryStandby:
    keeper.stop_strays, mirrors.folder = AsyncMock(), lambda _: Path("/nonexistent")
    keeper.config.name, keeper.config.pair.nodes = "heavy", ("node1", "node2")
    module = PrimaryStandby(
        farms.config(),
        keeper,
        MagicMock(),
        engine,
        Eligibility(farms.config(), engine),
        mirrors,
        nodes or AsyncMock(),
        MagicMock(),
        None,
    )
    module.footprint = AsyncMock(findings=[], errors=AsyncMock(return_value=[]))
    return module


def let_say(engine: FakeEngine, node: NodeId, *by_group: Unavailability) -> None:
    report = engine.report.return_value
    peers = tuple(replace(peer, unavailable=by_group) if peer.id == node else peer for peer in report.peers)
    engine.report.return_value = replace(report, peers=peers)


_TOLD = [(Unavailability.NONE, Unavailability.NOT_WELL), (Unavailability.NOT_WELL, Unavailability.NONE)]


@pytest.mark.parametrize(("here", "there"), _TOLD)
def test_the_two_nodes_know_of_each_other_where_the_module_is_stopped(
    here: Unavailability, there: Unavailability
) -> None:
    """Else one would hand it over to a node that does not run it."""
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = IN_SYNC
    let_say(engine, ME, Unavailability.NONE, here)
    let_say(engine, OTHER, Unavailability.NONE, there)
    module = module_with(mirrors, keeper, engine)

    keeper.machine.wanted = here is not Unavailability.NONE
    asyncio.run(module._observe())

    engine.ask.assert_called_once_with(
        "hinder", group=GROUP, there=not keeper.machine.wanted, ordered=not keeper.machine.wanted
    )
    assert module._seen.peer_wanted is (there is Unavailability.NONE)
    module.readiness.finding = None
    told = [(one.kind.code, one.kind.severity, one.values["peer"]) for one in module.findings()]
    assert told == [("standby-stopped", "error", "node2")] * bool(there)
    if there:
        with raises_kind(SWITCHOVER_STANDBY_STOPPED, peer="node2"):
            asyncio.run(module.swap())


@pytest.mark.parametrize("said", ["mariadb is masked", "", None])
async def test_a_module_is_not_handed_over_to_a_node_that_says_that_it_cannot_start_it(said: str | None) -> None:
    """None: its farmd does not answer."""
    mirrors, nodes = FakeAgent(), AsyncMock()
    mirrors.status.return_value = IN_SYNC
    nodes.call.side_effect = [PeerError("node2", "silent", "") if said is None else MagicMock(data={"missing": said})]
    module = module_with(mirrors, MagicMock(), AsyncMock(), nodes)
    module._seen = replace(module._seen, in_view=True, peer_in_view=True)

    with raises_kind(SWITCHOVER_CANNOT_START, peer="node2", cause=said) if said else nullcontext():
        await module.swap()
    assert module._shall_leave is not bool(said)


async def test_the_application_goes_on_if_the_other_replica_could_not_be_promoted() -> None:
    mirrors, nodes = FakeAgent(), AsyncMock()
    mirrors.status.return_value = IN_SYNC
    mirrors.command.side_effect, nodes.call.return_value.data = Refused("swap", "no", ""), {"missing": ""}
    module = module_with(mirrors, MagicMock(), AsyncMock(), nodes)
    module._seen = replace(module._seen, in_view=True, peer_in_view=True)

    with pytest.raises(Refused):
        await module.swap()
    assert not module._shall_leave
    for fault in ("lacks_arbiter", "unwritable"):
        assert replica_seen_from(STATUS | {"peer": STATUS["peer"] | {fault: True}}, "").peer_cannot_serve


def test_a_new_mirror_begins_with_the_files_of_the_server_that_was_named_for_it(tmp_path: Path) -> None:
    mirrors, keeper, engine = FakeAgent(), MagicMock(), AsyncMock()
    new = STATUS | {"generation": "0", "consistent": False, "why": "nothing", "history": []}
    mirrors.status.return_value = new | {"peer": {"connected": True, "primary": False, "generation": "0"}}
    engine.report.side_effect = PeerError("the engine", "away", "")
    module = module_with(mirrors, keeper, engine, AsyncMock(call=AsyncMock(return_value=MagicMock(data={}))))
    keeper.first_mark, keeper.machine.runs = tmp_path / "first", False

    asyncio.run(module._run_machine())
    mirrors.command.assert_not_called()  # Nobody was named: a person says it.

    keeper.first_mark.touch()
    mirrors.command.side_effect = PeerError("mirror db", "no majority of the registers answers", "")
    asyncio.run(module._run_machine())
    assert "no majority of the registers answers" in module._machine.why
    mirrors.command.side_effect = None
    asyncio.run(module._run_machine())
    assert [call.args[1] for call in mirrors.command.call_args_list] == ["promote"] * 2
    assert not keeper.first_mark.exists()

    keeper.first_mark.touch()
    mirrors.status.return_value = STATUS | {"why": ""}
    asyncio.run(module._run_machine())
    assert not keeper.first_mark.exists(), "it would make a replica that somebody gives up later the only one"


def test_the_last_server_tries_a_database_that_it_once_gave_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.modules.on_mirrors.pair._RETRY_ALONE_S", 0.0)
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = STATUS | {"why": ""}
    module = module_with(mirrors, keeper, engine)
    for members in (frozenset(farms.NODES), frozenset((ME, THIRD))):
        keeper.command.assert_not_called()
        engine.report.return_value = farms.report(farms.view(members))
        asyncio.run(module._observe())
    keeper.command.assert_called_once_with("start")


def test_two_servers_without_a_tiebreaker_are_told_that_a_person_has_to_decide() -> None:
    module = module_with(FakeAgent(), MagicMock(), AsyncMock())
    module.readiness.finding = None
    assert list(module.findings()) == []
    two = replace(farms.config(), members=farms.config().members[:2], voters=frozenset((ME, OTHER)))
    for config, problems in ((two, 1), (replace(two, tiebreaker="file:/srv/votes"), 0)):
        module._config = config
        assert len(list(module.findings())) == problems


def test_an_application_whose_mirror_has_died_ends_before_the_mirror_is_started_again() -> None:
    """Else its restarts, which cannot help, would stop the module for good."""
    mirrors, keeper, engine = FakeAgent(), MagicMock(), AsyncMock()
    mirrors.folder = MagicMock()
    mirrors.status.return_value = {"role": "stopped"}
    engine.report.side_effect = PeerError("the engine", "away", "")
    module = module_with(mirrors, keeper, engine)

    keeper.machine.runs = True
    asyncio.run(module._run_machine())
    keeper.allow.assert_called_once_with(False, at_once=True)
    mirrors.keep_running.assert_not_called()

    keeper.machine.runs = False
    asyncio.run(module._run_machine())
    mirrors.keep_running.assert_called_once()


async def test_a_standby_knows_its_primarys_clients_and_tells_them_to_connect_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Delivery `directed`: their frames never came here."""
    vip = farms.VIP4
    rule = farms.config().rules[2]
    waits = Connection(vip, rule.ports[0], ip_address("10.77.0.201"), 50000, SocketState.ESTABLISHED)
    elsewhere = replace(waits, vport=9999)
    monkeypatch.setattr(
        "farmd.daemon.modules.on_mirrors.pair_clients.sockets.connections", lambda *_: [waits, elsewhere]
    )
    told: list[tuple[object, ...]] = []
    monkeypatch.setattr("farmd.host.frames.waking.wake", lambda one: told.append(astuple(one)))
    module = module_with(FakeAgent(), MagicMock(), AsyncMock())
    module._filter = module.clients._filter = MagicMock(take_connections=lambda _: [])
    nodes = module.clients._nodes = AsyncMock()

    nodes.call.return_value.data = await clients_here(farms.config(), "heavy")
    await module.clients.ask()
    for are_here in (False, True):
        await module.clients.follow(are_here=are_here, has_lease=True, has_peer=False)
    assert told == [(ip_address("10.77.0.201"), 50000, vip, rule.ports[0])]


async def test_a_node_that_serves_again_after_its_fence_wakes_the_clients_that_it_has_lost_several_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, told = replace(farms.config(), state_dir=tmp_path), list[int]()
    open_here: list[Connection] = []
    monkeypatch.setattr("farmd.daemon.modules.on_mirrors.pair_clients.sockets.connections", lambda *_: open_here)
    monkeypatch.setattr("farmd.host.frames.waking.wake", lambda one: told.append(one.client_port))
    nodes = AsyncMock()

    clients = PairClients(config, "heavy", "node2", nodes, MagicMock(take_connections=lambda _: []))
    running = asyncio.create_task(clients.run())
    await asyncio.sleep(0)
    await clients.follow(are_here=True, has_lease=True, has_peer=False)
    ends = farms.VIP4, config.rules[2].ports[0], ip_address("10.77.0.201")
    open_here.extend(Connection(*ends, port, SocketState.ESTABLISHED) for port in (50000, 50001))
    await clients.follow(are_here=False, has_lease=False, has_peer=False)
    open_here.pop()
    assert await clients.follow(are_here=True, has_lease=True, has_peer=False) == 1
    running.cancel()
    for has_peer in (False, True):  # It begins again when the peer is back, and then it ends.
        told.clear()
        await clients.follow(are_here=True, has_lease=True, has_peer=has_peer)
        for _ in range(2000):
            await clients._wake_again()
        assert (told, bool(clients._waking)) == ([50001] * 15, not has_peer)

    standby = PairClients(config, "heavy", "node1", nodes, MagicMock(take_connections=lambda *_, **__: []))
    standby._known = frozenset({ClientConnection(ends[2], 50002, *ends[:2])})
    nodes.call.return_value.data = {"clients": []}
    await standby.ask()
    nodes.call.return_value.data = await clients_here(config, "heavy", standby)
    await clients.ask()
    await clients._wake_again()
    assert told[15:] == [50002], "also a client that only the peer remembers"


def test_clients_from_before_a_reboot_of_all_servers_are_told_to_connect_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, told = replace(farms.config(), state_dir=tmp_path), list[tuple[object, ...]]()
    port = config.rules[2].ports[0]
    open_here = [Connection(farms.VIP4, port, ip_address("10.77.0.201"), 50000, SocketState.ESTABLISHED)]
    monkeypatch.setattr("farmd.daemon.modules.on_mirrors.pair_clients.sockets.connections", lambda *_: open_here)
    monkeypatch.setattr("farmd.host.frames.waking.wake", lambda one: told.append(astuple(one)))

    async def life(*, takes_over: bool) -> None:
        clients = PairClients(config, "heavy", "node2", AsyncMock(), None)
        running = asyncio.create_task(clients.run())
        await asyncio.sleep(0)
        if takes_over:
            await clients.wake_all()
        running.cancel()

    asyncio.run(life(takes_over=False))
    open_here.clear()
    for _ in range(2):
        asyncio.run(life(takes_over=True))
    assert told == [(ip_address("10.77.0.201"), 50000, farms.VIP4, port)]

    open_here.append(Connection(farms.VIP4, port, ip_address("10.77.0.202"), 50001, SocketState.ESTABLISHED))
    asyncio.run(life(takes_over=True))
    assert len(told) == 2, "also the clients that the database had before it became a module"


def test_a_primary_without_farmd_is_asked_over_its_mirror() -> None:
    mirrors, nodes = FakeAgent(), AsyncMock()
    module = module_with(mirrors, MagicMock(), AsyncMock(), nodes)

    for answer in (Refused("module heavy", "node2 still lacks some data", ""), PeerError("node2", "timed out", "")):
        nodes.call.side_effect = answer
        asyncio.run(module._ask_for_handover())
    mirrors.command.assert_not_called()  # farmd is there, or may be busy with it.

    asyncio.run(module._ask_for_handover())
    assert mirrors.command.call_args.args[1] == "ask"


@pytest.mark.parametrize(("is_drained", "stops_there"), [(False, False), (True, False), (False, True)])
async def test_clients_are_served_until_the_database_has_written_its_memory(
    monkeypatch: pytest.MonkeyPatch, *, is_drained: bool, stops_there: bool
) -> None:
    """Else they wait for its last checkpoint, which may take much longer than the move.

    Meanwhile somebody may stop the module on the other node: then it stays.
    """
    written = asyncio.Event()
    monkeypatch.setattr("farmd.daemon.modules.services.ApplicationCheckpoint.write", lambda _: written.wait())
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = IN_SYNC
    view = farms.view()
    engine.report.return_value = farms.report(
        replace(view, drained=frozenset({farms.config().me.id})) if is_drained else view
    )
    keeper.machine.runs = keeper.machine.wanted = True

    async def allowed(module: PrimaryStandby) -> list[bool]:
        await module._run_machine()
        return [call.args[0] for call in keeper.allow.call_args_list]

    fit = AsyncMock(return_value=MagicMock(data={"missing": ""}))
    module = module_with(mirrors, keeper, engine, AsyncMock(call=fit))
    await allowed(module)
    if not is_drained:
        await module.swap()
    assert await allowed(module) == [True, True]
    if stops_there:
        let_say(engine, OTHER, Unavailability.NONE, Unavailability.NOT_WELL)
    written.set()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert await allowed(module) == [True, True, stops_there]


@pytest.mark.parametrize("is_drained", [False, True])
async def test_a_planned_move_waits_for_a_timers_job_and_begins_no_other(is_drained):
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = IN_SYNC
    engine.report.return_value = farms.report(replace(farms.view(), drained=frozenset({ME} if is_drained else ())))
    keeper.machine.runs = keeper.machine.wanted = True
    keeper.config.services = ()
    module = module_with(
        mirrors, keeper, engine, AsyncMock(call=AsyncMock(return_value=MagicMock(data={"missing": ""})))
    )

    async def may_run():
        for _ in range(3):
            await module.step()
            await asyncio.sleep(0)
        return keeper.allow.call_args.args[0]

    module.has_job = lambda: True
    assert await may_run()
    if not is_drained:
        assert module.is_sole_owner
        await module.swap()
    assert (await may_run(), module.is_sole_owner) == (True, False)
    module.has_job = lambda: False
    assert not await may_run()


async def test_a_new_primary_starts_its_application_only_with_the_newest_release():
    mirrors, keeper = FakeAgent(), MagicMock()
    mirrors.status.return_value = IN_SYNC
    keeper.machine.wanted, keeper.machine.runs = True, False
    module = module_with(mirrors, keeper, FakeEngine())
    behind = SYNC_BEHIND(me="node1", path="/srv/farm/heavy/release", newest=2, cause="")

    module.stale_release = lambda: behind
    await module.step()
    assert (keeper.allow.call_args.args[0], module.wait_reason.why) == (False, behind.text)
    module.stale_release = lambda: None
    await module.step()
    assert keeper.allow.call_args.args[0]


@pytest.mark.parametrize("changes", [{"barred": True}, {"peer": {"connected": True, "primary": True}}])
def test_nobody_is_told_to_start_a_server_that_may_run(changes: dict[str, Any]) -> None:
    wait_reason = replica_seen_from(STATUS | {"half_synced": True} | changes, "a resync was cut").wait_reason
    assert wait_reason is not None
    assert "Start the other node" not in wait_reason.remedy


@pytest.mark.parametrize(("role", "looks"), [("secondary", 1), ("waiting", 1), ("primary", 0)])
def test_a_service_that_systemd_has_started_beside_a_guarded_replica_is_ended(role: str, looks: int) -> None:
    """Samba and Firebird start at boot without their data, and would be taken for the application at a takeover."""
    mirrors, keeper = FakeAgent(), MagicMock(is_paused=False)
    mirrors.status.return_value = STATUS | {"role": role, "why": ""}
    module = module_with(mirrors, keeper, AsyncMock())
    keeper.machine.runs = False

    for _ in range(3):
        asyncio.run(module._tend_mirror())

    assert keeper.stop_strays.await_count == looks


def test_both_nodes_say_how_the_first_replica_gets_into_its_image(tmp_path: Path) -> None:
    mirrors, keeper, engine, nodes = FakeAgent(), MagicMock(), AsyncMock(), AsyncMock()
    new = STATUS | {"generation": "0", "consistent": False, "why": "nothing", "history": [], "image_bytes": 1 << 30}
    mirrors.status.return_value = new
    engine.report.side_effect = PeerError("the engine", "away", "")
    module = module_with(mirrors, keeper, engine, nodes)
    keeper.first_mark, keeper.machine.runs = tmp_path / "first", False

    for first_on in ("", "node2"):
        nodes.call.return_value.data = {"first_on": first_on}
        asyncio.run(module._run_machine())
        assert ("--accept first" in module._machine.wait_reason.remedy) is (not first_on)
        assert module.first_on == first_on

    keeper.first_mark.touch()
    asyncio.run(module._run_machine())
    assert (module._machine.why, module.first_on) == ("its files are copied into the image", "node1")
    mirrors.command.side_effect = NO_ROOM_TO_COPY.error(needed="2 GB", free="1 GB")
    asyncio.run(module._run_machine())
    assert module._machine.wait_reason.remedy.endswith("larger. To give up, run `farmctl module remove heavy`")


def test_only_module_add_begins_with_an_empty_replica_unasked(tmp_path: Path) -> None:
    mirrors, keeper = FakeAgent(), MagicMock(first_mark=tmp_path / "first")
    mirrors.status.return_value = STATUS
    module = module_with(mirrors, keeper, AsyncMock(), AsyncMock())

    asyncio.run(module.promote(VerbOptions("first")))
    asyncio.run(module._promote_first(is_image=False))

    assert [call.args[2].force for call in mirrors.command.call_args_list] == [None, True]


async def test_a_swap_to_a_server_that_is_off_says_so() -> None:
    mirrors = FakeAgent()
    mirrors.status.return_value = STATUS | {"role": "primary", "why": "", "peer": {"connected": False, "primary": None}}
    with raises_kind(SWITCHOVER_STANDBY_AWAY, peer="node2"):
        await module_with(mirrors, MagicMock(), AsyncMock()).swap()


@pytest.mark.parametrize("is_wanted", [True, False])
async def test_status_says_once_why_a_mirror_does_not_start(tmp_path: Path, *, is_wanted: bool) -> None:
    """`is_wanted`: the mirror has run before."""
    reason, tell, keeper = "/srv: these use it: sh. Stop them", MagicMock(), AsyncMock(waits_for=WaitReason(""))
    keeper.first_mark = tmp_path / "first"
    config = MirrorConfig("db", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800")
    save(tmp_path / "db", config)
    if is_wanted:
        (tmp_path / "db" / WANTED).touch()
    launcher = AsyncMock(last_words=AsyncMock(return_value=reason), see_log=lambda _: "See the log")
    mirrors = Mirrors(tmp_path, launcher, MagicMock())
    starter = MirrorStarter(config, mirrors, keeper, AsyncMock(), AsyncMock(), tell)
    mirrors.subscribe("db", MirrorsModule(("node1", "node2"), explains=starter.explains))

    await mirrors._process("db").try_to_start()
    await starter.start()
    assert (reason in str((await mirrors.show()).problems)) is is_wanted, "a stopped module does not say it"
    keeper.waits_for = starter.wait_reason
    shown = await mirrors.show()
    module: Any = SECOND | {
        "state": "WAIT",
        "waits_for": starter.wait_reason.why,
        "way_out": starter.wait_reason.remedy,
    }
    problems = [*shown.problems, *module_problems([module])]
    status: Any = fake_farmd.farm_status() | {"modules": [module], "mirrors": shown.data, "problems": problems}
    text = str(StatusText(Answer(status, "node1", NOW, (), {}), {}, diagnose(status), Style(False)))

    assert text.count(reason) == 1
    step = f"Fix this, then it starts by itself: {reason}. See the log"
    assert f"!! module db waits: its mirror does not start [module-waits]\n   -> {step}\n" in text
    assert tell.call_args.args[2] == "its mirror does not start", "a story says it after `because`"


@pytest.mark.parametrize(
    ("there", "text"),
    [
        (Unavailability.UNATTENDED, "farmd does not run on node2, so node2 would not take module heavy over"),
        (
            Unavailability.NONE,
            "node2 would not take module heavy over: farmd there has not ended the old application yet",
        ),
    ],
)
async def test_a_module_is_not_called_stopped_where_only_farmd_is(there: Unavailability, text: str) -> None:
    mirrors, engine = FakeAgent(), FakeEngine()
    peer = STATUS["peer"] | {"old_application": not there}
    mirrors.status.return_value = STATUS | {"role": "primary", "why": "", "peer": peer}
    let_say(engine, OTHER, there, there)
    module = module_with(mirrors, MagicMock(), engine)

    await module._observe()

    assert [one.text for one in module.findings()] == [text]


@pytest.mark.parametrize(("role", "shown"), [("primary", "PRIM"), ("secondary", "WAIT"), ("stopped", "WAIT")])
async def test_an_adopted_application_is_shown_as_prim_only_if_its_replica_is_primary(role: str, shown: str) -> None:
    """The other node may have taken over while no farmd ran here."""
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = STATUS | {"role": role, "in_sync": True, "why": ""}
    keeper.displayed_state, keeper.machine.failure = (ModuleState.PRIM, Readiness.READY), ""
    module = module_with(mirrors, keeper, engine)
    host = MagicMock(_pairs={"heavy": module}, _early=(), _trials={})

    assert ModuleManager._module_status(host, keeper)["state"] == "WAIT"
    await module._run_machine()
    assert ModuleManager._module_status(host, keeper)["state"] == shown


def test_a_farmd_that_has_not_asked_the_mirror_yet_does_not_say_that_the_mirror_starts() -> None:
    """The mirror outlives a restart of farmd."""
    module = module_with(FakeAgent(), MagicMock(), AsyncMock())
    assert module.wait_reason.why == "farmd has just begun to manage it, and does not know its role yet"


@pytest.mark.parametrize("was_led", [True, False])
def test_a_takeover_says_when_its_node_last_saw_a_primary(monkeypatch: pytest.MonkeyPatch, *, was_led: bool) -> None:
    clock = MagicMock()
    monkeypatch.setattr("farmd.daemon.modules.on_mirrors.pair.time", clock)
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    keeper.machine.runs = False
    module = module_with(mirrors, keeper, engine)
    module._emit_about = tell = MagicMock()
    for now_s in (0, 1, 7):
        clock.monotonic.return_value = now_s
        peer = {"connected": True, "primary": was_led and not now_s}
        mirrors.status.return_value = STATUS | {"why": "", "peer": peer, "history": []}
        asyncio.run(module._run_machine())
    tell.assert_called_once_with(
        "module.takes_over", ANY, ANY, {"former_owners": ["node2"]} | ({"unserved_ms": 7000} if was_led else {})
    )


async def test_a_farmd_that_has_just_started_answers_when_it_knows_that_its_primary_serves() -> None:
    mirrors, keeper, engine = FakeAgent(), MagicMock(), FakeEngine()
    mirrors.status.return_value = IN_SYNC
    keeper.displayed_state, keeper.machine.failure = (ModuleState.PRIM, Readiness.READY), ""
    module = module_with(mirrors, keeper, engine)
    host = ModuleManager(
        farms.config(), engine, MagicMock(), MagicMock(), MagicMock(), AsyncMock(), None, Path(), MagicMock()
    )
    host.supervisors, host._pairs, host._decisions = {"heavy": keeper}, {"heavy": module}, MagicMock()

    listed, _ = await asyncio.gather(host.modules(), module._run_machine())
    assert listed["modules"][0]["state"] == "PRIM"


def test_a_node_that_asks_for_a_handover_gives_a_cause_so_that_it_is_no_order() -> None:
    nodes, keeper, daemon = AsyncMock(), MagicMock(), MagicMock()
    asyncio.run(module_with(FakeAgent(), keeper, AsyncMock(), nodes)._ask_for_handover())
    host = ModuleManager(
        farms.config(), AsyncMock(), MagicMock(), MagicMock(), daemon, AsyncMock(), None, Path(), MagicMock()
    )
    host.supervisors, host._pairs = {"heavy": keeper}, {"heavy": MagicMock(prepare_swap=AsyncMock(return_value=list))}

    asyncio.run(host.command("heavy", "swap", nodes.call.call_args.args[3]["cause"]))

    assert daemon.emit.call_args.args[2] == {"module": "heavy", "cause": "node2 was not in the cluster"}


@pytest.mark.parametrize("reason", ["a firewall may drop clients, too", "another program listens on port 3306"])
def test_a_swap_is_refused_only_while_the_standby_could_not_serve(monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    mirrors, keeper = FakeAgent(), MagicMock()
    mirrors.status.return_value = IN_SYNC
    keeper.config.rules = [ModuleRule("db", ip_address("192.0.2.1"), Protocol.TCP, range(3306, 3307))]
    standby = module_with(mirrors, keeper, AsyncMock())
    standby._machine.state = PairState.SECOND
    manager = MagicMock(pair=lambda _: standby, agents_unfit=lambda _: "")
    manager.trial().known_failure = AsyncMock(return_value="")

    async def call(*_: str, within_s: float) -> MagicMock:
        return MagicMock(data=await routes._fitness(manager, MagicMock()))

    def set_fault(fault: str) -> None:
        knock = TimeoutError() if "firewall" in fault else ConnectionRefusedError()
        wrong = STANDBY_PORT_TAKEN(port=3306) if "program" in fault else None
        monkeypatch.setattr(firewall, "refusal", AsyncMock(return_value=knock))
        monkeypatch.setattr(standby.readiness, "_find_start_obstacle", AsyncMock(return_value=wrong))

    module = module_with(mirrors, keeper, AsyncMock(), AsyncMock(call=call))
    module._seen = replace(module._seen, in_view=True, peer_in_view=True)
    monkeypatch.setattr(module.readiness, "_check", AsyncMock())
    set_fault(reason)
    with raises_variant(SWITCHOVER_FIREWALL if "firewall" in reason else SWITCHOVER_CANNOT_START) as caught:
        asyncio.run(module.swap())
    assert caught.value.values["cause"].endswith(reason)
    assert "node2" in caught.value.values.get("peer", caught.value.values["cause"])
    set_fault("")
    mirrors.status.return_value = IN_SYNC | {"peer": STATUS["peer"] | {"address": "192.0.2.7:7800"}}
    monkeypatch.setattr(
        "farmd.daemon.modules.standby_readiness.readiness.refusal", knock := AsyncMock(return_value=TimeoutError())
    )
    with raises_variant(SWITCHOVER_MIRROR_PORT, peer="node2", place="192.0.2.7:7800"):
        asyncio.run(module.swap())
    knock.return_value = None
    asyncio.run(module.swap())
    assert (module._shall_leave, standby.readiness.finding) == (True, None)


def test_prim_is_refused_while_the_module_is_stopped() -> None:
    keeper, pair = MagicMock(), AsyncMock()
    pair.weigh_promotion.return_value = Promotion(VerbOptions(), ())
    host = ModuleManager(
        farms.config(), AsyncMock(), MagicMock(), MagicMock(), MagicMock(), AsyncMock(), None, Path(), MagicMock()
    )
    host.supervisors, host._pairs, keeper.machine.wanted = {"db": keeper}, {"db": pair}, False
    with raises_variant(MODULE_IS_STOPPED, module="db", me="node1"):
        asyncio.run(host.command("db", "prim", ""))
    keeper.machine.wanted = True
    host._engine = AsyncMock(report=AsyncMock(return_value=farms.report(farms.view())))
    asyncio.run(host.command("db", "prim", ""))
    pair.readiness.refuse_second_primary.assert_called_once_with(has_lease=True, peer_has_clients=pair.peer_has_clients)
    pair.promote.assert_called_once()


@pytest.mark.parametrize("there", [Unavailability.NOT_WELL, Unavailability.NONE])
@pytest.mark.parametrize("advice", ["promote either node", "the replicas differ"])
async def test_a_module_that_is_stopped_on_both_servers_needs_a_start_and_no_promotion(
    there: Unavailability, advice: str
) -> None:
    mirrors = FakeAgent()
    module = module_with(mirrors, MagicMock(), AsyncMock())
    module._peer_said, name, why = there, module._mirror.name, f"nobody is primary; {advice}"
    mirrors.names = lambda: [name]
    mirrors.status.return_value = STATUS | {"name": name, "wanted": True, "serving": False, "why": why}
    mirrors.status.return_value["promotion_advice"] = (
        PromotionAdvice.PLAIN if "promote" in advice else PromotionAdvice.NONE
    )

    shown = await mirrors.show()

    (problem,), is_stopped = shown.problems, there is Unavailability.NOT_WELL and "promote" in advice
    assert shown.data[0]["why"] == ("nobody serves its module, which is stopped on both nodes" if is_stopped else why)
    assert (problem["severity"], "module start" in problem["next_step"]) == ("error", is_stopped)


@pytest.mark.parametrize(
    ("has_lease", "kind"), [(False, PROMOTION_WITHOUT_LEASE), (True, PROMOTION_WITHOUT_TIEBREAKER)]
)
async def test_prim_is_refused_on_a_server_that_is_cut_off(has_lease: bool, kind) -> None:
    mirrors = FakeAgent()
    mirrors.is_replaced.side_effect = Refused("the voters", "they are silent", "Wait")
    with raises_variant(kind):
        await module_with(mirrors, MagicMock(), AsyncMock()).readiness.refuse_second_primary(has_lease=has_lease)


def test_prim_is_refused_beside_a_silent_peer_that_has_the_clients() -> None:
    nodes = AsyncMock(call=AsyncMock(side_effect=Refused("node2", "it is silent", "Wait")))
    fitness = module_with(FakeAgent(), MagicMock(), AsyncMock(), nodes).readiness
    asyncio.run(fitness.refuse_second_primary(has_lease=True))
    with raises_variant(PROMOTION_BESIDE_SILENT_PEER):
        asyncio.run(fitness.refuse_second_primary(has_lease=True, peer_has_clients=True))


def test_a_replica_without_a_connection_to_the_serving_peer_names_the_port() -> None:
    mirror = MagicMock(arbiter="voters:", peer="10.0.0.2:4810")
    apart = STATUS | {"peer": {"connected": False, "primary": None}}
    whole, new = (
        replica_seen_from(apart, "why"),
        replica_seen_from(apart | {"generation": "0", "consistent": False}, "why"),
    )
    stale = Refused("promote", "this replica is stale", "Start node 2", "stale")

    assert beside_serving_peer(whole, "node2", mirror).wait_reason is None, "it must be able to take over"
    assert "port 4810" in str(beside_serving_peer(new, "node2", mirror).wait_reason)
    assert "port 4810" in refusal_seen(stale, whole, "node2", mirror).remedy
    assert "--accept stale" in refusal_seen(stale, whole, "", mirror).remedy
