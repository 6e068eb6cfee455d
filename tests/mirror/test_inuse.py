# SPDX-License-Identifier: Apache-2.0
"""What holds a directory's files without an ordinary descriptor, and a mount that somebody ends by force."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import Refused
from farmd.config.mirror.reader import WANTED, Directory, MirrorConfig, save
from farmd.daemon.mirrors.manager import Mirrors
from farmd.mirror.datapath import guard_mounts, in_use
from farmd.mirror.datapath.kernel_mounts import mounted_in, top, unmount_all
from farmd.mirror.datapath.mount_places import BACKING
from farmd.mirror.datapath.mount_places import mounts as mounts_of
from tests.mirror.support.nodes import TwoNodes, begin, equal
from tests.mirror.support.sharing import run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")

_BEFORE = """
import ctypes, os, sys, threading, time
c, data, other = ctypes.CDLL(None), *sys.argv[1:]
def sh(words): assert os.system(words) == 0
def stay(): print("holds", flush=True); time.sleep(300)
def apart(flag, do): threading.Thread(target=lambda: (c.unshare(flag), do(), stay())).start(); time.sleep(300)
def contain(source): c.unshare(0x20000); sh(f"mount --make-rprivate /; mount --bind '{source}' {other}")
upper = f"upperdir={data}/sub,workdir={data}/work"
def overlay(): sh(f"mount -t overlay -o 'lowerdir=/usr/share,{upper}' x {other}")
def rootless():
    assert c.unshare(0x10020000) == 0
    for name, text in ("setgroups", b"deny"), ("uid_map", b"0 0 1"), ("gid_map", b"0 0 1"):
        os.write(os.open(f"/proc/self/{name}", os.O_WRONLY), text)
