# SPDX-License-Identifier: Apache-2.0
"""A mirror's folder is not deleted while a replicated directory is mounted in it: that would delete its files."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import KernelError, Refused
from farmd.base.findings.catalogue.directories import MIRROR_STAYS_MOUNTED, MOUNT_IN_FOLDER
from farmd.config.mirror.reader import FILE, Directory, MirrorConfig, load, save
from farmd.daemon.mirrors.manager import Mirrors
from farmd.host.launch import LastingProcess, PlainProcesses
from farmd.mirror.datapath import guard_mounts, kernel_mounts, removal
from farmd.mirror.datapath.mount_places import BACKING
from tests.mirror.support.nodes import mutated
from tests.mirror.support.writing import until
from tests.raising import raises_variant

LINE = "36 1 0:30 / {} rw - ext4 /dev/vda rw\n"


class StartsNothing(PlainProcesses):
    async def start(self, program: LastingProcess) -> None:
        raise KernelError(program.unit, "it does not start here", "")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A stopped mirror's, with a file of the person's that is seen there."""
    folder = tmp_path / "m"
    directory = Directory("/srv/share")
    save(folder, MirrorConfig("m", "0" * 32, 1, (directory,), "192.0.2.1:7800", "192.0.2.2:7800"))
    (folder / BACKING).mkdir(parents=True)
    (folder / BACKING / "file").touch()
    return folder


def test_what_cannot_be_unmounted_stops_the_removal(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard_mounts, "mounted_in", lambda _: [folder / BACKING])
    monkeypatch.setattr(kernel_mounts, "_unmount", lambda *_: 1)  # as the kernel refuses it
    with raises_variant(MIRROR_STAYS_MOUNTED, mirror="m") as caught:
        removal.remove(folder)
    assert str(folder / BACKING) in caught.value.values["places"]
    assert (folder / BACKING / "file").exists()
    assert (folder / FILE).exists()


def test_a_folder_with_a_mount_is_never_deleted(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "mounted_in", lambda _: [folder / BACKING])
    with pytest.raises(Refused, check=MOUNT_IN_FOLDER.matches):
        removal.delete(folder)
    assert (folder / BACKING / "file").exists()
    assert (folder / FILE).exists()

    monkeypatch.undo()
    removal.remove(folder)
    assert not folder.exists()


def test_a_new_mirror_reads_nothing_that_an_interrupted_removal_left(folder: Path) -> None:
    config = replace(load(folder), directories=(Directory(str(folder.parent / "share")),))
    (folder / "record").touch()
    (folder / FILE).unlink()  # here the power failed
    asyncio.run(Mirrors(folder.parent, StartsNothing(), lambda *_: None).ensure(config))
    assert [path.name for path in folder.iterdir()] == [FILE]


_SLOW = """
import pathlib, time
from farmd.mirror.datapath import guard_mounts
guard_mounts.unguard = lambda _, folder: (pathlib.Path(folder, "begun").touch(), time.sleep(2))
"""
"""As when a large image gives its files back."""


def test_the_next_farmd_waits_for_a_removal_that_is_under_way(folder: Path, tmp_path: Path) -> None:
    async def story() -> bool:
        launcher = PlainProcesses()  # The same for both, as systemd is.
        before, after = (Mirrors(folder.parent, launcher, lambda *_: None) for _ in range(2))
        first = asyncio.create_task(before.drop("m"))
        await asyncio.to_thread(until, "it has begun", (folder / "begun").exists)
        first.cancel()
        return await after.drop("m")

    with mutated(tmp_path, _SLOW):
        assert asyncio.run(story())
    assert not folder.exists()


_KEEPS_IMAGE = """
import sys
from farmd.mirror.datapath import guard_mounts
guard_mounts.unguard = lambda *_: print("{}No space left on device", file=sys.stderr)
"""


def test_farmd_without_systemd_learns_that_the_files_are_still_in_the_image(folder, tmp_path) -> None:
    """Else it would start the application on a directory without its data."""
    told: list[object] = []
    with mutated(tmp_path, _KEEPS_IMAGE.format(removal.KEEPS_IMAGE)):
        assert not asyncio.run(Mirrors(folder.parent, PlainProcesses(), lambda *event: told.append(event)).drop("m"))
    assert "No space left on device. Its files are still in the image" in str(told)
    assert not folder.exists()
    assert not list(folder.parent.glob(".m*"))


def test_mounts_are_found_at_a_folder_and_below_it_only(monkeypatch: pytest.MonkeyPatch) -> None:
    table = "".join(LINE.format(place) for place in ("/s/m-2", "/s/m", r"/s/m/back\040up", "/s"))
    monkeypatch.setattr(Path, "read_bytes", lambda _: table.encode())
    assert kernel_mounts.mounted_in(Path("/s/m")) == [Path("/s/m"), Path("/s/m/back up")]


def test_what_was_removed_is_started_again_under_its_name(tmp_path: Path) -> None:
    """Its log went with its folder."""
    program = LastingProcess("m", "this", (), tmp_path / "log")
    launcher = PlainProcesses()

    async def run() -> str:
        await launcher.start(program)
        for _ in range(3000):
            if (said := await launcher.last_words(program)) is not None:
                return said
            await asyncio.sleep(0.01)
        raise TimeoutError

    said = asyncio.run(run())
    (tmp_path / "log").unlink()
    assert asyncio.run(run()) == said
