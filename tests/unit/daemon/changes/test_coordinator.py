# SPDX-License-Identifier: Apache-2.0
"""One configuration on all servers: their keepers in one process, with folders of their own and a bad network."""

from __future__ import annotations

import asyncio
import os
import random
import ssl
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address
from itertools import chain, pairwise, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import ConfigError, FarmError, PeerError, Refused
from farmd.base.findings.catalogue.api import SEVERAL_CHANGES
from farmd.base.findings.catalogue.changes import (
    CHANGE_UNDONE,
    DATA_NODE_AWAY,
    FORMER_MIRROR_EXISTS,
    NODE_HAS_REPLICA,
    NOT_A_REPLICA_NODE,
    ONLY_KEYS_DIFFER,
    ONLY_MEMBERS_DIFFER,
    REPLICA_NODE_AWAY,
    TOO_FEW_VOTERS_LEFT,
    TOO_MANY_NEW_VOTERS,
    VOTER_CHANGE_UNFINISHED,
)
from farmd.base.findings.catalogue.engine import FARM_RENAMED
from farmd.base.findings.catalogue.founding import ONLY_HEARTBEATS
from farmd.base.findings.catalogue.member_commands import TIEBREAKER_UNSAFE, TIEBREAKER_UNUSABLE
from farmd.base.findings.catalogue.operations import REVISION_LATE_BEHIND
from farmd.base.findings.catalogue.revisions import NO_NEW_KEY, TOO_FEW_HAVE_REVISION, TOO_FEW_REACHED
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.protocol.values.binary import voter_set_text
from farmd.config.farm import reader
from farmd.config.farm.config_id import config_id
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import Member
from farmd.control.joining import farm_text
from farmd.control.operations import progress
from farmd.control.operations.change import wait_in_force
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import ClusterFiles, StoredFile, difference, shared, summary, with_own
from farmd.control.revisions.rekeying import KeyStep, apply_key_step, former_members
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.edits import rolled_back_files
from farmd.daemon.changes.initial_data import MirrorContent
from farmd.daemon.changes.requests import ChangeBody, DifferenceBody, NewestBody
from farmd.daemon.changes.round import NEWEST, AskServer
from farmd.daemon.changes.routes import ConfigurationRoutes
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import Ballot, ConfigId, VoterSet
from farmd.model.mirror.generation import Generation
from farmd.model.runtime.callers import AccessRole, Caller
from farmd.registers.files import FolderStore
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.coordinator import (
    FARM_TOML,
    KEY,
    Cluster,
    Newcomer,
    agreed_change,
    api_of,
    fill_disk,
    members,
)
from tests.unit import farms

MODULE = b"""\
mode = "farm"
services = ["nginx"]
[[vip]]
address = "192.0.2.101"
[[rule]]
port = 80
"""
MIRROR_MODULE = MODULE.replace(b'"farm"', b'"mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/shop"]')

FULL = "it cannot be written: No space left on device"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.changes.round._RETRY_S", 0.001)


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    made = Cluster(tmp_path)
    asyncio.run(made.catch_up())
    return made


async def test_an_address_that_another_server_does_not_have_is_refused_and_changes_nothing(cluster: Cluster) -> None:
    cluster.nowhere = {ip_address("192.0.2.21")}
    files = cluster.files("node0")
    wrong = replace(files, farm_toml=files.farm_toml.replace('"192.0.2.12"', '"192.0.2.21"'))
    with pytest.raises(FarmError, match=r"node1: address 192\.0\.2\.21: no interface has it"):
        await cluster.change("node0", wrong, "ops", "an error")
    assert all(cluster.files(node) == files for node in cluster.keepers)


async def test_what_a_server_lacks_already_keeps_nobody_from_changing_something_else(cluster: Cluster) -> None:
    cluster.impossible = {ip_address("192.0.2.100"), ip_address("192.0.2.103")}
    made, _ = await cluster.add_vip("node0", "192.0.2.102")
    assert made.number == 1
    with pytest.raises(FarmError, match=r"VIP 192\.0\.2\.103: no interface has it"):
        await cluster.add_vip("node0", "192.0.2.103", "an error")


async def test_a_change_with_a_module_is_on_all_servers_and_each_keeps_its_own_table(cluster: Cluster) -> None:
    files = cluster.with_vip("node0", "192.0.2.102")
    programs = {"shop/module.toml": StoredFile(MODULE), "shop/bin/start": StoredFile(b"#!/bin/sh\n", True)}
    files = ClusterFiles(files.farm_toml, files.keys, programs)

    made, later = await cluster.change("node0", files, "ops", "a test")

    assert (made.number, later) == (1, [])
    for name, keeper in cluster.keepers.items():
        config, here = keeper.read_from_disk()
        assert here == files
        assert config.me.name == name
        assert [str(vip) for vip in config.vips] == ["192.0.2.100", "192.0.2.102", "192.0.2.101"]


async def test_an_error_on_one_server_changes_nothing_anywhere(cluster: Cluster) -> None:
    third = cluster.keepers["node2"].farm_toml
    third.write_text(third.read_text() + 'attach_mode = "sideways"\n')

    with pytest.raises(FarmError, match=r"node2: .*sideways"):
        await cluster.add_vip("node0", "192.0.2.102")

    assert [keeper.newest().number for keeper in cluster.keepers.values()] == [0, 0, 0]
    third.write_text(third.read_text().replace("sideways", "auto"))
    made, _ = await cluster.add_vip("node1", "192.0.2.102", "again")
    assert made.number == 1  # The lock was released.


async def test_a_farm_keeps_its_name(cluster: Cluster) -> None:
    """Or half of it would hear nobody while the change spreads."""
    files = cluster.files("node0")
    name = cluster.keepers["node0"].read_from_disk()[0].farm
    other = replace(files, farm_toml=files.farm_toml.replace(f'name = "{name}"', 'name = "other"', 1))
    with raises_kind(FARM_RENAMED, new_name="other"):
        await cluster.change("node0", other, "ops", "a test")


async def test_who_was_away_has_it_as_soon_as_it_is_back(cluster: Cluster) -> None:
    cluster.away = {"node2"}
    files = cluster.with_vip("node0", "192.0.2.102")

    _, later = await cluster.change("node0", files, "ops", "a test")
    cluster.away = set()
    await cluster.catch_up()

    assert later == ["node2"]
    assert cluster.files("node2") == files


