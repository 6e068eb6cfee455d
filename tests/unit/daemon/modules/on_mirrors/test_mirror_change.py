# SPDX-License-Identifier: Apache-2.0
"""When a node gives its mirror another layout or a larger image, and what `module change` plans."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import BadRequest, KernelError, Refused
from farmd.config.mirror.reader import FILE, NEXT, NEXT_REFUSED, Directory, MirrorConfig, load, save
from farmd.config.module.values import PairConfig
from farmd.daemon.modules.add_and_remove import boot
from farmd.daemon.modules.add_and_remove.change_plan import apply_mirror_options
from farmd.daemon.modules.on_mirrors import layout
from farmd.daemon.modules.on_mirrors.owners import differing_ids
from farmd.host import systemd
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.module_options import MirrorOptions

OLD = MirrorConfig("db", "0" * 32, 1, (Directory("/disk/db", own_mount=True),), "a:1", "b:1")
NEW = replace(OLD, directories=(Directory("/srv/db", "srv-db"), Directory("/srv/ts", "srv-ts")))


class Node:
    """A `MirrorChange` whose agent and peer are stand-ins."""

    def __init__(self, folder: Path, role: str, *, has=OLD, wanted=NEW, peer_has=OLD):
        save(folder, has)
        self.folder, self.role, self.refusal = folder, role, ""
        self.mirrors = AsyncMock(folder=lambda _: folder, status=self.status, keep_running=self.start)
        self.mirrors.stop.return_value = {"alone": True}
        self.supervisor = MagicMock()
        self.supervisor.config.services, self.supervisor.machine.runs = (), role == "primary"
        self.peer = {"role": "primary", **peer_has.identity}
        nodes = AsyncMock(call=AsyncMock(return_value=SimpleNamespace(data=self.peer)))
        self.change = layout.MirrorChange(
            wanted, self.mirrors, self.supervisor, nodes, "node2", MagicMock(), MagicMock()
        )

    async def status(self, _=""):
        return {"role": self.role, "peer": {"primary": self.role != "primary"}, **load(self.folder).identity}

    async def start(self, _):
        if self.refusal:
            (self.folder / NEXT_REFUSED).write_text(self.refusal)
            (self.folder / NEXT).unlink()
        else:
            (self.folder / NEXT).rename(self.folder / FILE)

    async def steps(self):
        for _ in range(5):
            await self.change.tend(await self.status())
            await asyncio.sleep(0)

    def codes(self):
        return [one.kind.code for one in self.change.findings()]


@pytest.fixture(autouse=True)
def paths_as_they_are(monkeypatch):
    monkeypatch.setattr(layout, "with_real_paths", AsyncMock(side_effect=lambda config: config))
    monkeypatch.setattr(layout, "copy_parents", AsyncMock())


async def test_a_primary_waits_for_the_command_and_then_for_the_applications_end(tmp_path):
    node = Node(tmp_path, "primary")
    await node.steps()
    assert (node.codes(), node.change.holds_application) == (["layout-not-in-force"], False)

    await node.change.begin()
    await node.steps()
    assert node.change.holds_application
    node.mirrors.stop.assert_not_called()

    node.supervisor.machine.runs = False
    await node.steps()
    assert (node.codes(), node.change.holds_application) == ([], False)
    assert load(tmp_path).directories == (Directory("/disk/db", "srv-db", own_mount=True), NEW.directories[1])


@pytest.mark.parametrize("fault", ["the agent had died", "in use"])
async def test_after_a_failure_the_application_starts_with_the_old_layout(tmp_path, fault):
    node = Node(tmp_path, "primary")
    node.supervisor.machine.runs, node.refusal = False, fault * (fault == "in use")
    node.mirrors.stop.return_value = {"alone": fault == "in use"}
    await node.change.begin()
    await node.steps()
    assert (load(tmp_path), node.change.holds_application) == (OLD, False)
    assert node.change.data()["failure"]
    assert not (tmp_path / NEXT).exists()


async def test_a_command_is_forgotten_when_the_other_node_takes_over(tmp_path):
    node = Node(tmp_path, "primary")
    await node.change.begin()
    node.role, node.supervisor.machine.runs = "secondary", False
    await node.steps()
    node.role = "primary"
    await node.steps()
    assert load(tmp_path) == OLD


@pytest.mark.parametrize(
    ("role", "peer_has", "follows"), [("primary", NEW, 1), ("primary", OLD, 0), ("waiting", NEW, 0)]
)
async def test_a_standby_takes_a_layout_only_from_a_primary_that_has_it(tmp_path, role, peer_has, follows):
    node = Node(tmp_path, "waiting", peer_has=peer_has)
    node.peer["role"] = role
    await node.steps()
    assert len(load(tmp_path).directories) == 1 + follows


async def test_an_image_grows_once_after_each_promotion_and_a_failure_is_shown(tmp_path):
    small, large = (replace(OLD, directories=(Directory("/srv/db", image_bytes=mb << 20),)) for mb in (20, 40))

    node = Node(tmp_path, "primary", has=small, wanted=large)
    await node.steps()
    node.mirrors.command.assert_awaited_once_with("db", "grow", VerbOptions(image_bytes=40 << 20))
    node.mirrors.command.side_effect = KernelError("the image", "it cannot grow", "See")
    for node.role in ("secondary", "primary"):
        await node.steps()
    assert (node.mirrors.command.await_count, node.codes()) == (2, ["image-not-grown"])


async def test_an_agent_refuses_a_change_before_the_application_stops(tmp_path):
    node = Node(tmp_path, "primary")
    node.mirrors.command.side_effect = Refused("check-change", "not now", "")
    with pytest.raises(Refused):
        await node.change.begin()
    assert not node.change.holds_application


PAIR = PairConfig(("node1", "node2"), ("/srv/db", "/srv/old"), ("*.pid",), default_primary="node1")


def test_a_change_keeps_the_place_of_the_node_that_stays_and_may_be_repeated():
    wanted = MirrorOptions(add=("/srv/ts/", "/srv/db"), exclude=("*.tmp",), other="node3")
    new = apply_mirror_options(PAIR, replace(wanted, drop=("/srv/old/",), include=("*.pid",)), "node1")
    assert new == PairConfig(("node3", "node2"), ("/srv/db", "/srv/ts"), ("*.tmp",), default_primary="node3")
    assert apply_mirror_options(new, wanted, "node3") == new


@pytest.mark.parametrize("wanted", [{"add": ("ts",)}, {"drop": ("/srv/olt",)}, {"include": ("*.x",)}, {"image": "big"}])
def test_a_mistyped_change_is_refused(wanted):
    with pytest.raises(BadRequest):
        apply_mirror_options(PAIR, MirrorOptions(**wanted), "node2")


def test_only_numbers_that_differ_and_have_one_name_are_listed():
    here = {"same": 100, "db": 105, "a": 110, "b": 111, "absent": 120}, {"db": 105}
    found = differing_ids(here, ({"same": 100, "db": 108, "a": 111, "b": 110}, {"db": 101}), "node2")
    assert (found.users, found.groups, len(found.notes)) == ({"db": (105, 108)}, {"db": (101, 105)}, 3)


def test_debians_other_clusters_still_start_at_boot_and_nothing_is_disabled_twice(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "starter_at_boot", AsyncMock(return_value="postgresql"))
    wants = "postgresql@15-main.service network.target postgresql@15-shop.service"
    monkeypatch.setattr(systemd, "_systemctl", AsyncMock(return_value=wants))
    monkeypatch.setattr(systemd, "set_enabled", calls := AsyncMock())

    for _ in range(2):
        asyncio.run(boot.disable_once(["postgresql@15-main"], tmp_path))

    done = [(one.args[0], one.kwargs["is_enabled"]) for one in calls.await_args_list]
    assert done == [(["postgresql@15-shop"], True), (["postgresql"], False)]
    assert boot.disabled_units(tmp_path) == ["postgresql"]
