# SPDX-License-Identifier: Apache-2.0
"""What can be replicated, with real nodes: exclusions, an image, a directory that is a mount point; the cage in use."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from farmd.mirror.datapath.kernel_mounts import layers, top
from farmd.mirror.datapath.packing import pack
from tests.mirror.support.images import PlainImage
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, fail_over
from tests.mirror.support.power import sync_file_system
from tests.mirror.support.trees import differences
from tests.mirror.support.writing import until
from tests.unit.base.findings.worded import mirror_problems

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(3, group="variants")

MB = 1 << 20
IMAGE = "farmd.image"


def _names(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*")}


# ---- exclusions ----


def test_what_is_excluded_stays_on_its_node_through_a_whole_life() -> None:
    patterns = ("--exclude", "*.tmp", "--exclude", "/cache")
    with TwoNodes("mex", *patterns) as nodes:
        one, two = nodes.nodes
        for node in nodes.nodes:
            (node.data / "cache").mkdir()
            (node.data / "cache/own").write_text(f"of node {node.number}")
            (node.data / "own.tmp").write_text(f"of node {node.number}")
        (one.data / "before").write_text("replicated")
        begin(nodes)
        (one.data / "folder").mkdir()
        for name in ("live.tmp", "folder/deep.tmp", "cache/live", "folder/kept"):
            (one.data / name).write_text(name)
        assert one.ctl("verify")["equal"]
        assert _names(two.data) == {"before", "cache", "cache/own", "own.tmp", "folder", "folder/kept"}

        fail_over(*nodes.nodes)
        (two.data / "alone").write_text("x")
        (two.data / "own.tmp").write_text("node 2, as primary")
        one.ctl("start")
        two.wait_in_sync()
        assert two.ctl("verify")["equal"]
        assert two.ctl("diff")["differences"] == 0
        assert (one.data / "own.tmp").read_text() == (one.data / "cache/own").read_text() == "of node 1"
        assert (one.data / "live.tmp").exists()
        assert (one.data / "alone").exists()

        (two.data / "folder/kept").unlink()
        (two.data / "folder").rmdir()  # there it still holds deep.tmp: a resync settles it
        two.wait("in sync without the folder", lambda status: status["in_sync"] and not (one.data / "folder").exists())
        assert (one.data / "live.tmp").exists()


@rotates
def test_nodes_that_exclude_different_things_do_not_replicate() -> None:
    with TwoNodes("mxu", "--exclude", "*.tmp") as nodes:
        one, two = nodes.nodes
        (two.data / "own.log").write_text("not to be lost")
        two.ctl("stop")
        file = two.state / "m/mirror.toml"
        file.write_text(file.read_text().replace("*.tmp", "*.log"))
        two.ctl("start")
        one.ctl("promote", "--accept", "first", "--yes", "--force")
        status = one.wait("refused", lambda status: "not created alike" in status["trouble"])
        assert "*.log" in status["trouble"]
        assert (two.data / "own.log").exists()


@rotates
def test_an_error_in_the_file_is_named_by_line_and_column() -> None:
    with TwoNodes("mxf", "--exclude", "*.tmp") as nodes:
        one = nodes.one
        one.ctl("stop")
        file = one.state / "m/mirror.toml"
        file.write_text(file.read_text().replace("*.tmp", "a/../b"))
        said = str(one.ctl("start", code=9)["stderr"])
        line = 1 + next(number for number, text in enumerate(file.read_text().splitlines()) if "a/../b" in text)
        assert f"mirror.toml:{line}:" in said
        assert "'..'" in said


# ---- the cage ----


def _receiver(node: MirrorNode) -> Path:
    """The confined process of a secondary."""
    for pid in node.pids():
        if "Seccomp:\t2" in Path(f"/proc/{pid}/status").read_text():
            return Path(f"/proc/{pid}")
    raise AssertionError("no process of this node is confined")


@rotates
def test_the_secondary_receives_in_a_cage_and_a_new_primary_leaves_it() -> None:
    with TwoNodes("mcg") as nodes:
        begin(nodes)
        process = _receiver(nodes.two)
        status = process.joinpath("status").read_text()
        assert "NoNewPrivs:\t1" in status
        mounts = {line.split()[4] for line in process.joinpath("mountinfo").read_text().splitlines()}
        assert "/etc" not in mounts
        assert str(nodes.base) not in mounts
        (nodes.one.data / "program").write_text("x")
        (nodes.one.data / "program").chmod(0o4755)
        os.mknod(nodes.one.data / "device", 0o20600, os.makedev(1, 3))
        os.setxattr(nodes.one.data / "program", "security.NTACL", b"as Samba has it")
        assert nodes.one.ctl("verify")["equal"]
        assert differences(nodes.one.data, nodes.two.data) == []

        nodes.one.ctl("swap")
        nodes.two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        assert not process.exists()
        assert _receiver(nodes.one)
        (nodes.two.data / "after").write_text("x")
        assert (nodes.one.data / "after").read_text() == "x"


# ---- a mount point of its own ----


@contextmanager
def _disk(node: MirrorNode) -> Iterator[None]:
    node.make_folders()
    image = node.home / "disk"
    with image.open("wb") as file:
        file.truncate(96 * MB)
    subprocess.run(["mkfs.ext4", "-q", str(image)], check=True)
    place = str(node.places["data"])
    subprocess.run(["mount", "-o", "loop", str(image), place], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", place], check=False, capture_output=True)


@rotates
def test_a_directory_that_is_a_mount_point() -> None:
    nodes = TwoNodes("mmo")
    with _disk(nodes.one), _disk(nodes.two), nodes:
        one, two = nodes.nodes
        (one.data / "before").write_text("x")
        begin(nodes)
        (one.data / "live").write_bytes(os.urandom(MB))
        assert one.ctl("verify")["equal"]
        fail_over(*nodes.nodes)
        (two.data / "alone").write_text("x")
        one.ctl("start")
        two.wait_in_sync()
        assert (one.data / "alone").exists()
        two.ctl("swap")
        one.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        for node in nodes.nodes:
            node.ctl("stop")
        assert differences(one.data, two.data) == []

        # What is below would be taken for the replica, and the peer's files would go.
        place = two.places["data"]
        two.unguard()
        subprocess.run(["umount", "--lazy", str(place)], check=True)
        said = two.ctl("start", code=1)["stderr"]
        assert "nothing is mounted there" in said
        subprocess.run(["mount", "-o", "loop", str(two.home / "disk"), str(place)], check=True)
        two.ctl("start")


# ---- image mode ----


def test_an_image_is_never_mounted_twice(tmp_path: Path) -> None:
    """A promotion mounts it, and so does the watch that looks for what somebody unmounted."""
    directory = tmp_path / "data"
    directory.mkdir()
    image = PlainImage(directory, tmp_path)
    pack(image.point, 32 * MB, tmp_path)
    try:
        with ThreadPoolExecutor(4) as threads:
            assert sorted(threads.map(lambda _: image.mount(), range(4))) == [False, False, False, True]
        assert len(layers(directory)) == 1
    finally:
        image.unmount()


def test_an_image_through_failover_failback_and_swap() -> None:
    with TwoNodes("mig", "--image", "64M") as nodes:
        one, two = begin(nodes)
        (one.data / "sub").mkdir()
        (one.data / "sub/file").write_text("in the image")
        sync_file_system(one.data)
        assert os.listdir(two.data) == [IMAGE]
        assert one.ctl("verify")["equal"]
        with (one.data / "open").open("w"):
            assert "in use by" in one.refused("demote")

        fail_over(*nodes.nodes)
        assert (two.data / "sub/file").read_text() == "in the image"
        (two.data / "alone").write_text("x")
        one.ctl("start")
        two.wait_in_sync()
        assert os.listdir(one.data) == [IMAGE], "the dead mount of the earlier run is gone"
        two.ctl("swap")
        one.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        assert {"alone", "sub"} <= set(os.listdir(one.data))
        for node in nodes.nodes:
            node.ctl("stop")
        assert differences(one.data, two.data, times=False) == []
        subprocess.run(["e2fsck", "-fn", str(one.data / IMAGE)], check=True, capture_output=True)


@rotates
def test_files_go_into_an_image_beside_another_directory_and_come_back() -> None:
    with TwoNodes("mip", "--image", "32M", second="tmpfs") as nodes:
        one, two = nodes.nodes
        (one.data / "old").write_text("of before")
        (two.data / "other").write_text("does not count")
        begin(nodes)
        assert os.listdir(two.data) == [IMAGE]
        (one.wal / "plain").write_text("file mode")
        (one.data / "new").write_text("never synced")
        with (one.data / "old").open():
            one.ctl("swap", "--force")
        two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        for node in (one, two):
            node.ctl("stop")
            node.ctl("remove")
            found = {path.name: path.read_text() for place in node.places.values() for path in place.iterdir()}
            assert found == {"old": "of before", "new": "never synced", "plain": "file mode"}


def _fill(path: Path) -> None:
    with suppress(OSError), path.open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(MB))


@rotates
def test_an_image_that_a_full_disk_made_read_only_is_given_up_when_there_is_room() -> None:
    with TwoNodes("mia", "--image", "64M", disks={1: "128M", 2: "128M"}) as nodes:
        one, two = begin(nodes)
        (one.data / "before").write_text("kept")
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        assert one.disk is not None
        subprocess.run(["sync", "-f", one.data], check=True)
        _fill(one.disk.point / "filler")
        script = "for n in $(seq 2000); do mkdir $n || exit 0; sync $n; done; exit 1"  # until the journal has no room
        subprocess.run(["sh", "-c", script], cwd=one.data, check=True, capture_output=True)
        with pytest.raises(OSError, match="Read-only"):
            (one.data / "after").touch()
        assert one.wait("full", lambda status: status["full"])["role"] == "primary"

        (one.disk.point / "filler").unlink()
        one.wait("stepped down", lambda status: status["role"] == "waiting" and "read-only" in status["trouble"])
        one.ctl("promote")
        (one.data / "after").touch()
        assert (one.data / "before").read_text() == "kept"


@rotates
def test_a_node_says_primary_only_when_its_image_is_mounted_and_says_when_that_is_full() -> None:
    with TwoNodes("mim", "--image", "64M") as nodes, ThreadPoolExecutor(1) as thread:
        one = nodes.one
        data_path = one.pids()[-1]
        os.kill(data_path, signal.SIGSTOP)  # The mount waits for it.
        promotion = thread.submit(begin, nodes)
        role = one.wait("promoted", lambda status: status["generation"] != "0")["role"]
        os.kill(data_path, signal.SIGCONT)
        assert role == "claiming"
        assert one.wait("primary", lambda status: status["role"] == "primary")["mounted"] == {
            str(one.data): layers(one.data)[-1].device
        }
        promotion.result()

        assert not one.status()["image_full"]
        _fill(one.data / "filler")
        assert "the image is full" in one.ctl("status", "--check", code=3)["trouble"]
        assert "mirror m: its image is full" in [
            each["text"] for each in mirror_problems(one.status() | {"wanted": True})
        ]


@rotates
def test_a_forced_demotion_ends_who_is_in_an_image() -> None:
    with TwoNodes("mif", "--image", "32M") as nodes:
        one, two = begin(nodes)
        with (one.data / "open").open("wb", buffering=0) as file:
            file.write(b"before\n")
            os.fsync(file.fileno())
            one.ctl("demote", "--force")
            with pytest.raises(OSError, match="error"):
                file.write(b"after\n")
        one.wait("demoted", lambda status: status["role"] != "primary")
        two.ctl("promote")
        assert (two.data / "open").read_text() == "before\n"


@pytest.mark.parametrize("is_planned", [True, False], ids=["swap", "data path dies"])
@rotates
def test_a_frozen_image_ends_with_its_primary(is_planned: bool) -> None:
    with TwoNodes("mfz", "--image", "32M") as nodes:
        one, two = begin(nodes)
        (one.data / "table").write_text("rows")
        loop = Path("/sys/block", Path(top(one.data).source).name, "diskseq")
        attached = loop.read_text()  # It changes when the loop device gives up its file.
        subprocess.run(["fsfreeze", "--freeze", one.data], check=True)
        if is_planned:
            one.ctl("swap")
        else:
            os.kill(one.data_path_pid(), signal.SIGKILL)
            one.wait("demoted", lambda status: status["role"] != "primary")
            two.ctl("promote")
        until("the loop device is free", lambda: loop.read_text() != attached)
        two.wait_in_sync()
        two.ctl("swap")
        one.wait_in_sync()
        assert (one.data / "table").read_text() == "rows"


class _Acknowledged(threading.Thread):
    """Writes small files into the image with fsync, and remembers which were acknowledged."""

    def __init__(self, folder: Path) -> None:
        super().__init__(daemon=True)
        self._folder = folder
        self.names: list[str] = []

    def run(self) -> None:
        number = 0
        while True:
            number += 1
            name = f"row-{number}"
            try:
                fd = os.open(self._folder / name, os.O_CREAT | os.O_WRONLY, 0o644)
                try:
                    os.write(fd, name.encode())
                    os.fsync(fd)
                finally:
                    os.close(fd)
            except OSError:
                return
            self.names.append(name)


@rotates
def test_what_an_fsync_in_the_image_acknowledged_is_there_after_a_kill() -> None:
    """The cable goes first, so that nothing acknowledged is on one node alone; FARMD_MIRROR_ACK=async must fail."""
    kills = int(os.environ.get("FARMD_MIRROR_KILLS", "2"))
    ack = os.environ.get("FARMD_MIRROR_ACK", "strict")
    with TwoNodes("mik", "--image", "64M", "--ack", ack, tls=False) as nodes:
        begin(nodes)
        primary, other = nodes.one, nodes.two
        for number in range(kills):
            folder = primary.data / f"round-{number}"
            folder.mkdir()
            writer = _Acknowledged(folder)
            writer.start()
            primary.wait("writing", lambda _, writer=writer: len(writer.names) > 20)  # type: ignore[misc]
            nodes.cut()
            time.sleep(0.3)
            primary.kill()
            writer.join(60)
            nodes.mend()
            other.wait("alone", lambda status: not status["peer"]["connected"])
            other.ctl("promote")
            there = other.data / f"round-{number}"
            lost = [name for name in writer.names if not (there / name).exists() or (there / name).read_text() != name]
            assert not lost, f"{len(lost)} of {len(writer.names)} acknowledged files are lost"
            primary.ctl("start")
            other.wait_in_sync()
            primary, other = other, primary


@rotates
def test_nodes_with_exclusions_fail_back_from_the_log_and_compare_all_when_these_change() -> None:
    with TwoNodes("fbx", "--exclude", "*.tmp", "--exclude", "/cache") as nodes:
        one, two = nodes.nodes
        for node in nodes.nodes:
            (node.data / "cache").mkdir()
            (node.data / "cache/own").write_text(f"of node {node.number}")
            (node.data / "own.tmp").write_text(f"of node {node.number}")
        one.ctl("promote", "--accept", "first", "--yes")
        one.wait_in_sync()
        two.wait_in_sync()
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        (one.data / "alone").write_text("x")
        (one.data / "alone.tmp").write_text("x")
        two.ctl("start")
        assert one.wait_in_sync()["last_resync"]["plan"] == "log"
        assert sorted(os.listdir(two.data)) == ["alone", "cache", "own.tmp"]
        assert (two.data / "own.tmp").read_text() == (two.data / "cache/own").read_text() == "of node 2"
        assert one.ctl("verify")["equal"]

        for node in (one, two):
            node.ctl("stop")
            file = node.state / "m/mirror.toml"
            file.write_text(file.read_text().replace("*.tmp", "*.log"))
        for node in (two, one):
            node.ctl("start")
        one.ctl("promote")
        status = one.wait("in sync again", lambda status: bool(status["in_sync"] and status["last_resync"]))
        assert status["last_resync"]["plan"] == "compare"
        assert (two.data / "own.tmp").read_text() == "of node 1"
        assert (two.data / "cache/own").read_text() == "of node 2"
        assert one.ctl("verify")["equal"]
