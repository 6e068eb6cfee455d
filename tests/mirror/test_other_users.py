# SPDX-License-Identifier: Apache-2.0
"""The application's user owns the folder above the directory, and cannot make root work anywhere else."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from farmd.base.errors import FarmError
from farmd.base.files.handles import scoped
from farmd.config.mirror.reader import IMAGE_FILE, Directory, MirrorConfig
from farmd.files.copying.undo.file import UndoFile
from farmd.files.copying.undo.log import UndoLog
from farmd.files.copying.undo.rollback import Rollback
from farmd.host import datafolders
from farmd.interfaces.cli.mirror.directories import parse_directories
from farmd.mirror.datapath import guard_mounts, kernel_mounts
from farmd.mirror.datapath.mount_places import new_mounts
from farmd.mirror.datapath.packing import pack, unpack
from farmd.mirror.datapath.snapshot_files import SnapshotFiles
from farmd.mirror.node.local import snapshot
from farmd.mirror.protocol.record import MirrorRecord
from farmd.model.cluster.nodes import NodeId
from tests.mirror.support.images import PlainImage
from tests.mirror.support.nodes import Failed, TwoNodes, begin
from tests.mirror.support.sharing import Xfs, run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(1, group="variants")

USER = 4711
SIZE = 16 << 20
RECORD = MirrorRecord(bytes(16), NodeId(1), consistent=True)
HARMLESS = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC


@pytest.fixture
def top(tmp_path: Path) -> Iterator[Path]:
    """An XFS with the user's `15/main`, root's `etc/main`, and a mirror's folder `m`."""
    disk = Xfs(tmp_path / "image", tmp_path / "disk", "512M")
    disk.make()
    for name in ("15/main", "etc/main", "m/receiver"):
        (disk.point / name).mkdir(parents=True)
    (disk.point / "15/main/table").write_text("rows")
    (disk.point / "etc/main/shadow").write_text("secret")
    run("chown", "-R", str(USER), disk.point / "15")
    yield disk.point
    guard_mounts.close_replicas(disk.point / "m")
    shutil.rmtree(new_mounts(disk.point / "m"), ignore_errors=True)  # `snapshot_of` leaves a link there.
    guard_mounts.close_replicas(disk.point)


def config_of(top: Path) -> MirrorConfig:
    return MirrorConfig("m", "ab" * 16, 1, (Directory(str(top / "15/main")),), "192.0.2.1:7800", "192.0.2.2:7800")


def plant(link: Path, target: Path | str) -> None:
    """As the user: move away what is at `link`, and make a link there."""
    if link.exists():
        link.rename(link.with_name("away"))
    link.symlink_to(target)
    os.lchown(link, USER, USER)


def snapshot_of(top: Path) -> snapshot.ReplicaSnapshot:
    place = guard_mounts.backing(top / "m", config_of(top).directories[0])
    place.parent.mkdir(parents=True)
    place.symlink_to(top / "15/main")
    return snapshot.ReplicaSnapshot(top / "m", config_of(top))


async def make(kept: snapshot.ReplicaSnapshot) -> None:
    await kept.make(RECORD)
    while not (await kept.make(None) or kept.finding):
        pass


