# SPDX-License-Identifier: Apache-2.0
"""How the daemon starts, reloads and ends."""

from __future__ import annotations

import asyncio
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import ConfigError, Refused
from farmd.base.findings.catalogue.changes import (
    ADDRESS_MISSING,
    CHANGE_ENDS_MIRROR,
    CHANGE_RESETS_CONNECTIONS,
    FARM_REMOVED_FROM_FILE,
    KEY_NOT_SHARED,
    MEMBER_DROPPED,
    PORT_UNTESTED,
    RESTART_LOSES_QUORUM,
    WITNESS_HAS_CLIENTS,
)
from farmd.base.findings.catalogue.founding import CONFIG_FOLDER_MISSING
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import ServerConfig
from farmd.config.mirror.reader import Directory, MirrorConfig, save
from farmd.config.module import store
from farmd.control.joining import founding
from farmd.control.revisions import folder
from farmd.control.revisions.files import AUTHORITY
from farmd.control.revisions.revision import Revision
from farmd.daemon import main, server
from farmd.daemon.changes.reload import Reloader
from farmd.daemon.changes.startup import examine, load_at_start
from farmd.daemon.local_farm import LocalFarm
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.orphans import OrphanedMirrors
from farmd.daemon.modules.add_and_remove.removed import RemovedMirrors
from farmd.model.cluster.nodes import MemberState
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.lifetime import (
    MIRRORED,
    PEERS,
    UNMIRRORED,
    with_mirror,
)
from tests.unit import farms
from tests.unit.alone import write_farm


def test_a_daemon_that_becomes_the_next_one_can_be_stopped_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a server that has left its farm to be switched off waits for farmd for a minute and a half."""
    handlers: list[object] = []
    monkeypatch.setattr(main, "log", lambda *_: handlers.append(signal.getsignal(signal.SIGTERM)))
    ended: Any = SimpleNamespace(
        run=AsyncMock(return_value=server.Ending.LEFT), stop=None, server=SimpleNamespace(name="node1")
    )
    asyncio.run(main._serve(ended))
    assert handlers == [signal.SIG_DFL]

    ended.has_successor, ended.left = True, None
    ended.server.api_socket = Path("/nonexistent/api.sock")
    monkeypatch.setattr("sys.argv", ["farmd", "--systemd"])
    monkeypatch.setattr("os.execv", lambda *_: handlers.append("the next one"))
    for ended.is_stopped in (True, False):  # The signal came while it ended, or not at all.
        main._run(ended)
    assert handlers[1:] == [signal.SIG_DFL, signal.SIG_DFL, "the next one"]


def test_a_file_that_was_cut_off_takes_no_server_out_of_its_farm(tmp_path: Path) -> None:
    here: Any = SimpleNamespace(name="node1", state_dir=tmp_path)
    daemon: Any = server.Daemon(here, tmp_path / "farm.toml", SimpleNamespace())
    daemon.farm = SimpleNamespace()
    (tmp_path / "farm.toml").write_text('[node]\nname = "node1"\n')
    with pytest.raises(Refused, check=FARM_REMOVED_FROM_FILE.matches):
        daemon.reload()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The farm.toml of three nodes."""
    return write_farm(tmp_path, peers=PEERS)


def without(path: Path, *numbers: int) -> None:
    """Write the farm.toml at `path` without these members, as a template does that knows some hosts only."""
    gone = [f"number = {number}\n" for number in numbers]
    parts = path.read_text().split("[[member]]")
    path.write_text("[[member]]".join(part for part in parts if not any(line in part for line in gone)))


def test_a_reload_throws_out_nobody_who_is_there(path: Path) -> None:
    known = KeyedConfig.load(path)
    states = {0: MemberState.UP, 1: MemberState.UP, 2: MemberState.UP}

    async def report() -> Any:
        return SimpleNamespace(
            peers=[SimpleNamespace(id=node, state=state, connections=0) for node, state in states.items()]
        )

    farm: Any = object.__new__(LocalFarm)
    farm._config, farm.reloader = known.config, reloader_of(known)
    farm._engine = SimpleNamespace(goes_by_our_config=lambda _: False, report=report)
    daemon: Any = server.Daemon(known.config.server, path, SimpleNamespace())
    daemon.farm, daemon._stage_or_restart = farm, lambda _: asyncio.sleep(0)
    asyncio.run(daemon.reload_edit())
    without(path, 2)
    with raises_kind(MEMBER_DROPPED, gone=["node3"]):
        asyncio.run(daemon.reload_edit())
    states[2] = MemberState.LEFT
    asyncio.run(daemon.reload_edit())
    states[2] = MemberState.UP

    async def apply() -> None:
        daemon.reload()

    asyncio.run(apply())