async def test_the_server_whose_files_a_new_mirror_begins_with_learns_it_with_the_change(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Else its application, which is stopped for the mirror, would stand still until a person says it."""
    module = {"shop/module.toml": StoredFile(MIRROR_MODULE)}
    files = replace(cluster.files("node0"), modules=module)

    cluster.away = {"node1"}
    with raises_variant(DATA_NODE_AWAY, module="shop", node="node1"):
        await cluster.change("node0", files, "ops", "a test", contents=[MirrorContent("shop", "node1")])
    assert cluster.keepers["node0"].newest().number == 0
    cluster.away = set()
    with raises_kind(NOT_A_REPLICA_NODE, node="node0"):
        await cluster.change("node0", files, "ops", "a test", contents=[MirrorContent("shop", "node0")])
    await cluster.change("node0", files, "ops", "a test", contents=[MirrorContent("shop", "node1")])

    marks = tmp_path.rglob("modules/shop/first")  # noqa: ASYNC240
    assert [path.relative_to(tmp_path).parts[0] for path in marks] == ["node1"]


async def test_only_a_new_mirror_needs_both_of_its_servers(cluster: Cluster) -> None:
    text, content = MIRROR_MODULE, MirrorContent("shop", "node1")
    files = replace(cluster.files("node1"), modules={"shop/module.toml": StoredFile(text)})

    cluster.away = {"node2"}
    with raises_variant(REPLICA_NODE_AWAY, node="node2"):
        await cluster.change("node1", files, "ops", "a test", contents=[content])
    assert [keeper.newest().number for keeper in cluster.keepers.values()] == [0, 0, 0]

    cluster.missed.clear()
    adding = asyncio.create_task(cluster.change("node1", files, "ops", "a test", contents=[content]))
    await cluster.missed.wait()
    cluster.away = set()
    await adding
    cluster.away = {"node2"}
    edited = replace(files, modules={"shop/module.toml": StoredFile(text + b"# edited\n")})
    assert (await cluster.change("node1", edited, "ops", "a test", contents=[content]))[1] == ["node2"]


async def test_without_a_majority_only_who_takes_the_risk_changes_anything(cluster: Cluster) -> None:
    cluster.away = {"node1", "node2"}
    files = cluster.with_vip("node0", "192.0.2.102")

    with raises_kind(TOO_FEW_REACHED, reached=1, voters=3):
        await cluster.change("node0", files, "ops", "a test")
    made, _ = await cluster.change("node0", files, "ops", "a test", alone=True)

    assert made.number == 1


async def test_a_new_server_takes_the_place_of_one_of_two(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lost one cannot agree to the new one's address."""
    cluster = Cluster(tmp_path, 2)
    cluster.away = {"node1"}
    new = Newcomer(cluster, tmp_path, monkeypatch)
    with raises_kind(TOO_FEW_REACHED, reached=1, voters=2):
        await new.join(replaced="node1")
    await new.join(replaced="node1", alone=True)
    assert str(new.keeper.read_from_disk()[0].members[1].addresses[0]) == "192.0.2.40"


async def test_a_server_that_not_all_members_reach_is_not_let_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path)
    new, deliver = Newcomer(cluster, tmp_path, monkeypatch), cluster.deliver

    async def firewalled(source: str, target: str, path: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        if (target, path) == ("node2", "/v1/join/reach"):
            raise Refused("the new server", f"{body['address']} does not answer 192.0.2.13", "Let it through")
        return await deliver(source, target, path, body)

    monkeypatch.setattr(cluster, "deliver", firewalled)
    with pytest.raises(Refused, match=r"192\.0\.2\.40 does not answer 192\.0\.2\.13"):
        await new.join()
    cluster.away = {"node2"}
    monkeypatch.setattr(cluster, "deliver", deliver)
    await new.join()


async def test_who_starts_again_at_this_moment_is_waited_for(cluster: Cluster) -> None:
    cluster.away = {"node1", "node2"}
    files = cluster.with_vip("node0", "192.0.2.102")

    change = asyncio.create_task(cluster.change("node0", files, "ops", "a test"))
    await cluster.missed.wait()
    cluster.away = set()
    made, later = await change
    assert (made.number, later) == (1, [])


async def test_a_stores_new_credentials_are_no_lost_edit_of_farm_toml(cluster: Cluster) -> None:
    await cluster.catch_up()
    farm_toml = cluster.keepers["node0"].farm_toml
    farm_toml.with_name("third-vote.key").write_text("id: farm\n")

    await cluster.add_vip("node0", "192.0.2.103", "with the credentials")

    assert folder.edits_aside(farm_toml) == []


async def test_of_two_administrators_one_is_told_what_the_other_changed(cluster: Cluster) -> None:
    first = cluster.keepers["node0"]
    first.farm_toml.write_text(
        with_own(cluster.with_vip("node0", "192.0.2.102").farm_toml, first.farm_toml.read_text())
    )

    await cluster.change("node1", cluster.with_vip("node1", "192.0.2.103"), "eve on node1", "a VIP for the shop")

    assert "192.0.2.103" in first.farm_toml.read_text()
    assert "192.0.2.102" in first.farm_toml.with_name(folder.EDITED).read_text()
    assert any(kind == "configuration.edited" for kind, _ in cluster.events)
    assert any("eve on node1: a VIP for the shop" in text for _, text in cluster.events)
    assert folder.EDITED in (await api_of(first).show()).problems[0]["text"]
    first.farm_toml.with_name(folder.EDITED).unlink()
    assert not (await api_of(first).show()).problems


async def test_a_removed_server_says_that_it_was_removed(cluster: Cluster) -> None:
    cluster.away = {"node2"}
    files = cluster.files("node0")
    without = replace(files, farm_toml=files.farm_toml.replace(members(3), members(2)))
    assert without != files
    await cluster.change("node0", without, "ops", "node2 is removed")
    cluster.away = set()
    await cluster.catch_up()

    assert cluster.keepers["node2"].exclusion == "revision 1 of the configuration has no node node2"
    assert cluster.keepers["node1"].exclusion == ""

    removed = cluster.keepers["node2"]
    removed.exclusion = ""  # As each answer of another server leaves it for a moment.
    assert api_of(removed)._why_unfit() == "", "the others would pass that on, also after it has joined again"

    async def all_heard() -> dict[NodeId, ConfigId]:
        return {NodeId(number): ConfigId(7) for number in range(3)}

    removed.heard = all_heard
    await removed.catch_up(removed.read_from_disk()[0].members[:1])
    assert removed.exclusion == "", "a reload on the others has added it again"


def test_the_history_says_what_was_changed(cluster: Cluster) -> None:
    old = cluster.files("node0")
    new = replace(old, modules={"nginx/module.toml": StoredFile(b"")})
    newer = replace(new, modules={"nginx/module.toml": StoredFile(b"# ours")}, farm_toml=f"{old.farm_toml}# ours\n")

    told = [summary(*pair) for pair in ((old, new), (new, newer), (newer, old), (old, old))]

    assert told[:2] == ["module nginx is added", "farm.toml is changed, module nginx is changed"]
    assert told[2:] == ["farm.toml is changed, module nginx is removed", ""]


async def administer(cluster: Cluster, node: str, addresses: range) -> list[str]:
    """Add some addresses, one after the other. What was said to be done."""
    done = []
    for last in addresses:
        vip = f'[[vip]]\naddress = "192.0.2.{last}"\n'

        def make(_: Revision, vip: str = vip) -> tuple[ClusterFiles, str]:
            here = cluster.files(node)  # As an administrator has it who edits farm.toml.
            return replace(here, farm_toml=here.farm_toml + vip), "another address"

        try:
            await cluster.keepers[node].change(make, node)
        except FarmError:
            await asyncio.sleep(cluster.loss.random() / 20)
        else:
            done.append(f"192.0.2.{last}")
    return done


async def history(cluster: Cluster) -> list[str]:
    """Three administrators, each on another server, while messages get lost. What was said to be done."""
    cluster.lost_share = 0.1
    done = await asyncio.gather(
        *(administer(cluster, f"node{number}", range(150 + 10 * number, 155 + 10 * number)) for number in range(3))
    )
    cluster.lost_share = 0.0
    await cluster.catch_up()
    await cluster.catch_up()  # Who asked first may have asked the wrong one.
    return [address for each in done for address in each]


@pytest.mark.parametrize("seeds", [3, pytest.param(12, marks=pytest.mark.long)])
async def test_no_change_that_was_confirmed_gets_lost(tmp_path: Path, seeds: int) -> None:
    confirmed = 0
    for seed in range(seeds):
        (home := tmp_path / str(seed)).mkdir()
        cluster = Cluster(home)
        cluster.loss = random.Random(seed)

        done = await history(cluster)

        found = [cluster.files(node) for node in cluster.keepers]
        assert found[0] == found[1] == found[2], seed
        assert [address for address in done if f'"{address}"' not in found[0].farm_toml] == [], seed
        confirmed += len(done)
    assert confirmed > seeds


async def test_a_change_that_nobody_confirms_takes_itself_back_on_every_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = cluster.files("node0")
    keeper = cluster.keepers["node0"]
    await cluster.add_vip("node0", "192.0.2.102", confirm_s=60)
    assert 0 < (keeper.confirm_left_s() or 0) <= 60

    cluster.away = set(cluster.keepers)  # What was changed may be what servers hear each other by.
    monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
    await cluster.catch_up()  # Also a farmd that cannot start with it does that.

    assert [cluster.files(node) for node in cluster.keepers] == [before] * 3
    assert len({one.newest().rank for one in cluster.keepers.values()}) == 1
    request: Any = None
    *_, applied, undone = (await api_of(keeper)._all(request))["revisions"]
    assert applied["made_at"] == keeper.newest().made_at
    assert undone["made_at"] == "2096-10-02T07:06:40.000Z", "the history says when it was undone"
    with raises_variant(CHANGE_UNDONE, number=1, cause=keeper.basis().why):
        api_of(keeper)._requested_files(ChangeBody(confirm=True), keeper.basis())


async def test_a_confirmed_change_stays(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    files = cluster.with_vip("node0", "192.0.2.102")
    await cluster.change("node0", files, "ops", "a test", confirm_s=60)

    await cluster.change("node1", files, "ops", "confirmed", is_verdict=True)
    monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
    for one in cluster.keepers.values():
        await one.take_back_unconfirmed()

    assert [cluster.files(node) for node in cluster.keepers] == [files] * 3


def test_a_power_cut_in_the_middle_is_made_good_at_the_next_start(cluster: Cluster) -> None:
    keeper, files = cluster.keepers["node0"], cluster.with_vip("node0", "192.0.2.102")
    keeper.farm_toml.write_text(keeper.farm_toml.read_text() + f'state_dir = "{keeper.farm_toml.parent / "state"}"\n')
    RevisionArchive(keeper.farm_toml.parent / "state").add(Revision(1, "", "ops", "a test", files))

    assert folder.install_newest(keeper.farm_toml, folder.archive_of(keeper.farm_toml))

    assert cluster.files("node0") == files


async def test_an_older_revision_is_not_installed_because_the_newest_cannot_be_read(cluster: Cluster) -> None:
    keeper = cluster.keepers["node0"]
    for vip in ("192.0.2.102", "192.0.2.103"):
        await cluster.change("node0", files := cluster.with_vip("node0", vip), "ops", "a test")
    keeper.archive._path(keeper.newest()).write_text("")

    assert not folder.install_newest(keeper.farm_toml, keeper.archive)
    assert cluster.files("node0") == files


def test_an_edit_that_nobody_has_applied_outlives_a_restart(cluster: Cluster) -> None:
    farm_toml = cluster.keepers["node0"].farm_toml
    state = f'state_dir = "{farm_toml.parent / "state"}"\n'
    edited = f'{farm_toml.read_text()}{state}[[vip]]\naddress = "192.0.2.103"\n'
    farm_toml.write_text(edited)

    assert not folder.install_newest(farm_toml, folder.archive_of(farm_toml))

    assert farm_toml.read_text() == edited


async def test_a_revision_that_found_the_disk_full_is_put_in_its_place_later(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was on the disk of /var already, and counted as taken."""
    files, late = cluster.with_vip("node0", "192.0.2.102"), cluster.keepers["node1"]
    put, is_full = folder.put, True

    def put_if_there_is_room(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> None:
        if is_full and farm_toml == late.farm_toml:
            raise FarmError(str(farm_toml), "it cannot be written: No space left on device", "See `df`")
        put(files, farm_toml, own)

    monkeypatch.setattr(folder, "put", put_if_there_is_room)
    _, later = await cluster.change("node0", files, "ops", "a test")
    assert later == ["node1"]
    with pytest.raises(FarmError, match="No space left"):
        await cluster.change("node1", files, "ops", "or it would go back to the old files everywhere")
    is_full = False
    late.farm_toml.write_text(f"# ours\n{late.farm_toml.read_text()}")
    await late._finish_install()
    assert cluster.files("node1") == files
    assert "# ours" in late.farm_toml.with_name(folder.EDITED).read_text()


async def test_an_error_in_one_servers_own_table_keeps_nobody_from_changing_anything(cluster: Cluster) -> None:
    keeper = cluster.keepers["node1"]
    good = f'{keeper.farm_toml.read_text()}state_dir = "state"\n'
    keeper.farm_toml.write_text(good)
    folder.note_used(keeper.read_from_disk()[0])
    keeper.farm_toml.write_text(f'{good}attach_mode = "sideways"\n')
    files = cluster.with_vip("node0", "192.0.2.102")
    _, later = await cluster.change("node0", files, "ops", "a test")
    assert (later, keeper.read_from_disk()[1]) == ([], files)
    assert "sideways" in keeper.farm_toml.with_name(folder.EDITED).read_text()


@pytest.mark.parametrize("maker", ["node0", "node1"])
@pytest.mark.parametrize("edit", ['name = "node2"', 'name = "nod1"', 'name = "node1"\ninterfaces = ["eth99"]'])
async def test_a_revision_puts_an_own_table_aside_that_a_reload_would_refuse(
    cluster: Cluster, maker: str, edit: str
) -> None:
    """Or the server would start again as another member."""
    keeper = cluster.keepers["node1"]
    keeper.farm_toml.write_text(good := f'{keeper.farm_toml.read_text()}state_dir = "state"\n')
    folder.note_used(keeper.read_from_disk()[0])
    keeper.farm_toml.write_text(wrong := good.replace('[node]\nname = "node1"', f"[node]\n{edit}"))
    files = cluster.with_vip("node0", "192.0.2.102")
    _, later = await cluster.change(maker, files, "ops", "a test")
    assert (later, keeper.farm_toml.read_text()) == ([], with_own(files.farm_toml, good))
    assert keeper.farm_toml.with_name(folder.EDITED).read_text() == wrong


@pytest.mark.parametrize(
    ("edit", "has_left"),
    [
        ('attach_mode = "generic"', False),
        ('pin_dir = "/sys/fs/bpf/other"', False),
        ('engine_socket = "other.sock"', False),
        ('pin_dir = "/sys/fs/bpf/other"', True),
    ],
)
async def test_a_revision_brings_in_no_edit_that_ends_the_connections_of_a_server(
    cluster: Cluster, edit: str, has_left: bool
) -> None:
    """After `farmctl node leave` the server has none, and such an edit is what the documents ask for."""
    keeper = cluster.keepers["node1"]
    keeper.farm_toml.write_text(good := f'{keeper.farm_toml.read_text()}state_dir = "state"\n')
    folder.note_used(keeper.read_from_disk()[0])
    api = api_of(keeper)
    if has_left:
        keeper.archive.record_left()
    keeper.farm_toml.write_text(edited := f"{good}{edit}\n")
    with pytest.raises(ConfigError, match=rf'"{edit.split()[0]}" in .node.: .* ends this node'):
        api._requested_files(ChangeBody(), keeper.basis())
    files = cluster.with_vip("node0", "192.0.2.102")
    await cluster.change("node0", files, "ops", "a test")
    assert keeper.farm_toml.read_text() == with_own(files.farm_toml, edited if has_left else good)
    assert has_left or keeper.farm_toml.with_name(folder.EDITED).read_text() == edited


async def test_nobody_examines_the_own_table_while_there_is_nothing_to_install(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """farmd looks every ten seconds whether a revision is left to install."""
    monkeypatch.setattr("farmd.daemon.changes.files._table_to_keep", lambda *_: pytest.fail("it was examined"))
    await cluster.keepers["node0"]._finish_install()


async def test_a_revision_keeps_a_harmless_edit_of_the_own_table(cluster: Cluster) -> None:
    keeper = cluster.keepers["node1"]
    folder.note_used(replace(keeper.read_from_disk()[0], state_dir=keeper.farm_toml.with_name("state")))
    keeper.farm_toml.write_text(f'{keeper.farm_toml.read_text()}state_dir = "state"\n')
    await cluster.add_vip("node0", "192.0.2.102")
    assert keeper.farm_toml.read_text().endswith('state_dir = "state"\n')
    assert not keeper.farm_toml.with_name(folder.EDITED).exists()


@pytest.mark.parametrize("is_in_force", [False, True])
async def test_a_start_takes_edited_files_as_revision_0_only_if_they_are_in_force(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_in_force: bool
) -> None:
    """Or `diff` would not show the edit, and no undo would take it back."""
    keeper = cluster.keepers["node0"]
    before = cluster.files("node0")
    edit = cluster.with_vip("node0", "192.0.2.102")
    folder.put(edit, keeper.farm_toml)
    keeper.archive.set_used(folder.snapshot(keeper.read_from_disk()[0]))
    folder.put(later := cluster.with_vip("node0", "192.0.2.103"), keeper.farm_toml)  # While farmd starts.
    monkeypatch.setattr(keeper, "take_back_unconfirmed", AsyncMock(side_effect=EOFError))  # The start's last step.
    with pytest.raises(EOFError):
        await ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=is_in_force).run()
    assert (keeper.basis().files, cluster.files("node0")) == (edit if is_in_force else before, later)


async def test_an_edit_that_was_not_applied_gives_way_to_what_farmd_came_up_with(cluster: Cluster) -> None:
    keeper = cluster.keepers["node0"]
    farm_toml, edited = keeper.farm_toml, keeper.farm_toml.with_name(folder.EDITED)
    farm_toml.write_text(f'{farm_toml.read_text()}state_dir = "state"  # ours\n')
    module = farm_toml.parent / "modules" / "shop" / "module.toml"
    module.parent.mkdir(parents=True)
    module.write_bytes(MODULE)
    before, text = keeper.read_from_disk()
    folder.note_used(before)
    assert folder.go_back(farm_toml, RevisionArchive(before.state_dir)) == ""

    farm_toml.write_text(farm_toml.read_text().replace("# ours", "[[vip"))
    module.write_text("mode =")
    assert str(edited) in folder.go_back(farm_toml, RevisionArchive(before.state_dir))
    assert edited.read_text().endswith("[[vip\n")
    assert (keeper.read_from_disk()[1], keeper.read_from_disk()[0].state_dir) == (text, before.state_dir)

    await cluster.add_vip("node0", "192.0.2.102")
    assert folder.go_back(farm_toml, RevisionArchive(before.state_dir)) == "", (
        "it was applied, and farmd will come up with it"
    )


def test_a_modules_files_are_on_the_disk_before_the_revision_counts_as_placed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or a power cut leaves empty scripts that nobody writes again."""
    synced: set[int] = set()
    sync, keeper = os.fsync, cluster.keepers["node0"]

    def note(fd: int) -> None:
        synced.add(os.fstat(fd).st_ino)
        sync(fd)

    monkeypatch.setattr(os, "fsync", note)
    programs = {"shop/module.toml": StoredFile(MODULE), "shop/bin/start": StoredFile(b"#!/bin/sh\n", True)}
    folder.put(replace(cluster.files("node0"), modules=programs), keeper.farm_toml)

    placed = keeper.farm_toml.with_name("modules")
    assert {path.stat().st_ino for path in placed.rglob("*")} <= synced


def test_keys_are_never_shown(cluster: Cluster) -> None:
    old = cluster.files("node0")
    new = ClusterFiles(old.farm_toml, {"farm.key": KeyRing.new().render()}, old.modules)

    assert difference(old, new) == "farm.key: changed"
    assert old.keys["farm.key"].splitlines()[1] not in repr(old)


@pytest.mark.parametrize("path", ["../evil", "/etc/passwd", "shop/../../evil", ".earlier/shop", "module.toml"])
def test_a_revision_writes_to_modules_only(path: str) -> None:
    data = Revision(1, "", "ops", "a test", ClusterFiles("", {}, {path: StoredFile(b"")})).encode()

    with pytest.raises(ValueError, match="not a path"):
        Revision.decode(data)


def test_the_own_table_is_found_wherever_it_stands() -> None:
    here = '[farm]\nname = "web"\n[node]\ninterfaces = ["eth7"]  # ours\n\n[[vip]]\naddress = "192.0.2.100"\n'

    assert "eth7" not in shared(here)
    assert shared(with_own(shared(here), here)) == shared(here)
    assert 'interfaces = ["eth7"]  # ours' in with_own(shared(here), here)


def test_servers_with_neighbouring_keys_understand_each_other() -> None:
    """New keys come in three revisions; at any moment a server is at one of them, and others one before or behind."""
    files = [ClusterFiles("", {"farm.key": KEY, "ca.pem": "old", "ca.key": "old"})]
    for step in KeyStep:
        files.append(apply_key_step(step, files[-1], lambda *_: ("new", "new")))
    rings = [KeyRing.parse(each.keys["farm.key"], Path("farm.key")) for each in files]

    for one, other in pairwise(rings):
        assert one.keys[one.active] in other.keys.values()
        assert other.keys[other.active] in one.keys.values()
    assert not set(rings[0].keys.values()) & set(rings[-1].keys.values())
    assert {each.hash_key for each in rings} == {rings[0].hash_key}  # Clients stay where they are.
    assert (files[2].keys["ca.pem"], files[3].keys["ca.pem"]) == ("old", "new")
    with pytest.raises(Refused, check=NO_NEW_KEY.matches):
        apply_key_step(KeyStep.USE, files[0], lambda *_: ("", ""))


def test_a_former_member_is_named_until_the_keys_are_new() -> None:
    three, two = (ClusterFiles(FARM_TOML + members(count), {"farm.key": KEY}) for count in (3, 2))
    added = apply_key_step(KeyStep.ADD, two, lambda *_: ("", ""))
    used = apply_key_step(KeyStep.USE, added, lambda *_: ("", ""))
    new = apply_key_step(KeyStep.DROP, used, lambda *_: ("", ""))

    assert former_members([two, three], three) == []
    assert [former_members([three, two, added, used, new], now) for now in (two, added, used)] == [["node2"]] * 3
    assert former_members([three, two, added, used, new], new) == []


def test_a_member_with_another_number_has_not_left(cluster: Cluster) -> None:
    old = cluster.files("node0")
    new = replace(old, farm_toml=old.farm_toml.replace("number = 2", "number = 5"))
    assert former_members([old, new], new) == []
    changes = api_of(cluster.keepers["node0"])._describe_changes(old, new)
    assert changes.endswith("join again, so their connections are reset: node2")


def test_two_releases_give_one_file_the_same_number() -> None:
    """Or nodes would refuse each other's configuration in a rolling upgrade: see `farmd.config.farm.config_id`."""
    rule = '[[rule]]\nname = "web"\nvip = "192.0.2.100"\nprotocol = "tcp"\nport = 80\n'
    config = reader.parse(f"{FARM_TOML}{members(3)}{rule}", Path("farm.toml"), host_name="node1")

    assert f"{config_id(config, bytes(16)):016x}" == "7d4c0d63dcc66189"


def test_one_call_makes_one_change(tmp_path: Path) -> None:
    """The second one would be forgotten, and the answer would say that all is well."""
    keeper = Cluster(tmp_path, 2).keepers["node0"]
    api = api_of(keeper)

    with raises_variant(SEVERAL_CHANGES, changes=["remove", "keys"]):
        api._requested_files(ChangeBody(remove="node1", keys="add", confirm=False), keeper.newest())
    files, why = api._requested_files(ChangeBody(remove="node1", keys=None), keeper.newest())
    assert why == "node1 is removed"
    assert "node1" not in files.farm_toml


async def test_a_store_gets_the_tiebreakers_vote_only_if_every_server_reaches_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    place = f"file:{tmp_path}"
    files = cluster.files("node0")
    voted = replace(files, farm_toml=farm_text.with_tiebreaker(files.farm_toml, place))
    stores = chain([FolderStore(tmp_path)], repeat(FolderStore(tmp_path / "not mounted")))
    monkeypatch.setattr("farmd.daemon.runtime.store_check.open_store", lambda *_: next(stores))
    with raises_kind(TIEBREAKER_UNUSABLE, place=place) as caught:
        await cluster.change("node0", voted, "ops", "an error")
    assert caught.value.values["server"] in ("node1", "node2")
    assert "No such file" in caught.value.values["cause"]
    assert cluster.files("node0") == files

    monkeypatch.setattr("farmd.daemon.runtime.store_check.open_store", lambda *_: Mock())  # It makes every swap.
    with pytest.raises(Refused, check=TIEBREAKER_UNSAFE.matches):
        await cluster.change("node0", voted, "ops", "a careless store")

    monkeypatch.setattr("farmd.daemon.runtime.store_check.open_store", lambda *_: FolderStore(tmp_path))
    assert (await cluster.change("node0", voted, "ops", "a store"))[0].number == 1


async def test_a_server_with_a_new_address_is_not_taken_for_another_one(cluster: Cluster) -> None:
    """It makes a certificate for that address some moments after the others ask it there."""
    keeper = cluster.keepers["node0"]
    api = api_of(keeper)
    deliver, wrong = keeper.ask, ssl.SSLCertVerificationError()
    wrong.verify_code = 64

    async def refuse(member: Member, *_: object) -> Mapping[str, Any]:
        raise PeerError(member.name, "its certificate is for another address", "Wait") from wrong

    async def told(ask: AskServer) -> list[str]:
        keeper.ask = ask
        await keeper.catch_up(keeper.read_from_disk()[0].members[1:2])
        return [problem["text"] for problem in (await api.show()).problems]

    assert [await told(ask) for ask in (refuse, deliver, refuse)] == [[], [], []]
    assert await told(refuse) == ["the node at node1's address has a certificate for another address"]


def test_nobody_is_called_excluded_while_new_keys_spread(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who followed the advice then would take a good server out of the cluster."""
    keeper, now = cluster.keepers["node0"], [1_000_000_000]
    monkeypatch.setattr("farmd.daemon.changes.coordinator.boot_ns", lambda: now[0])
    deliver, unknown = keeper.ask, ssl.SSLCertVerificationError()
    unknown.verify_code = 19

    async def refuse(member: Member, *_: object) -> Mapping[str, Any]:
        raise PeerError(member.name, "nobody knows its authority", "Wait") from unknown

    def told(ask: AskServer) -> str:
        keeper.ask = ask
        asyncio.run(keeper.catch_up(keeper.read_from_disk()[0].members[1:]))
        now[0] += 15_000_000_000
        return keeper.exclusion

    assert [told(ask) for ask in (refuse, refuse, deliver, refuse, refuse)] == [""] * 5
    assert told(refuse).endswith("has other keys than this node")
    assert told(deliver) == ""


def test_nobody_is_told_that_new_keys_are_taken_back(tmp_path: Path) -> None:
    old = Cluster(tmp_path).files("node0")
    new = replace(old, keys={"farm.key": KeyRing.new().render()})
    more = replace(new, farm_toml=f"{new.farm_toml}\n# more\n")
    with raises_variant(ONLY_KEYS_DIFFER):
        rolled_back_files(1, old, new)
    assert rolled_back_files(1, old, more) == (new, "back to revision 1, except for the keys")
    assert rolled_back_files(1, new, more) == (new, "back to revision 1")


async def test_farmd_names_the_files_that_a_timed_undo_keeps(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    api, files = api_of(cluster.keepers["node0"]), cluster.with_vip("node0", "192.0.2.102")
    await cluster.catch_up()
    assert (await api._current(Mock()))["kept_by_undo"] == []
    files = replace(files, keys={"farm.key": KeyRing.new().render()})
    await cluster.change("node0", files, "ops", "a test", confirm_s=60)
    assert (await api._current(Mock()))["kept_by_undo"] == ["farm.key"]


def test_a_rollback_says_that_it_leaves_an_address_as_it_is(tmp_path: Path) -> None:
    old = Cluster(tmp_path).files("node0")
    moved = replace(old, farm_toml=farm_text.with_address(old.farm_toml, "node2", "10.77.0.31"))
    with raises_variant(ONLY_MEMBERS_DIFFER):
        rolled_back_files(1, old, moved)
    more = replace(moved, farm_toml=f"{moved.farm_toml}\n# more\n")
    assert rolled_back_files(1, old, more) == (moved, "back to revision 1, except for the nodes and their addresses")


def test_apply_takes_no_interface_that_this_server_lacks(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path).keepers["node0"]
    api = api_of(keeper)
    keeper.farm_toml.write_text(keeper.farm_toml.read_text() + 'interfaces = ["eth99"]\n')
    with pytest.raises(ConfigError, match='no interface "eth99"'):
        api._requested_files(ChangeBody(), keeper.newest())


def test_what_names_a_server_does_not_keep_it_in_the_cluster_unless_it_has_data(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path).keepers["node0"]
    api = api_of(keeper)
    group = '[[group]]\nname = "slow"\nweights = { node1 = 50, node2 = 10 }\n'
    shop, data = b"[weights]\nnode1 = 5\n", b'mode = "mirror"\nnodes = ["node0", "node2"]\ndirectories = ["/srv"]\n'
    modules = {"shop/module.toml": StoredFile(MODULE + shop), "db/module.toml": StoredFile(data)}
    now = keeper.read_from_disk()[1]
    newest = Revision(1, "", "ops", "", replace(now, farm_toml=now.farm_toml + group, modules=modules))

    files, _ = api._requested_files(ChangeBody(remove="node1"), newest)
    assert [member.name for member in folder.check(files, keeper.farm_toml).members] == ["node0", "node2"]
    with raises_kind(NODE_HAS_REPLICA, module="db", node="node2"):
        api._requested_files(ChangeBody(remove="node2"), newest)


async def test_a_server_is_not_removed_while_it_is_the_only_voter_in_force(cluster: Cluster) -> None:
    """farm.toml names three voters already."""
    files = cluster.files("node0")
    without = replace(files, farm_toml=files.farm_toml.replace(members(3), members(2)))
    store = ConfigStore(cluster.keepers["node0"].farm_toml.with_name("state"))
    voter_set = VoterSet(Ballot(7, NodeId(2), BootId(1)), (frozenset({NodeId(2)}),))
    store.write_voter_set(voter_set_text(voter_set))
    with raises_kind(VOTER_CHANGE_UNFINISHED, gone=["node2"]):
        await cluster.change("node0", without, "ops", "a test")

    store.write_voter_set(voter_set_text(replace(voter_set, lists=(frozenset(map(NodeId, range(3))),))))
    assert (await cluster.change("node0", without, "ops", "a test"))[0].number == 1


async def test_a_change_that_full_disks_refuse_names_them_and_can_be_ordered_again_at_once(cluster: Cluster) -> None:
    files = cluster.with_vip("node0", "192.0.2.102")
    with pytest.MonkeyPatch.context() as full:
        for node in ("node1", "node2"):
            fill_disk(full, cluster.keepers[node])
        with raises_kind(TOO_FEW_HAVE_REVISION, reached=0, voters=3, cause=f"on node1 {FULL}; on node2 {FULL}"):
            await cluster.change("node0", files, "ops", "a test")
    assert cluster.keepers["node0"].newest().number == 0

    assert (await cluster.change("node0", files, "ops", "a test"))[1] == []


async def test_a_change_that_only_the_ordering_server_cannot_write_is_called_made(cluster: Cluster) -> None:
    files = cluster.with_vip("node0", "192.0.2.102")
    with pytest.MonkeyPatch.context() as full:
        fill_disk(full, cluster.keepers["node0"])
        full.setattr(cluster.keepers["node0"], "_reload", lambda: pytest.fail("it has nothing new to read"))
        made = await cluster.keepers["node0"].change(lambda _: (files, "a test"), "ops")
    assert (made.later, made.failures) == (["node0"], ["on node0 it cannot be written: No space left on device"])

    await cluster.catch_up()
    assert all(cluster.files(node) == files for node in cluster.keepers)


def test_apply_does_not_call_a_revision_in_force_that_this_server_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.control.operations.change._IN_FORCE_S", 0.01)
    session = Mock()
    session.client().configuration().data = {"is_in_force": True, "revision": {"number": 4}, "why_behind": "it is full"}
    session.client().status().data = {"members": [{"name": "node0", "self": True, "state": "serving"}]}
    with raises_variant(REVISION_LATE_BEHIND, number=5, cause="on node0 it is full"):
        progress.run(wait_in_force(session, 5))


async def test_a_change_that_no_server_can_write_is_not_called_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path, 1)
    await cluster.catch_up()
    fill_disk(monkeypatch, cluster.keepers["node0"])
    with pytest.raises(FarmError, match="apply it again"):
        await cluster.add_vip("node0", "192.0.2.102", alone=True)


async def test_a_server_that_starts_with_a_full_disk_and_no_revision_catches_up_when_it_has_room(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path)
    late = cluster.keepers["node2"]
    cluster.away = {"node2"}
    await cluster.add_vip("node0", "192.0.2.102")
    cluster.away = set()
    with pytest.MonkeyPatch.context() as full:
        fill_disk(full, late)
        await cluster.catch_up()
    assert late.unfit is not None
    assert "No space left" in late.unfit[1]

    with pytest.MonkeyPatch.context() as full:
        fill_disk(full, late)
        await late.keep_up([])
    await late.keep_up([])
    assert late.archive.newest() is not None
    await late.catch_up(late.read_from_disk()[0].members[:1])
    assert late.newest().number == 1


async def test_a_removal_that_a_full_disk_holds_up_is_known_as_begun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So `farmctl node remove` goes on when it is run again, and can name the disk."""
    cluster = Cluster(tmp_path, 4)
    await cluster.catch_up()
    first, full, removed = (cluster.keepers[f"node{number}"] for number in (0, 1, 3))
    apis = [api_of(keeper) for keeper in (first, full, removed)]
    fill_disk(monkeypatch, full)
    files, why = apis[0]._requested_files(ChangeBody(remove="node3"), first.newest())
    with raises_kind(TOO_FEW_HAVE_REVISION, reached=2, voters=4, cause=f"on node1 {FULL}"):
        await cluster.change("node0", files, "ops", why)
    for keeper in (full, removed):
        await keeper._fetch_revision(first.read_from_disk()[0].me)

    request: Any = None
    said = [await api._current(request) for api in apis]
    assert said[0]["former"] == ["node3"]
    assert [one["why_behind"] for one in said] == ["", "it cannot be written: No space left on device", ""]


async def test_servers_that_are_heard_but_do_not_answer_are_not_called_away(cluster: Cluster) -> None:
    cluster.away = {"node1", "node2"}
    files = cluster.with_vip("node0", "192.0.2.102")
    cluster.keepers["node0"].heard = AsyncMock(return_value=[0, 2])
    with raises_kind(ONLY_HEARTBEATS, nodes=["node2"], port=4807) as refusal:
        await cluster.change("node0", files, "ops", "a test")
    assert "--alone" not in refusal.value.next_step

    cluster.keepers["node0"].heard = AsyncMock(return_value=[0])
    with raises_kind(TOO_FEW_REACHED, reached=1, voters=3):
        await cluster.change("node0", files, "ops", "a test")


def test_members_that_would_take_the_majority_away_are_refused_and_each_refusal_names_a_way_out(
    cluster: Cluster,
) -> None:
    def apply(count: int, **how: Any) -> None:
        files = replace(cluster.files("node0"), farm_toml=FARM_TOML + members(count))
        asyncio.run(cluster.change("node0", files, "ops", "a test", **how))

    cluster.away = {"node3", "node4", "node5"}
    with raises_variant(TOO_MANY_NEW_VOTERS, new=["node3", "node4", "node5"], voters=6):
        apply(6)
    apply(5)
    apply(6, alone=True)
    with raises_kind(TOO_FEW_REACHED, reached=3, voters=6):
        apply(5)
    with raises_variant(TOO_FEW_VOTERS_LEFT):
        apply(3)
    apply(3, alone=True)

    api = api_of(cluster.keepers["node0"])
    api._former = api._find_former_members()
    (problem,) = asyncio.run(api.show()).problems
    assert problem["text"].endswith("has node3, node4 and node5, which may still know the cluster's keys")

    keeper = cluster.keepers["node0"]
    keeper.reloaded = {keeper.newest().rank: replace(keeper.newest().files, farm_toml=FARM_TOML + members(5))}
    assert api._find_former_members() == ["node5"]


async def test_status_warns_until_the_last_step_of_a_change_of_keys(cluster: Cluster) -> None:
    config, files = cluster.keepers["node0"].read_from_disk()
    shown = []
    for step in KeyStep:
        files = apply_key_step(step, files, Mock())
        nodes = ClusterNodes(config, KeyRing.parse(files.keys["farm.key"], config.key_file))
        shown.append([problem["text"] for problem in (await nodes.show()).problems])
    warning = "a change of the cluster's keys is unfinished: the old keys still work"
    assert shown == [[warning], [warning], []]


async def test_apply_blames_no_change_for_an_edit_that_a_starting_farmd_put_aside(cluster: Cluster) -> None:
    await cluster.add_vip("node0", "192.0.2.103", "a VIP")
    keeper = cluster.keepers["node1"]
    keeper.archive.set_used(folder.snapshot(keeper.read_from_disk()[0]))
    keeper.farm_toml.write_text(f"an error\n{keeper.farm_toml.read_text()}")
    folder.go_back(keeper.farm_toml, keeper.archive)
    assert api_of(keeper)._no_change_text(keeper.newest()) == (
        "revision 1 has the same files already; farmd did NOT apply an edit that is kept in "
        f"{keeper.farm_toml}.edited: `farmctl events` says when and why"
    )


async def test_a_second_server_joins_though_the_first_is_no_majority_of_two(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = Newcomer(Cluster(tmp_path, 1), tmp_path, monkeypatch)
    await new.join()
    assert len(new.keeper.read_from_disk()[0].voters) == 2


async def test_apply_and_the_status_of_every_server_name_a_full_disk_until_it_has_room(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    apis = {name: api_of(keeper) for name, keeper in cluster.keepers.items()}
    deliver = cluster.deliver

    request = SimpleNamespace(headers={}, state=SimpleNamespace(caller=Caller("ops", AccessRole.ADMIN)))

    async def by_api(source: str, target: str, path: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        return await (
            apis[target]._newest(request, NewestBody(**body)) if path == NEWEST else deliver(source, target, path, body)
        )

    async def told() -> list[str]:
        for _ in range(2):  # The others ask first, and node2 fetches last.
            await cluster.catch_up()
        return [problem["text"] for api in apis.values() for problem in (await api.show()).problems]

    monkeypatch.setattr(cluster, "deliver", by_api)
    why = "it cannot be written: No space left on device"
    with pytest.MonkeyPatch.context() as full:
        fill_disk(full, cluster.keepers["node2"])
        edit = {"farm_toml": f"# ours\n{cluster.files('node0').farm_toml}"}
        assert f"but node2: on node2 {why}." in (await agreed_change(apis["node0"], **edit))["text"]
        assert await told() == [f"node2 cannot take the newest revision of the configuration: {why}"] * 3
    assert await told() == []


@pytest.mark.parametrize("serves", [True, False])
async def test_a_change_says_where_to_start_farmd_if_a_node_serves_without_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, serves: bool
) -> None:
    keeper = cluster.keepers["node0"]
    view = farms.view(frozenset(farms.NODES if serves else farms.NODES[:2]))
    api = ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True, view=AsyncMock(return_value=view))
    text = keeper.farm_toml.read_text().replace("192.0.2.100", "192.0.2.102")
    cluster.away.add("node2")
    said = (await agreed_change(api, farm_toml=text))["text"]
    assert ("If farmd is stopped on node2, start it" in said, "before they serve again" in said) == (serves, not serves)


def test_a_lost_key_file_is_named(cluster: Cluster) -> None:
    config = cluster.keepers["node0"].read_from_disk()[0]
    config.key_file.unlink()
    with pytest.raises(FarmError, match=r"farm\.key: it cannot be read: .* Copy it from another node"):
        folder.read(config)


async def test_a_change_brings_a_lost_key_file_back_and_takes_its_loss_for_no_edit(cluster: Cluster) -> None:
    config = cluster.keepers["node1"].read_from_disk()[0]
    config.path.write_text(f'{config.path.read_text()}state_dir = "state"\n')
    folder.note_used(cluster.keepers["node1"].read_from_disk()[0])
    config.key_file.unlink()
    _, later = await cluster.add_vip("node0", "192.0.2.102")
    assert (later, config.key_file.read_text()) == ([], KEY)
    assert "configuration.edited" not in dict(cluster.events)


async def test_the_newest_revision_has_the_warnings_of_its_change(cluster: Cluster) -> None:
    files = cluster.files("node0")
    for port in (80, 81):
        text = f"{files.farm_toml}[[rule]]\nport = {port}\n"
        text += 'name = "web"\nvip = "192.0.2.100"\nprotocol = "tcp"\n'
        made, _ = await cluster.change("node0", replace(files, farm_toml=text), "ops", "a test")
    said = await api_of(cluster.keepers["node0"])._show_revision(Mock(path_params={"number": made.number}))
    assert "Nobody will serve this any more" in said["with_warnings"].removeprefix(said["difference"])


@pytest.mark.parametrize("late", ["node1", "node2"])
async def test_a_module_is_not_added_again_while_a_server_has_its_earlier_mirror(cluster: Cluster, late: str) -> None:
    without = cluster.files("node1")
    files = replace(without, modules={"shop/module.toml": StoredFile(MIRROR_MODULE)})
    await cluster.change("node1", files, "ops", "added")
    mirror = cluster.keepers[late].farm_toml.parent / "state/mirrors/shop"
    mirror.mkdir(parents=True)
    (mirror / "mirror.toml").touch()
    (mirror / "record").write_bytes(encode_slot(MirrorRecord(bytes(16), NodeId(1), Generation(1, 1)), 0))
    await cluster.change("node1", replace(files, farm_toml=f"# edited\n{files.farm_toml}"), "ops", "edited")
    cluster.away = {"node2"}
    await cluster.change("node1", without, "ops", "removed")
    cluster.away = set()

    with raises_kind(FORMER_MIRROR_EXISTS, server=late):
        await cluster.change("node1", files, "ops", "too early")
    (mirror / "mirror.toml").unlink()
    assert (await cluster.change("node1", files, "ops", "added again"))[0].number == 4


async def test_a_trial_changes_nothing_and_leaves_no_lock(cluster: Cluster) -> None:
    files = replace(cluster.files("node1"), modules={"shop/module.toml": StoredFile(MODULE)})
    await cluster.change("node1", files, "ops", "a trial", is_trial=True)
    assert [keeper.newest().number for keeper in cluster.keepers.values()] == [0, 0, 0]
    assert (await cluster.change("node2", files, "ops", "a change"))[0].number == 1


async def test_diff_and_apply_name_an_edit_of_the_own_table(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper = cluster.keepers["node0"]
    await cluster.add_vip("node0", "192.0.2.103", "a VIP")
    api = api_of(keeper)
    assert (await api._compare(DifferenceBody()))["node_edit"] == ""
    for edit, fate in (('{}api_socket = "other.sock"\n', "is not in force"), ("# more\n{}", "comes into force")):
        keeper.farm_toml.write_text(edit.format(keeper.farm_toml.read_text()))
        said = f"[node] has changed on node0: api_socket. That {fate}"
        assert said in (await api._compare(DifferenceBody()))["node_edit"]
        assert said in (await agreed_change(api))["text"]


@pytest.mark.parametrize("more", ["", "# more\n"])
async def test_status_advises_no_rollback_of_a_mere_rename(cluster: Cluster, more: str) -> None:
    keeper = cluster.keepers["node0"]
    keeper.farm_toml.write_text(more + keeper.farm_toml.read_text().replace("node0", "web0"))
    keeper.archive.add(keeper.newest().next(cluster.files("node0"), "2099-01-01T00:00:00.000Z", "ops", "a name", 60))
    (problem,) = (await api_of(keeper).show()).problems
    assert ("rollback" in problem["next_step"], problem["order"]) == (bool(more), "confirm")