def test_a_folder_in_the_place_of_a_new_snapshot_is_not_used(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, mkdir, kept = top / "15/.main.farmd-snapshot", os.mkdir, snapshot_of(top)

    def swapped(path: Any, *mode: int, **where: Any) -> None:
        mkdir(path, *mode, **where)
        if Path(path).name == place.name:
            os.chown(place, USER, USER)
            plant(place / "farmd-files", top / "etc/main/shadow")

    monkeypatch.setattr(os, "mkdir", swapped)
    asyncio.run(make(kept))
    assert (top / "etc/main/shadow").read_text() == "secret"
    assert "other users can enter" in str(kept.finding)


def test_a_restore_follows_no_link_in_the_place_of_a_snapshot(top: Path) -> None:
    kept = snapshot_of(top)

    async def work() -> None:
        await make(kept)
        plant(top / "15/.main.farmd-snapshot", top / "etc/main")
        with pytest.raises(FarmError, match="symbolic link"):
            await kept.restore()

    asyncio.run(work())
    assert os.listdir(top / "etc/main") == ["shadow"]


def test_a_snapshot_whose_folder_is_the_users_is_not_restored(top: Path) -> None:
    kept = snapshot_of(top)

    async def work() -> None:
        await make(kept)
        os.chown(top / "15/.main.farmd-snapshot", USER, USER)
        with pytest.raises(FarmError, match="other users can enter"):
            await kept.restore()

    asyncio.run(work())


def test_a_restore_follows_no_link_that_comes_while_it_replicas(top: Path) -> None:
    """A process that is older than the guard mount can still change the replica."""
    (top / "15/main/base").mkdir()
    (top / "15/main/base/planted").write_text("the user's")
    asyncio.run(make(snapshot_of(top)))
    with SnapshotFiles(top / "m", config_of(top)).logs() as (log,), scoped(os.open(top / "15/main/base", 0)) as base:
        UndoLog(UndoFile(log.file)).keep_removed(base, [b"planted"])
        os.unlink("planted", dir_fd=base)
        rollback = Rollback(log.replica, UndoFile(log.file), log.attic)
        plant(top / "15/main/base", top / "etc/main")
        rollback.run()
        assert os.listdir(base) == ["planted"]
    assert os.listdir(top / "etc/main") == ["shadow"]


def test_the_owner_renames_nothing_while_cp_fills_his_folders(top: Path) -> None:
    """cp sets owners by name. So it gave him a file of root's that he had moved to such a name."""
    main, execute, tries = top / "15/main", subprocess.run, []
    (main / "base").mkdir()
    os.chown(main / "base", USER, USER)
    before = [(one.stat().st_uid, one.stat().st_mode) for one in (main, main / "base")]

    def meddled(command: list[str], **options: Any) -> Any:
        for folder in filter(Path.exists, (main, main / "base")):
            tries.append(execute(["mkdir", "new"], cwd=folder, user=USER, capture_output=True).returncode)
        return execute(command, **options)

    pack(main, SIZE, top / "m")
    with patch.object(subprocess, "run", meddled):
        unpack(main, top / "m")
    assert set(tries) == {1}
    assert [(one.stat().st_uid, one.stat().st_mode) for one in (main, main / "base")] == before


@pytest.mark.parametrize("name", ["shadow", "files"])
def test_a_folder_of_roots_that_got_the_snapshots_name_is_not_removed(top: Path, name: str) -> None:
    (top / "etc/main/shadow").rename(top / "etc/main" / name)
    (top / "etc/main").rename(top / "15/.main.farmd-snapshot")
    asyncio.run(make(snapshot_of(top)))
    assert (top / "15/.main.farmd-snapshot" / name).read_text() == "secret"


def test_no_snapshot_is_removed_through_a_link(top: Path) -> None:
    (other := top / "etc/.main.farmd-snapshot/other").mkdir(parents=True)
    kept = snapshot_of(top)
    plant(top / "15", top / "etc")
    asyncio.run(make(kept))
    assert other.is_dir()


@pytest.mark.parametrize(("link", "target"), [("15", "etc"), ("15/main", "etc/main")])
@pytest.mark.parametrize("what", ["cover", "backing", "primary", "image"])
def test_nothing_is_mounted_through_a_link(top: Path, link: str, target: str, what: str) -> None:
    directory, config = top / "15/main", config_of(top)
    image = PlainImage(directory, top / "m")
    pack(image.point, SIZE, top / "m")
    plant(top / link, top / target)
    acts = {
        "cover": lambda: guard_mounts.guard(config, top / "m"),
        "backing": lambda: guard_mounts.open_replicas(config, top / "m"),
        "primary": kernel_mounts.BindMounts(image.point, (("", directory),)).mount,
        "image": image.mount,
    }
    with pytest.raises(FarmError, match=f"{top / link} is a symbolic link"):
        acts[what]()
    assert os.listdir(top / "etc/main") == ["shadow"]


def test_an_image_keeps_the_restrictions_of_its_disk(top: Path) -> None:
    run("mount", "-o", "remount,nosuid,nodev,noexec", top)
    image = PlainImage(top / "15/main", top / "m")
    pack(image.point, SIZE, top / "m")
    image.mount()
    assert os.statvfs(top / "15/main").f_flag & HARMLESS == HARMLESS


@rotates
def test_each_directory_of_a_primary_keeps_the_restrictions_of_its_own_disk() -> None:
    with TwoNodes("our", second="tmpfs") as nodes:
        one = nodes.one
        run("mount", "-o", "remount,nosuid,nodev,noexec", one.second)
        disks = {"data": os.statvfs(one.home).f_flag & HARMLESS, "wal": HARMLESS}
        assert disks["data"] != HARMLESS
        begin(nodes)
        assert all(map(kernel_mounts.is_mirror_mount, one.places.values()))
        assert {name: os.statvfs(place).f_flag & HARMLESS for name, place in one.places.items()} == disks


@pytest.mark.parametrize("harm", [f"chown {USER} $0", "chmod 666 $0", "mv $0 ../other; ln -s ../other $0"])
def test_an_image_that_is_not_roots_alone_is_not_used(top: Path, harm: str) -> None:
    image = PlainImage(top / "15/main", top / "m")
    pack(image.point, SIZE, top / "m")
    subprocess.run(["sh", "-ec", harm, IMAGE_FILE], cwd=image.point, check=True)
    for act in (image.mount, lambda: pack(image.point, SIZE, top / "m"), lambda: unpack(image.point, top / "m")):
        with pytest.raises(FarmError, match="only root can write"):
            act()


@pytest.mark.parametrize(("link", "target"), [("15", "etc"), ("15/main", "etc/main"), ("15/main", "etc/new")])
def test_a_users_link_does_not_choose_the_replica(top: Path, link: str, target: str) -> None:
    plant(top / link, top / target)
    with pytest.raises(PermissionError, match=f"chown -h root {top / link}"):
        datafolders.make([str(top / "15/main")])
    with pytest.raises(FarmError):
        parse_directories([str(top / "15/main")], [], 0)
    assert os.listdir(top / "etc") == ["main"]


def test_a_users_link_leads_only_to_that_users_folders(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datafolders, "_NO_DATA", ())
    data, space = top / "15/main", top / "space"
    space.mkdir()
    os.chown(space, USER, USER)
    plant(data / "own", space)
    plant(data / "roots", "../../etc")
    assert datafolders.linked([str(data)])[1:] == [str(space)]
    assert sorted(datafolders.linked([str(data)], trusted_only=False)[1:]) == [str(top / "etc"), str(space)]
    assert datafolders.make([str(data / "own")]) == [(str(space), False)]


@pytest.mark.parametrize("more", [(), ("--image", "32M")], ids=["files", "image"])
@rotates
def test_a_folder_that_took_the_directorys_place_after_create_is_refused_with_a_way_on(more: tuple[str, ...]) -> None:
    with TwoNodes("our", *more, tls=False) as nodes:
        one, two = nodes.nodes
        mirror, place, private = one.status()["mirror"], two.home / "new", two.home / "private"
        create = ["--directory", str(place), "--number", "2", "--no-tls", "--id", mirror, *more]
        create += ["--listen", f"{two.address}:7800", "--peer", f"{one.address}:7800"]
        create += ["--arbiter", one.status()["arbiter"]]
        two.ctl("stop")
        two.ctl("remove")
        one.ctl("promote", "--accept", "first", "--yes", "--force")
        place.mkdir()
        private.mkdir(mode=0o700)
        (private / "shadow").write_text("secret")
        two.ctl("create", *create)
        private.rename(place)

        with pytest.raises(Failed, match=f"(?s)it was replaced.*mirror remove m.*--id {mirror}"):
            two.ctl("start")
        two.ctl("remove")
        assert (place / "shadow").read_text() == "secret"
        two.ctl("create", *create)
        two.ctl("start")
        one.wait_in_sync()
        two.ctl("stop")
        two.ctl("remove")