def reloader_of(known: KeyedConfig) -> Any:
    return Reloader(SimpleNamespace(newest=known), known.config, None, None)


def test_a_mirror_ends_only_when_a_revision_has_removed_its_module(tmp_path: Path) -> None:
    path, module = with_mirror(tmp_path)
    (tmp_path / AUTHORITY).touch()
    former = RemovedMirrors(Mock(of_modules=lambda _: ["db"]), tmp_path, (), path, tmp_path, Mock())

    def apply(number: int) -> None:
        files = folder.read(KeyedConfig.load(path).config)
        folder.archive_of(path).add(Revision(number, f"2026-01-0{number}T00:00:00.000Z", "ops", "a change", files))

    (module / "module.toml").write_text(MIRRORED.replace("node3", "node1"))
    apply(1)
    store.remove(path, "db")
    assert former.names() == []
    apply(2)
    assert former.names() == ["db"]
    module.mkdir()
    (module / "module.toml").write_text(MIRRORED)
    apply(3)
    assert former.names() == ["db"], "the module of this name runs on two other servers now"


@pytest.mark.parametrize("edit", ["deleted", "moved aside", "another mode"])
def test_a_restart_ends_no_mirror_by_an_edit_that_was_not_applied(tmp_path: Path, edit: str) -> None:
    """A module that was ever changed has an earlier version, as after "moved aside". `RemovedMirrors` would end it."""
    path, module = with_mirror(tmp_path)
    if edit == "deleted":
        shutil.rmtree(module)
    elif edit == "another mode":
        (module / "module.toml").write_text(UNMIRRORED)
    else:
        (tmp_path / AUTHORITY).touch()
        files = folder.read(KeyedConfig.load(path).config)
        folder.archive_of(path).add(Revision(1, "2026-01-01T00:00:00.000Z", "ops", "module db is changed", files))
        load_at_start(path, as_ordered=False)
        store.remove(path, "db")

    newest, _, told = load_at_start(path, as_ordered=False)

    assert [one.name for one in newest.config.modules if one.pair] == ["db"]
    assert (module / "module.toml").read_text() == MIRRORED
    assert ("would end the mirror of module db" in told, "farmd has restored" in told) == (True, True)


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_restart_takes_other_directories_of_a_mirror_only_from_a_revision(tmp_path: Path, is_applied: bool) -> None:
    """Else the edit is what later changes are compared with, and its undo is refused."""
    path, module = with_mirror(tmp_path)
    (module / "module.toml").write_text(edit := MIRRORED.replace("/srv/db", "/srv/other"))
    if is_applied:
        files = folder.read(KeyedConfig.load(path).config)
        folder.archive_of(path).add(Revision(2, "2026-01-01T00:00:00.000Z", "ops", "module db is added", files))

    load_at_start(path, as_ordered=False)

    assert (module / "module.toml").read_text() == (edit if is_applied else MIRRORED)


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_restart_brings_no_removed_mirror_module_back(tmp_path: Path, is_applied: bool) -> None:
    """farmd ended before the removal was in force, and somebody has made a harmless edit since."""
    path, module = with_mirror(tmp_path)
    if is_applied:
        (tmp_path / AUTHORITY).touch()
        files = replace(folder.read(KeyedConfig.load(path).config), modules={})
        folder.archive_of(path).add(Revision(1, "2026-01-01T00:00:00.000Z", "ops", "module db is removed", files))
        folder.install_newest(path, folder.archive_of(path))
    else:
        store.remove(path, "db")
    path.write_text(f"# edited\n{path.read_text()}")

    newest, _, told = load_at_start(path, as_ordered=False)

    assert (newest.config.modules, module.exists(), told) == ((), False, "")


def test_a_reload_ends_a_mirror_only_for_module_remove(tmp_path: Path) -> None:
    (path, module), there = with_mirror(tmp_path), {0: 0, 1: 0}
    farm = reloader_of(KeyedConfig.load(path))

    def assert_refused() -> None:
        with raises_variant(CHANGE_ENDS_MIRROR, module="db"):
            farm.check(KeyedConfig.load(path), there)

    (module / "module.toml").write_text(UNMIRRORED)
    assert_refused()
    store.remove(path, "db")
    farm.check(KeyedConfig.load(path), there)
    (tmp_path / AUTHORITY).touch()  # In such a cluster, `module remove` makes a revision.
    assert_refused()
    farm.check(KeyedConfig.load(path), {})
    (tmp_path / AUTHORITY).unlink()
    shutil.rmtree(tmp_path / "modules")
    assert_refused()


