# SPDX-License-Identifier: Apache-2.0
"""What `farmctl rollback` and the timed undo go back to, and what people are told before."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from farmd.base.findings.catalogue.applications import ROLLBACK_SPLITS_APPLICATION
from farmd.base.findings.catalogue.changes import (
    CHANGE_ENDS_MIRROR,
    CONFIRMED_TOO_LATE,
    DRAIN_DEADLINE_SHORTER,
    EDIT_NOT_APPLIED,
    MEMBER_WAS_REMOVED,
    NEW_PORT_MAY_WAIT,
    PORT_CHANGE_WAITS,
    PORT_UNTESTED,
    ROLLBACK_ENDS_MIRROR,
    ROLLBACK_REVIVES_MIRROR,
    UNDO_ENDS_MIRROR,
    UNDO_KEEPS_MEMBERS,
    UNDO_OF_NAMES,
)
from farmd.base.findings.catalogue.revisions import (
    LAST_CHANGE_UNDONE,
    REVISION_TAKEN_BACK,
)
from farmd.base.findings.catalogue.timing import TIMING_SHORTER
from farmd.base.findings.catalogue.traffic import TWO_DATABASES
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.config.app.reader import parse_app
from farmd.config.farm.values import Timing
from farmd.control.operations.change import _before_last_change, _refuse_if_taken_back
from farmd.control.revisions import folder
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.daemon.changes.edits import rolled_back_files
from farmd.daemon.changes.former_ports import record_mirror_ports
from farmd.daemon.changes.requests import ChangeBody
from farmd.daemon.changes.revision_check import check_undo
from farmd.daemon.changes.warnings import paragraphs, undo_warnings, warnings, weights_warnings
from farmd.model.cluster.nodes import NodeId
from farmd.modules.apps.translation import module_changes
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.coordinator import Cluster, api_of
from tests.support.daemon.rollback import (
    before_a_database,
    order,
)
from tests.support.daemon.rules import started
from tests.unit import farms


@pytest.fixture
def waiting(tmp_path: Path) -> Cluster:
    """Revision 2 waits for its confirmation."""
    made = Cluster(tmp_path)
    for vip, confirm_s in (("192.0.2.101", 0), ("192.0.2.102", 60)):
        asyncio.run(made.add_vip("node0", vip, confirm_s=confirm_s))
    return made


def target(cluster: Cluster) -> int:
    return _before_last_change(asyncio.run(api_of(cluster.keepers["node0"])._current(Mock())))


def confirm(cluster: Cluster) -> None:
    keeper = cluster.keepers["node0"]
    asyncio.run(
        keeper.change(
            lambda old: api_of(keeper)._requested_files(ChangeBody(confirm=True), old), "ops", is_verdict=True
        )
    )


def reload(cluster: Cluster) -> None:
    keeper = cluster.keepers["node0"]
    keeper.reloaded = {keeper.newest().rank: cluster.with_vip("node0", "192.0.2.103")}


def test_a_rollback_after_an_undo_takes_back_only_a_reload(waiting: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
    asyncio.run(waiting.catch_up())
    with raises_variant(LAST_CHANGE_UNDONE):
        target(waiting)
    reload(waiting)
    assert target(waiting) == 3


def test_a_rollback_takes_a_change_back_before_and_after_its_confirmation(waiting: Cluster) -> None:
    reload(waiting)
    assert target(waiting) == 1
    confirm(waiting)
    assert target(waiting) == 1


def test_a_confirmation_fails_if_its_locks_come_too_late(waiting: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = waiting.deliver

    async def slowly(*question: Any) -> Any:
        monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
        return await deliver(*question)

    monkeypatch.setattr(waiting, "deliver", slowly)
    with raises_variant(CONFIRMED_TOO_LATE, confirm_s=60, number=2):
        confirm(waiting)
    assert [one.newest().number for one in waiting.keepers.values()] == [2, 2, 2]


@pytest.mark.parametrize("more", [("number = 1", "number = 7"), ("2.100", "2.200")])
@pytest.mark.parametrize("indent", ["", "  "])
def test_an_undo_keeps_a_new_address_and_nothing_else(tmp_path: Path, more: tuple[str, str], indent: str) -> None:
    keeper = Cluster(tmp_path).keepers["node0"]
    old = keeper.newest()
    old = replace(old, files=replace(old.files, farm_toml=old.files.farm_toml.replace("addr", f"{indent}addr")))
    moved = old.files.farm_toml.replace("192.0.2.12", "192.0.2.22")
    new = old.next(replace(old.files, farm_toml=moved.replace(*more)), "", "ops", "a test", 60)
    assert new.taken_back(old).files.farm_toml == moved
    assert UNDO_KEEPS_MEMBERS() in undo_warnings(old.files, old.files, new.files)
    check_undo(old.files, new.files, keeper.farm_toml)


@pytest.mark.parametrize("more", [("", ""), ("192.0.2.12", "192.0.2.22")])
def test_undo_and_rollback_keep_a_new_name_where_it_means_the_member(tmp_path: Path, more: tuple[str, str]) -> None:
    first = Cluster(tmp_path).keepers["node0"].newest().files

    def files(name: str, weight: int, edit: tuple[str, str] = more) -> ClusterFiles:
        text = first.farm_toml.replace("node1", name).replace("[farm]", f"[farm]\nvoters = ['{name}']")
        text += f'[[group]]\nname = "node1"\nweights = {{ {name} = {weight}, node10 = 1 }}\n'
        module = f'nodes = ["node0", "{name}"]\nstart = "node1"\n[weights]\n{name} = {weight}\n'
        return replace(first, farm_toml=text.replace(*edit), modules={"db/module.toml": StoredFile(module.encode())})

    assert files("web1", 9).undone_to(files("node1", 5, ("", ""))) == files("web1", 5)
    assert rolled_back_files(1, files("node1", 5, ("", "")), files("web1", 9))[0] == files("web1", 5)


def test_a_new_name_is_refused_if_the_undo_cannot_tell_whose_it_is(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path).keepers["node0"]
    old = keeper.newest().files
    text = old.farm_toml.replace("node1", "web1").replace("number = 1", "number = 7")
    assert UNDO_KEEPS_MEMBERS() in undo_warnings(old, old, replace(old, farm_toml=text))
    check_undo(old, replace(old, farm_toml=text), keeper.farm_toml)
    with raises_variant(UNDO_OF_NAMES, new="web1", old="node1"):
        check_undo(old, replace(old, farm_toml=text.replace("192.0.2.12", "192.0.2.22")), keeper.farm_toml)


def test_diff_names_a_server_that_has_loaded_other_files(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path).keepers["node0"]
    keeper.heard = AsyncMock(return_value={0: 7, 1: 8, 2: None})
    assert asyncio.run(api_of(keeper)._nodes_with_other_config()) == ["node1"]


def test_a_change_warns_only_of_the_ordered_weights_that_it_replaces() -> None:
    now = farms.config()
    after = replace(now, weights=({**now.weights[0], NodeId(0): 50, NodeId(2): 50}, *now.weights[1:]))
    view = Mock(weights=[{**one, 0: 7, 1: 7} for one in now.weights])
    assert paragraphs(weights_warnings(now, after, view)).splitlines()[3:] == [
        "  farmctl node weight node1 7 --group default"
    ]


def test_a_new_heartbeat_port_comes_with_a_warning_of_firewalls() -> None:
    now = farms.config()
    assert NEW_PORT_MAY_WAIT(port=4900) in warnings(now, replace(now, port=4900))
    assert not paragraphs(warnings(now, now))


def test_a_new_heartbeat_port_is_refused_only_together_with_a_new_engine(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    text = cluster.files("node0").farm_toml.replace("[farm]", "[farm]\nport = 4900")
    with raises_kind(PORT_UNTESTED, subject="the new heartbeat port", port=4900):
        order(cluster, farm_toml=f'{text}role = "witness"\n')
    assert order(cluster, farm_toml=text) == 1
    assert order(cluster, revision=0) == 2


def serving(home: Path) -> Cluster:
    """node0 hears all servers, and knows that its files are in force."""
    cluster = started(home)
    keeper = cluster.keepers["node0"]
    keeper.farm_toml.write_text(f'{keeper.farm_toml.read_text()}state_dir = "{home / "node0/state"}"\n')
    keeper.heard = AsyncMock(return_value=dict.fromkeys(range(3)))
    put_in_force(cluster)
    return cluster


def put_in_force(cluster: Cluster) -> None:
    used = KeyedConfig.load(cluster.keepers["node0"].farm_toml)
    store = ConfigStore(used.config.state_dir)
    store.keep(used)
    store.put_in_force(used.id, used.id)


def with_port_and_witness(home: Path) -> Cluster:
    """Revision 1 has both changes, and waits for its confirmation."""
    cluster = serving(home)
    text = cluster.files("node0").farm_toml.replace("[farm]", "[farm]\nport = 4900")
    order(cluster, farm_toml=f'{text}role = "witness"\n', confirm_s=60)
    return cluster


@pytest.mark.parametrize("alone", [False, True])
def test_a_rollback_gives_new_engines_a_port_only_when_that_is_in_force(tmp_path: Path, alone: bool) -> None:
    cluster = with_port_and_witness(tmp_path)
    put_in_force(cluster)
    order(cluster, confirm=True)

    def assert_refused() -> None:
        with raises_kind(PORT_UNTESTED, subject="rollback", port=4804):
            order(cluster, revision=0, alone=alone)

    assert_refused()
    order(cluster, farm_toml=cluster.files("node0").farm_toml.replace("4900", "4804"))
    assert_refused()
    put_in_force(cluster)
    assert order(cluster, revision=0) == 4


@pytest.mark.parametrize("case", ["unconfirmed", "never in force", "no majority is heard", "no engine answers"])
def test_a_rollback_takes_back_a_port_and_new_engines_that_may_have_darkened_a_farm(tmp_path: Path, case: str) -> None:
    cluster = with_port_and_witness(tmp_path)
    if case != "never in force":
        put_in_force(cluster)
    if case != "unconfirmed":
        order(cluster, confirm=True)
    if case.startswith("no "):
        cluster.keepers["node0"].heard = AsyncMock(return_value={0: None} if "majority" in case else {})
    order(cluster, revision=0)
    assert [one.read_from_disk()[0].port for one in cluster.keepers.values()] == [4804] * 3


def test_the_timed_undo_takes_back_a_port_and_new_engines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = with_port_and_witness(tmp_path)
    put_in_force(cluster)
    monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
    asyncio.run(cluster.catch_up())
    assert [one.read_from_disk()[0].port for one in cluster.keepers.values()] == [4804] * 3


def test_another_unconfirmed_change_lets_no_rollback_give_new_engines_an_untested_port(tmp_path: Path) -> None:
    cluster = with_port_and_witness(tmp_path)
    put_in_force(cluster)
    order(cluster, confirm=True)
    order(cluster, farm_toml=f"# edited\n{cluster.files('node0').farm_toml}", confirm_s=60)
    with raises_kind(PORT_UNTESTED, subject="rollback", port=4804):
        order(cluster, revision=0)


@pytest.mark.parametrize("confirm_s", [0, 60])
def test_no_new_engine_is_ordered_while_a_port_waits(tmp_path: Path, confirm_s: int) -> None:
    cluster = serving(tmp_path)
    old = cluster.files("node0").farm_toml
    new = old.replace("[farm]", "[farm]\nport = 4900")
    assert order(cluster, farm_toml=new) == 1
    for text in (new, old):
        with raises_kind(PORT_CHANGE_WAITS, port=4900, old_port=4804):
            order(cluster, farm_toml=f'{text}role = "witness"\n', confirm_s=confirm_s)
    assert order(cluster, farm_toml=old) == 2


def test_a_rollback_gives_a_new_server_nothing_of_the_removed_one_whose_number_it_has(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    text = cluster.files("node0").farm_toml
    order(cluster, farm_toml=f"# first\n{text}weight = 0\n")
    order(cluster, remove="node2")
    cluster.away.add("web2")
    order(cluster, farm_toml=text.replace("node2", "web2"))
    order(cluster, revision=1)
    back = cluster.files("node0").farm_toml
    assert ("# first" in back, "web2" in back, "weight" in back) == (True, True, False)


def test_files_that_a_reload_has_put_in_force_are_not_put_aside_as_an_edit(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    keeper = cluster.keepers["node1"]
    reloaded = cluster.with_vip("node1", "192.0.2.103")
    folder.put(reloaded, keeper.farm_toml)
    keeper.reloaded = {keeper.newest().rank: reloaded}

    order(cluster, farm_toml=f"# later\n{reloaded.farm_toml}")

    assert ("# later" in keeper.farm_toml.read_text(), folder.edits_aside(keeper.farm_toml)) == (True, [])


def test_apply_fails_while_the_edit_lies_aside(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    keeper = cluster.keepers["node0"]
    keeper.archive.set_used(folder.snapshot(keeper.read_from_disk()[0]))
    keeper.farm_toml.write_text(f"an error\n{keeper.farm_toml.read_text()}")
    folder.go_back(keeper.farm_toml, keeper.archive)
    with raises_kind(EDIT_NOT_APPLIED):
        order(cluster)
    keeper.farm_toml.with_name(folder.EDITED).unlink()
    assert order(cluster) == 1


def test_a_stale_file_does_not_bring_back_a_removed_server_that_still_has_the_keys(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    stale = cluster.files("node0").farm_toml
    order(cluster, remove="node2")
    with raises_kind(MEMBER_WAS_REMOVED, names=["node2"]):
        order(cluster, farm_toml=stale)
    assert order(cluster, farm_toml=stale, alone=True) == 2


@pytest.mark.parametrize("port", [80, 5432])
def test_a_rollback_takes_no_mirror_module_away(tmp_path: Path, port: int) -> None:
    cluster, _ = before_a_database(tmp_path, port)
    order(cluster)
    for confirm_s in (0, 60):
        made = order(cluster, farm_toml=f"# edited\n{cluster.files('node0').farm_toml}", confirm_s=confirm_s)
        with raises_variant(ROLLBACK_ENDS_MIRROR, module="db"):
            order(cluster, revision=1)
        assert order(cluster, revision=2) == made + 1


def test_a_rollback_takes_an_unconfirmed_mirror_module_away(tmp_path: Path) -> None:
    cluster, module = before_a_database(tmp_path, 80)
    order(cluster, confirm_s=60)
    assert (order(cluster, revision=1), (module / "module.toml").exists()) == (3, False)


def test_neither_apply_nor_its_undo_leaves_a_rule_for_two_databases(tmp_path: Path) -> None:
    cluster, module = before_a_database(tmp_path, 5432)
    with raises_variant(UNDO_ENDS_MIRROR, module="db"):
        order(cluster, confirm_s=60)
    order(cluster)
    record_mirror_ports(replace(cluster.keepers["node0"].read_from_disk()[0], state_dir=tmp_path / "node0/state"))
    with_rule = cluster.files("node0").farm_toml
    assert (order(cluster, module="db"), module.exists()) == (3, False)
    with raises_kind(TWO_DATABASES, former="db"):
        order(cluster, farm_toml=with_rule)


def test_a_rollback_undoes_an_edit_of_an_application_but_not_its_deployment(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    app = parse_app('name = "shop"\nhosts = ["a.example"]\nweb.command = "serve"')
    modules = module_changes(app, {})
    first = order(cluster, module_tomls=modules)
    order(cluster, module="shop", module_toml=modules["shop"].replace('"30m"', '"1h"'))
    order(cluster, revision=first)
    order(cluster, module_tomls=module_changes(replace(app, hosts=("b.example",)), modules))

    for revision in (first, first - 1):
        with raises_kind(ROLLBACK_SPLITS_APPLICATION, application="shop"):
            order(cluster, revision=revision)


def test_apply_takes_no_mirror_module_away(tmp_path: Path) -> None:
    cluster, module = before_a_database(tmp_path, 80)
    order(cluster)
    shutil.rmtree(module)
    with raises_variant(CHANGE_ENDS_MIRROR, module="db"):
        order(cluster)


def test_a_module_whose_file_has_got_an_error_is_removed(tmp_path: Path) -> None:
    cluster, module = before_a_database(tmp_path, 80)
    order(cluster)
    with patch(
        "tests.support.daemon.rollback.api_of", return_value=api_of(cluster.keepers["node0"])
    ):  # farmd ran before the edit.
        (module / "module.toml").write_text("an error")
        assert (order(cluster, module="db"), module.exists()) == (3, False)


def test_no_rollback_brings_a_mirror_module_back(tmp_path: Path) -> None:
    cluster, _ = before_a_database(tmp_path, 80)
    order(cluster)
    order(cluster, module="db")
    with raises_variant(ROLLBACK_REVIVES_MIRROR, module="db"):
        order(cluster, revision=2)


def test_each_unapplied_edit_of_a_module_is_kept_and_named(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    farm_toml = cluster.keepers["node1"].farm_toml
    edited, kept = farm_toml.parent / "modules/web/module.toml", farm_toml.with_name(folder.EDITED_MODULES)
    for edit in ("# one", "# two"):
        edited.parent.mkdir(parents=True)
        edited.write_text(edit)
        order(cluster, farm_toml=f"{edit}\n{cluster.files('node0').farm_toml}")

    assert folder.edits_aside(farm_toml) == [kept]
    assert [one.read_text() for one in sorted(kept.glob("web/*"))] == ["# two", "# one"]


def test_a_second_rollback_does_not_bring_an_unconfirmed_change_back(waiting: Cluster) -> None:
    def check() -> None:
        listed = asyncio.run(api_of(waiting.keepers["node0"])._all(Mock()))
        _refuse_if_taken_back(target(waiting), listed["revisions"])

    check()
    order(waiting, revision=1)
    with raises_variant(REVISION_TAKEN_BACK, number=2):
        check()


def test_a_shorter_drain_deadline_is_warned_of() -> None:
    long, short = farms.config(), replace(farms.config(), drain_deadline_s=5)
    assert DRAIN_DEADLINE_SHORTER(deadline_s=short.drain_deadline_s) in warnings(long, short)
    assert not paragraphs(warnings(short, long))


def test_a_timing_that_outlasts_shorter_pauses_draws_a_warning() -> None:
    slow, fast = (replace(farms.config(), timing=Timing.of_ms(*one)) for one in ((100, 1000), (20, 200)))
    assert TIMING_SHORTER(kept_ms=120) in warnings(slow, fast)
    assert not any(map(TIMING_SHORTER.matches, [*warnings(fast, slow), *warnings(fast, fast)]))
