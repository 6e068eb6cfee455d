# SPDX-License-Identifier: Apache-2.0
"""Neither a resync nor `rm -r` of farmd's state takes files that a person has not given up."""

from __future__ import annotations

import os
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

from farmd.config.mirror.reader import Directory
from farmd.mirror.datapath.kernel_mounts import mounted_in
from farmd.mirror.datapath.mount_places import new_mounts
from farmd.mirror.node.local import own_files
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, mutated
from tests.mirror.support.sharing import Xfs, run
from tests.mirror.support.trees import differences

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")

MOUNTS_IN_THE_FOLDER = """
from farmd.mirror.datapath import mount_places
mount_places.new_mounts = lambda folder: folder
"""
"""As the previous release has them."""


def set_aside(node: MirrorNode) -> list[Path]:
    return list(map(Path, node.status()["set_aside"]))


def test_a_first_replica_sets_the_other_nodes_files_aside_once() -> None:
    with TwoNodes("nfc", second="tmpfs") as nodes:
        one, two = nodes.nodes
        write(one.data / "table", b"of node 1")
        for name in ("empty", "base"):
            (two.data / name).mkdir()
        for name in ("table", "base/-only here"):
            write(two.data / name, b"of node 2")
        (two.data / "link").symlink_to("/etc")
        run("chown", "-hR", "1234:1234", two.data)
        run("cp", "-a", two.data, before := nodes.base / "before")
        begin(nodes)
        equal(nodes, one)

        (place,) = set_aside(two)  # The empty second directory gets none.
        assert differences(before, place, times=False) == []
        assert place.parent.stat().st_mode & 0o777 == 0o700
        assert str(place) in next(it["text"] for it in two.status()["events"] if it["type"] == "mirror.set-aside")

        one.ctl("resync")
        one.ctl("swap")
        equal(nodes, two)
        for node in nodes.nodes:
            node.ctl("stop", "--force")
        (one.state / "m/own-files").unlink()  # As in a mirror of the previous release.
        for node in nodes.nodes:
            node.ctl("start")
        two.ctl("promote")
        two.ctl("resync")
        equal(nodes, two)
        assert (set_aside(one), set_aside(two)) == ([], [place])


@rotates
def test_without_room_the_first_replica_waits_for_a_person() -> None:
    with TwoNodes("nnr", disks={2: "128M"}) as nodes:
        one, two = nodes.nodes
        write(one.data / "table", b"of node 1")
        write(two.data / "large", rows := os.urandom(40 << 20))
        one.ctl("promote", "--accept", "first", "--yes")
        for node in nodes.nodes:
            node.wait("asking", lambda status: "resync m --give-up" in status["trouble"])
        two.ctl("stop")
        two.ctl("start")
        status = two.wait("asking again", lambda status: "resync m --give-up" in status["trouble"])
        assert "own-files-in-the-way" in [each["code"] for each in status["findings"]]
        assert (two.data / "large").read_bytes() == rows

        two.ctl("resync", "--give-up")
        equal(nodes, one)
        assert (set_aside(two), two.status()["trouble"]) == ([], "")
        assert not list(two.home.glob(".data.*"))


def test_on_xfs_files_are_set_aside_without_room(tmp_path: Path) -> None:
    disk = Xfs(tmp_path / "image", tmp_path / "disk", "300M")
    disk.make()
    try:
        (data := disk.point / "data").mkdir()
        run("dd", "if=/dev/zero", f"of={data}/large", "bs=1M", "count=150", "conv=fsync")
        place = own_files._copy_aside(Directory(str(data)), data, 0)
        run("cmp", data / "large", place / "large")
    finally:
        disk.unmount()


@pytest.mark.parametrize("agent", ["runs", "is stopped"])
@rotates
def test_what_a_program_wrote_on_an_unguarded_standby_is_set_aside(tmp_path: Path, agent: str) -> None:
    at_once = "from farmd.mirror.node.local import own_files\nown_files._NOTICED_WITHIN_NS = 0"
    with mutated(tmp_path, at_once * (agent == "is stopped")), TwoNodes("nsw") as nodes:
        one, two = nodes.nodes
        (one.data / "base").mkdir()
        for name in ("base/table", "untouched"):
            write(one.data / name, b"committed")
        begin(nodes)
        if agent == "is stopped":
            two.ctl("stop")
        script = "umount $0; cd $0; echo stray >>base/table; echo stray >new"
        with two.paused() if agent == "runs" else nullcontext():
            run("sh", "-ec", script, two.places["data"])
        if agent == "is stopped":
            two.ctl("start")
        two.wait("setting aside", lambda status: bool(status["set_aside"]))
        equal(nodes, one)

        (place,) = set_aside(two)
        assert [(place / name).read_text() for name in ("base/table", "new")] == ["committedstray\n", "stray\n"]
        assert agent == "runs" or not (place / "untouched").exists()


@pytest.mark.parametrize("options", [(), ("--image", "64M")], ids=["files", "image"])
@rotates
def test_deleting_farmds_state_leaves_the_data_of_a_mirror_that_the_previous_release_ran(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    with TwoNodes("nrm", *options) as nodes:
        one, two = nodes.nodes
        with mutated(tmp_path, MOUNTS_IN_THE_FOLDER):
            for node in nodes.nodes:
                node.ctl("stop")
                node.start()
            begin(nodes)
        write(one.data / "table", b"committed")
        assert one.point in mounted_in(one.state)
        for node in (two, one):
            node.kill()
        for node in nodes.nodes:
            node.start()
        one.ctl("promote")
        for node in nodes.nodes:
            node.wait_in_sync()
            assert mounted_in(node.state) == [node.state / "m/copy"]
        assert set_aside(two) == []
        names = os.listdir(two.data)

        for node in nodes.nodes:
            subprocess.run(["rm", "-rf", node.state], capture_output=True, check=False)
            assert not (node.state / "m/record").exists()
        assert (one.data / "table").read_bytes() == b"committed"
        assert os.listdir(two.data) == names != []
        for node in nodes.nodes:
            (node.state / "m/lock").touch()  # `pids` looks for it.
    assert not new_mounts(one.state / "m").exists()