def test_a_reload_gives_new_engines_no_untested_port(tmp_path: Path) -> None:
    farm, there = reloader_of(KeyedConfig.load(write_farm(tmp_path, peers=PEERS))), {0: 0, 1: 0, 2: 0}
    known = farm._configs.newest
    port = replace(known, config=replace(known.config, port=4900))
    both = replace(known, config=replace(port.config, pin_dir=tmp_path / "other"))
    farm.check(port, there)
    for accepted in (known, port):
        farm._configs.newest = accepted
        with raises_kind(PORT_UNTESTED, subject="the new heartbeat port"):
            farm.check(both, there)


def test_a_reload_does_not_bring_a_node_back_that_is_just_leaving(path: Path) -> None:
    daemon: Any = server.Daemon(KeyedConfig.load(path).config.server, path, SimpleNamespace())
    daemon.farm = SimpleNamespace(is_leaving=True)
    daemon.start_again()
    assert not daemon.has_successor


def test_a_reload_takes_no_interface_that_this_server_lacks(path: Path) -> None:
    known = KeyedConfig.load(path)
    farm = reloader_of(known)
    text = path.read_text().replace("interfaces = [", 'interfaces = ["eth99", ')
    path.write_text(text)
    line = text[: text.index('"eth99"')].count("\n") + 1

    with pytest.raises(ConfigError, match=rf'farm.toml:{line}:\d+: this node has no interface "eth99"\. There are:'):
        farm.check(KeyedConfig.load(path), {0: 0})

    farm._config = KeyedConfig.load(path).config
    farm.check(KeyedConfig.load(path), {0: 0})  # It is gone since: that keeps nobody from changing something else.


def test_a_reload_takes_neither_the_name_of_another_server_nor_a_new_engine_under_connections(
    path: Path, tmp_path: Path
) -> None:
    known, text = KeyedConfig.load(path), path.read_text()
    farm = reloader_of(known)
    path.write_text(text.replace('name = "node1"', 'name = "node2"', 1))
    with pytest.raises(ConfigError, match=r"farm.toml:\d+:\d+: this node is node1, and has no address of node2"):
        farm.check(KeyedConfig.load(path), {0: 0})

    path.write_text(text)
    elsewhere = KeyedConfig(replace(known.config, pin_dir=tmp_path / "other"), known.ring)
    with raises_variant(CHANGE_RESETS_CONNECTIONS):
        farm.check(elsewhere, {0: 1, 1: 0, 2: 0})
    farm.check(elsewhere, {0: 0, 1: 1, 2: 0})
    with raises_variant(RESTART_LOSES_QUORUM, away="node3"):
        farm.check(elsewhere, {0: 0, 1: 1})
    farm.check(elsewhere, {0: 0})  # Nobody serves before it, either.


def test_a_reload_makes_no_other_node_a_witness_that_may_have_connections(path: Path) -> None:
    known = KeyedConfig.load(path)
    farm = reloader_of(known)
    path.write_text(path.read_text().replace("number = 2\n", 'number = 2\nrole = "witness"\n'))
    edited, drained = KeyedConfig.load(path), farms.view(drained=frozenset(farms.NODES[2:]))
    for connections, view in ((0, farms.view()), (1, drained)):
        with raises_variant(WITNESS_HAS_CLIENTS, node="node3"):
            farm.check(edited, {0: 0, 1: 0, 2: connections}, view)
    farm.check(edited, {0: 1, 1: 1, 2: 0}, drained)
    farm.check(edited, {0: 1, 1: 1}, farms.view())


def test_a_server_objects_to_an_address_that_it_does_not_have(path: Path) -> None:
    known = KeyedConfig.load(path)
    farm = reloader_of(known)
    path.write_text(path.read_text().replace(f'"{known.config.me.addresses[0]}"', '"10.77.0.31"'))
    mistyped = KeyedConfig.load(path)
    with raises_kind(ADDRESS_MISSING, address="10.77.0.31", me="node1"):
        farm.check(mistyped, {0: 0})
    assert "address 10.77.0.31" in [one.subject for one in examine(mistyped.config, keeps_farmd_out=False)]