def hide(place): sh(f"mount -t tmpfs x '{place}' && mkdir '{place}/sub' '{place}/work'")
def map_file(): fd = os.open(f"{data}/file", os.O_RDWR); c.mmap(None, 4096, 3, 1, fd, 0); os.close(fd)
"""
_PROGRAMS = {
    "a map": "map_file()",
    "its executable": "os.execv(f'{data}/sh', ['sh', '-c', 'echo holds; read line'])",
    "its root": "os.chroot(data)",
    "a thread's descriptor": "apart(0x400, lambda: os.open(f'{data}/file', os.O_RDWR))",
    "a thread's working directory": "apart(0x200, lambda: os.chdir(data))",
    "a map after its first thread": (
        "map_file(); threading.Thread(target=lambda: (time.sleep(1), stay())).start(); c.pthread_exit(None)"
    ),
    "a container's file": "contain(f'{data}/..'); os.open(f'{other}/my data/file', os.O_RDWR)",
    "a container's idle volume": "contain(f'{data}/sub')",
    "a volume at a path that has the directory's in it": (
        "os.makedirs(other + data); other = repr(other + data); contain(data)"
    ),
    "an overlay": "contain(other); sh(f\"mount -t overlay -o 'lowerdir=/etc,{upper}' x {other}\")",
    "a rootless overlay": "rootless(); overlay()",
    "an overlay as its root": "rootless(); overlay(); os.chroot(other)",
    "an overlay whose upper directory is hidden": "rootless(); overlay(); hide(data)",
    "a hidden overlay": "rootless(); overlay(); hide(other)",
    "a part of an overlay": "rootless(); overlay(); sh(f'mount --bind {other}/doc {other}')",
}
_HARMLESS = {
    "an overlay on other files at the same path": "rootless(); hide(data); overlay()",
    "an overlay on other files that had the same path": "rootless(); hide(data); overlay(); sh(f'umount -l {data!r}')",
    "a file that a link leads to": "os.open(f'{data}/other/file', os.O_RDWR | os.O_CREAT)",
    "a read-only volume": "contain(data); sh(f'mount -o remount,bind,ro {other}'); os.chdir(other)",
    "a mount of the folder above": "contain(f'{data}/..')",
    "a service that systemd lets write there": "other = repr(data); contain(data)",
    "a mount with a carriage return": "contain(other); sh(f'mkdir {other}/a\\rb; mount -t tmpfs x {other}/a\\rb')",
}


@contextmanager
def _program(lines: str, data: Path, other: Path) -> Iterator[str]:
    """Run a program that is no child of this process, which plays the agent. Yields how a refusal names it."""
    script = f"{_BEFORE}\nprint(os.getpid(), flush=True)\n{lines}\nstay()"
    words = ["timeout", "300", sys.executable, "-c", script, str(data), str(other)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        try:
            pid = int(program.stdout.readline())
            assert program.stdout.readline() == "holds\n"
            yield f"(pid {pid})"
        finally:
            program.terminate()


@contextmanager
def _loop(file: Path) -> Iterator[str]:
    device = subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip()
    try:
        yield f"the loop device {device} on {file}"
    finally:
        run("losetup", "--detach", device)


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    """A directory on an ext4. The folders `other` and `folder` lie beside it."""
    disk, image = tmp_path / "disk", tmp_path / "image"
    disk.mkdir()
    run("mkfs.ext4", "-q", image, "16M")
    run("mount", "-o", "loop", image, disk)
    try:
        for name in ("my data/sub", "my data/work", "other", "folder"):
            (disk / name).mkdir(parents=True)
        (disk / "my data/file").write_bytes(bytes(1 << 20))
        (disk / "my data/other").symlink_to(disk / "other")
        run("cp", "/bin/sh", disk / "my data/sh")
        yield disk / "my data"
    finally:
        guard_mounts.close_replicas(disk / "folder")
        for place in reversed(mounted_in(disk)):
            unmount_all(place)


def _refusal(data: Path) -> str:
    """Take the steps of a start. Returns why it is refused, or ""."""
    config = MirrorConfig("m", "ab" * 16, 1, (Directory(str(data)),), "192.0.2.1:7800", "192.0.2.2:7800", keys="/keys")
    try:
        for step in (guard_mounts.guard, guard_mounts.open_replicas, guard_mounts.refuse_if_inside):
            step(config, data.with_name("folder"))
    except Refused as error:
        return str(error)
    return ""


@pytest.mark.parametrize("what", _PROGRAMS)
def test_a_start_names_a_program_that_holds(data: Path, what: str) -> None:
    with _program(_PROGRAMS[what], data, data.with_name("other")) as name:
        assert name in _refusal(data)
    assert _refusal(data) == ""


@pytest.mark.parametrize("what", _HARMLESS)
def test_a_start_is_not_refused_for(data: Path, what: str) -> None:
    with _program(_HARMLESS[what], data, data.with_name("other")):
        assert _refusal(data) == ""


def test_a_start_is_not_refused_for_its_own_replica_in_the_namespace_of_a_sandboxed_service(data: Path) -> None:
    """Under systemd all mounts are shared, and a service such as logind gets each new one as it was attached."""
    run("mount", "--make-shared", data.parent)
    with _program("c.unshare(0x20000); sh('mount --make-rslave /')", data, data.with_name("other")):
        assert _refusal(data) == ""


def test_a_stopped_mirror_leaves_no_mount_in_a_sandboxed_service_that_started_after_it(data: Path) -> None:
    """Such a mount keeps the file system in use after `umount`, so a failed Btrfs cannot be mounted again."""
    folder = data.with_name("folder")
    run("mount", "--make-shared", data.parent)
    assert _refusal(data) == ""
    with _program("c.unshare(0x20000); sh('mount --make-rslave /')", data, data.with_name("other")) as name:
        mounts = Path("/proc", name.strip("(pid )"), "mountinfo")
        assert str(mounts_of(folder) / BACKING) in mounts.read_text()
        guard_mounts.close_replicas(folder)
        assert str(folder) not in mounts.read_text()


def test_a_start_names_what_the_kernel_holds(data: Path) -> None:
    other = data.with_name("other")
    with _loop(data / "file") as name:
        assert name in _refusal(data)

    run("mount", "-t", "overlay", "-o", f"lowerdir=/etc,upperdir={data}/sub,workdir={data}/work", "overlay", other)
    assert f"the overlay at {other}" in _refusal(data)
    run("umount", other)

    run("mkswap", data / "file")
    run("swapon", data / "file")
    try:
        assert f"the swap file {data}/file" in _refusal(data)
    finally:
        guard_mounts.close_replicas(data.with_name("folder"))
        unmount_all(data)
        run("swapoff", data / "file")

    run("mount", "--bind", data, other)
    with _loop(other / "file") as name:
        assert name in _refusal(data)
    assert f"the mount at {other}" in _refusal(data)
    assert guard_mounts.is_guarded(data), "an idle mount must not leave the directory open to a database at boot"
    run("umount", other)
    assert _refusal(data) == ""


@rotates
def test_a_swap_names_a_loop_device_and_a_map() -> None:
    with TwoNodes("mhl") as nodes:
        one, _ = begin(nodes)
        (one.data / "file").write_bytes(bytes(1 << 20))
        with _loop(one.data / "file") as loop, _program("map_file()", one.data, one.home) as program:
            said = " ".join(one.refused("swap").split())
            assert loop in said
            assert program in said
        one.ctl("swap")
        equal(nodes, nodes.two)


@pytest.mark.parametrize("options", [(), ("--image", "32M")], ids=["files", "image"])
@rotates
def test_a_primary_whose_file_system_is_ended_by_force_steps_down_and_can_serve_again(options: tuple[str, ...]) -> None:
    with TwoNodes("mhf", *options) as nodes:
        one, _ = begin(nodes)
        place, point = one.places["data"], one.point
        target = point if options else place
        ways = [
            f"cd {target}; umount -f {target}",
            f"umount -f {target}",
            "unshare --mount sh -c 'mount -t fusectl none /mnt; echo 1 >/mnt/{minor}/abort'",
        ]
        for number, way in enumerate(ways):
            (place / "rows").write_text(str(number))
            run("sync", place / "rows", place)
            subprocess.run(way.format(minor=top(point).device.partition(":")[2]), shell=True, check=False)
            status = one.wait("told of it", lambda status: "umount -f" in status["trouble"])
            assert status["role"] != "primary"
            one.ctl("promote")
            assert (place / "rows").read_text() == str(number)
            one.wait_in_sync()
        one.ctl("swap")
        assert (nodes.two.data / "rows").read_text() == str(len(ways) - 1)


@pytest.mark.parametrize("options", [(), ("--image", "32M")], ids=["files", "image"])
@rotates
def test_a_primary_whose_directory_is_remounted_read_only_steps_down(options: tuple[str, ...]) -> None:
    with TwoNodes("mro", *options) as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        for how in ("remount,bind,ro", "remount,ro"):
            run("mount", "-i", "-o", how, place)
            one.wait("told of it", lambda status: status["role"] != "primary" and "read-only" in status["trouble"])
            one.ctl("promote")
            (place / "rows").write_text(how)
            one.wait_in_sync()


@pytest.mark.parametrize("how", ["kill -9", "umount -f"])
@rotates
def test_a_promotion_names_the_programs_that_stayed_in_the_dead_mount(how: str, tmp_path: Path) -> None:
    with TwoNodes("mdm") as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        with _program("os.chdir(data)", place, tmp_path) as stayed, _program("", place, tmp_path) as unrelated:
            if how == "kill -9":
                one.kill()
                one.start()
            else:
                subprocess.run(["umount", "-f", place], check=False)
            one.wait("waiting", lambda status: status["role"] == "waiting" and status["peer"]["connected"])
            said = one.ctl("promote")["stderr"]
            assert stayed in said
            assert unrelated not in said
            assert "Restart" in said


def test_a_program_cannot_send_control_characters_to_roots_terminal_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "comm").write_text("a\x1b[2J\nb\n")
    assert in_use._name(tmp_path).startswith("a?[2J?b (pid ")


def test_status_names_who_has_the_most_descriptors_if_a_start_takes_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.host.progress.QUIET_S", 0.01)
    monkeypatch.setattr(in_use, "_MANY_DESCRIPTORS", 900)
    config = MirrorConfig("m", "ab" * 16, 1, (Directory("/data"),), "192.0.2.1:7800", "192.0.2.2:7800", keys="/keys")
    save(tmp_path / "m", config)
    (tmp_path / "m" / WANTED).touch()

    async def why() -> str:
        launcher = AsyncMock(last_words=AsyncMock(return_value=None), used_ns=AsyncMock(return_value=0), see_log=str)
        mirrors = Mirrors(tmp_path, launcher, Mock())
        mirrors._process("m")._check = lambda: None
        await mirrors._process("m").try_to_start()
        return str((await mirrors.status("m"))["why"])

    with _program("os.setuid(4713); [os.dup(0) for _ in range(900)]", tmp_path, tmp_path) as name:
        monkeypatch.setattr(in_use, "_processes", lambda: [Path("/proc", name.strip("(pid )"))])
        said = asyncio.run(why())
    assert (name in said, "user 4713" in said) == (True, True), said
    assert asyncio.run(why()).endswith("has done no work for 0.01 s")