def test_a_reload_takes_no_key_that_cuts_this_node_off(tmp_path: Path) -> None:
    known = KeyedConfig.load(write_farm(tmp_path, peers=PEERS))
    farm = reloader_of(known)
    strange = KeyedConfig(known.config, KeyRing.new())
    with raises_variant(KEY_NOT_SHARED):
        farm.check(strange, {0: 0, 1: 0})
    farm.check(strange, {0: 0})  # A node that hears nobody may be getting the right key.

    added = replace(known.ring, keys={**known.ring.keys, 9: bytes(32)})
    for ring in (added, replace(added, active=9), replace(added, keys={9: bytes(32)}, active=9)):
        farm.check(step := KeyedConfig(known.config, ring), {0: 1, 1: 1})
        farm._configs.newest = step


def test_a_start_takes_an_applied_removal_that_a_power_cut_has_kept_from_coming_into_force(path: Path) -> None:
    folder.note_used(KeyedConfig.load(path).config)
    text = path.read_text()
    without(path, 2)
    files = folder.read(KeyedConfig.load(path).config)
    path.write_text(text)
    folder.archive_of(path).add(Revision(1, "2026-01-01T00:00:00.000Z", "ops", "remove node3", files))

    newest, _, told = load_at_start(path, as_ordered=False)

    assert (len(newest.config.members), told) == (2, "")


def test_the_event_after_a_typo_ends_its_question_with_one_mark(path: Path) -> None:
    folder.note_used(KeyedConfig.load(path).config)
    path.write_text(path.read_text().replace("[farm]\n", '[farm]\ngatewya = "192.0.2.1"\n'))

    _, _, told = load_at_start(path, as_ordered=False)

    assert 'Did you mean "gateway"? farmd has restored' in told


def test_a_restart_makes_no_witness_by_an_edit_that_was_not_applied(path: Path) -> None:
    before = KeyedConfig.load(path)
    folder.note_used(before.config)
    path.write_text(path.read_text().replace('name = "node3"', 'name = "node3"\nrole = "witness"'))

    newest, _, told = load_at_start(path, as_ordered=False)

    assert newest.id == before.id
    assert "would make a witness of node3" in told


@pytest.mark.parametrize(("numbers", "names"), [((1, 2), "node2 and node3"), ((2,), "node3")])
def test_a_restart_throws_out_nobody_by_an_edit_that_was_not_applied(
    path: Path, numbers: tuple[int, ...], names: str
) -> None:
    before = KeyedConfig.load(path)
    folder.note_used(before.config)
    without(path, *numbers)
    edited = path.read_text()

    newest, _, told = load_at_start(path, as_ordered=False)

    assert (newest.id, path.with_name(folder.EDITED).read_text()) == (before.id, edited)
    assert f"would put {names} out of the cluster" in told
    path.write_text(edited)
    ConfigStore(before.config.state_dir).keep(KeyedConfig.load(path))
    assert len(load_at_start(path, as_ordered=False)[0].config.members) == 3 - len(numbers), (
        "it was reloaded, and farmd ended then"
    )


@pytest.mark.parametrize("farm", [None, "a farm"])
def test_only_a_daemon_with_an_engine_says_that_it_serves_on(monkeypatch: pytest.MonkeyPatch, farm: object) -> None:
    said: list[str] = []
    monkeypatch.setattr(main, "log", lambda *words: said.append(words[-1]))
    run = AsyncMock(return_value=server.Ending.STOPPED)
    ended: Any = SimpleNamespace(run=run, stop=None, farm=farm, server=SimpleNamespace(name="node1"))
    asyncio.run(main._serve(ended))
    assert ["engine" in text for text in said] == [farm is not None]


@pytest.mark.parametrize("keys", ["mirror-keys", "keys of a person"])
async def test_a_server_without_a_farm_is_not_healthy_while_it_has_a_modules_data(tmp_path: Path, keys: str) -> None:
    places = ("192.0.2.1:7800", "192.0.2.2:7800")
    mirror = MirrorConfig("db", "0" * 32, 1, (Directory("/srv"),), *places, keys=f"{tmp_path}/{keys}/node-1")
    save(tmp_path / "mirrors/db", mirror)
    lost = OrphanedMirrors(
        ServerConfig("node1", tmp_path / "api", tmp_path), Mirrors(tmp_path / "mirrors", Mock(), Mock())
    )

    problems = (await lost.show()).problems

    assert [one["severity"] for one in problems] == (["error"] if keys == "mirror-keys" else [])


def test_no_token_is_spent_on_a_server_without_farmds_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    with raises_kind(CONFIG_FOLDER_MISSING):
        founding.check_new(tmp_path / "gone")
