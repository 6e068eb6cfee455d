# SPDX-License-Identifier: Apache-2.0
"""A mounted mirror answers as a plain directory does, operation by operation, and the copy ends up equal."""

from __future__ import annotations

import errno
import itertools
import mmap
import os
import resource
import struct
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.base.files.durable import exchange
from farmd.base.files.handles import scoped
from farmd.files.copying.native import excludes
from tests.checksum.rig import disk
from tests.mirror.support.operations import (
    BEYOND,
    Actor,
    Planner,
    compare_with_plain,
    copy_file_range,
    name_fd,
    prepare,
)
from tests.mirror.support.pair import DEADLINE_S, EngineError, Pair
from tests.mirror.support.trees import differences

pytestmark = pytest.mark.root

OPERATIONS = 1500
DRAWN = [int(seed) for seed in os.environ.get("FARMD_MIRROR_SEED", "").split()]
"""`make mirror` draws this seed anew for each run, and prints it."""


def seeds(count: int) -> list[object]:
    """Fixed seeds, which rotate, and the drawn one, which always runs."""
    fixed = range(int(os.environ.get("MIRROR_SEEDS", count)))
    return [*(pytest.param(seed, marks=pytest.mark.rotates(count // 2)) for seed in fixed), *DRAWN]


@pytest.fixture(name="pair")
def _pair() -> Iterator[Pair]:
    with Pair() as pair:
        pair.join()
        yield pair


@pytest.mark.parametrize("seed", seeds(6))
@pytest.mark.parametrize("ack", ["strict", "barrier"])
def test_random_operations_go_as_on_a_plain_directory(seed: int, ack: str) -> None:
    with Pair(ack=ack) as pair:
        pair.join()
        compare_with_plain(pair, seed, OPERATIONS)


@pytest.mark.parametrize("seed", seeds(3))
def test_arguments_that_no_file_can_have_are_refused_as_by_a_plain_directory(seed: int, tmp_path: Path) -> None:
    """And by this side alone: the peer never hears of them."""
    with disk(tmp_path, 256) as folder, Pair(folder) as pair:
        pair.join()
        compare_with_plain(pair, seed, OPERATIONS, wild=True)
        assert [event for event in pair.primary.events if event["type"] == "lost"] == []


def test_a_copy_with_any_ends_goes_as_on_a_plain_directory(tmp_path: Path) -> None:
    """Random operations seldom have two files open that allow a copy. So here every wild argument meets every other."""
    with disk(tmp_path, 256) as folder, Pair(folder) as pair:
        pair.join()
        (plain := pair.base / "plain").mkdir()
        expected, found = actors = Actor(plain), Actor(pair.mount)
        for actor, slot in itertools.product(actors, (0, 1)):
            actor.act(("open", (slot, b"%d" % slot, os.O_RDWR | os.O_CREAT, 0o644, 0), (0, 0)))
            assert actor.act(("write", (slot, 0, b"%d" % slot * 5000), (0, 0))) == 5000
        for ends in itertools.product((0, 1), *[[0, 100, 9999, *BEYOND]] * 3):
            plan = ("copy", (0, *ends), (0, 0))
            assert found.act(plan) == expected.act(plan), plan
        expected.close()
        found.close()
        pair.await_acks()

        assert differences(plain, pair.mount, times=False) == []
        assert differences(pair.backing, pair.copy) == []
        assert [event for event in pair.primary.events if event["type"] == "lost"] == []


@pytest.mark.parametrize("joined", [False, True])
def test_a_write_beyond_any_file_hurts_nobody_else(joined: bool) -> None:
    with Pair() as pair:
        if joined:
            pair.join()
        (pair.mount / "source").write_text("x")
        with (pair.mount / "file").open("wb", buffering=0) as file, (pair.mount / "source").open("rb") as source:
            for beyond in (1 << 45, 1 << 57, (1 << 62) + 1):
                with pytest.raises(OSError, match="File too large"):
                    os.pwrite(file.fileno(), b"x", beyond)
                with pytest.raises(OSError, match="File too large"):
                    os.posix_fallocate(file.fileno(), beyond, 4096)
                with pytest.raises(OSError, match="File too large"):
                    copy_file_range(source.fileno(), file.fileno(), 1, 0, beyond)
        (pair.mount / "other").write_text("goes on")
        if joined:
            pair.await_acks()


def test_a_file_is_not_longer_than_both_file_systems_may_hold() -> None:
    """A tmpfs has no such limit, nor have XFS and Btrfs."""
    with Pair(Path("/dev/shm")) as pair:
        path = pair.mount / "file"
        path.touch()
        os.truncate(path, (1 << 44) - 4096)
        with pytest.raises(OSError, match="File too large"):
            os.truncate(path, 1 << 44)


def test_the_longest_extended_attribute_reaches_the_copy() -> None:
    """ext4, on which the random operations run, refuses it. A tmpfs takes it, as XFS does."""
    with Pair(Path("/dev/shm")) as pair:
        pair.join()
        name, value = "trusted.".ljust(255, "n"), os.urandom(65_536)
        (pair.mount / "file").touch()
        os.setxattr(pair.mount / "file", name, value)
        pair.await_acks()

        assert [os.getxattr(folder / "file", name) for folder in (pair.mount, pair.copy)] == [value, value]


def test_directories_that_are_exchanged_have_the_same_time_in_the_copy(tmp_path: Path) -> None:
    """XFS gives both a new modification time if their parents differ."""
    with disk(tmp_path, 320, ["mkfs.xfs"]) as xfs, Pair(xfs) as pair:
        pair.join()
        one, other = pair.mount / "a/one", pair.mount / "b/other"
        for folder in (one, other):
            folder.mkdir(parents=True)
        pair.await_acks()
        pair.secondary.do("pause", ms=100)  # So the two nodes do not read the same tick of the clock.
        exchange(one, other)
        pair.await_acks()

        assert differences(pair.backing, pair.copy) == []


def test_times_of_every_year_that_a_file_system_has_reach_the_copy(pair: Pair) -> None:
    """Nanoseconds since 1970 in 64 bits end in 2262."""
    for second in (-(2**31), -1, 0, 2**33, 14_000_000_000):
        path = pair.mount / str(second)
        path.touch()
        os.utime(path, ns=(second * 10**9 + 5, second * 10**9 + 7))
    pair.await_acks()
    for path in pair.mount.iterdir():
        assert (pair.copy / path.name).stat().st_mtime_ns == path.stat().st_mtime_ns


def test_a_mount_that_somebody_else_has_a_copy_of_does_not_hold_the_end_up() -> None:
    """A container, or `unshare --mount`, begins with all mounts of its host."""
    with Pair() as pair:
        words = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "echo there; exec sleep 1000"]
        with subprocess.Popen(words, stdout=subprocess.PIPE) as other:
            try:
                assert other.stdout is not None
                assert other.stdout.readline() == b"there\n"
                pair.primary.control.close()
                pair.primary.process.wait(DEADLINE_S)
            finally:
                other.kill()


def test_stores_through_a_shared_mapping_reach_the_copy(pair: Pair) -> None:
    path = pair.mount / "mapped"
    path.write_bytes(bytes(1 << 20))
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as area:
        area[5000:5010] = b"0123456789"
        area.flush()
        area[900_000:900_003] = b"end"
    pair.await_acks()

    assert (pair.copy / "mapped").read_bytes()[5000:5010] == b"0123456789"
    subprocess.run(["sync", path], check=True)
    pair.await_acks()
    assert (pair.copy / "mapped").read_bytes()[900_000:900_003] == b"end"
    assert differences(pair.backing, pair.copy) == []


def test_o_direct_and_o_dsync_writes_reach_the_copy_before_they_return(pair: Pair) -> None:
    fd = os.open(pair.mount / "direct", os.O_CREAT | os.O_RDWR | os.O_DIRECT | os.O_DSYNC)
    area = mmap.mmap(-1, 1 << 20)
    area.write(os.urandom(1 << 20))
    try:
        assert os.pwrite(fd, area, 4096) == 1 << 20
        assert (pair.copy / "direct").read_bytes()[4096:] == area[:]
    finally:
        os.close(fd)


def test_holes_are_found_and_stay_holes_at_the_copy(pair: Pair) -> None:
    with (pair.mount / "sparse").open("w+b", buffering=0) as file:
        file.truncate(64 << 20)
        os.pwrite(file.fileno(), b"x" * 4096, 32 << 20)
        os.fsync(file.fileno())
        assert os.lseek(file.fileno(), 0, os.SEEK_DATA) == 32 << 20
        assert os.lseek(file.fileno(), 32 << 20, os.SEEK_HOLE) == (32 << 20) + 4096
    pair.await_acks()

    assert (pair.copy / "sparse").stat().st_blocks * 512 < 1 << 20
    assert differences(pair.backing, pair.copy) == []


def test_a_strict_write_is_at_the_copy_when_it_returns(pair: Pair) -> None:
    with (pair.mount / "file").open("wb", buffering=0) as file:
        for number in range(50):
            file.write(b"%03d" % number)
            assert (pair.copy / "file").read_bytes()[-3:] == b"%03d" % number


@pytest.mark.parametrize("replaced", [False, True])
def test_an_open_file_that_loses_its_name_lives_on_at_both_ends(pair: Pair, replaced: bool) -> None:
    (pair.mount / "new").write_bytes(b"new")
    with (pair.mount / "gone").open("w+b", buffering=0) as file:
        file.write(b"one")
        (pair.mount / "new").rename(pair.mount / "gone") if replaced else (pair.mount / "gone").unlink()
        for _ in range(20):
            file.write(b"two")
        os.fchmod(file.fileno(), 0o640)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), 100, 0) == b"one" + b"two" * 20
    pair.await_acks()

    assert differences(pair.backing, pair.copy) == []


def test_a_nameless_file_gets_its_name_and_contents_at_the_copy(pair: Pair) -> None:
    fd = os.open(pair.mount, os.O_TMPFILE | os.O_RDWR, 0o600)
    os.write(fd, b"contents")
    name_fd(fd, os.fsencode(pair.mount / "named"))
    os.close(fd)
    pair.await_acks()

    assert (pair.copy / "named").read_bytes() == b"contents"
    assert differences(pair.backing, pair.copy) == []


@pytest.mark.parametrize("change", ["group", "default ACL"])
def test_a_nameless_file_inherits_the_same_at_both_ends_while_its_folder_changes(pair: Pair, change: str) -> None:
    def make() -> None:
        for number in range(1500):
            with scoped(os.open(pair.mount, os.O_TMPFILE | os.O_RDWR, 0o666)) as fd:
                name_fd(fd, os.fsencode(pair.mount / "named" / str(number)))

    (pair.mount / "named").mkdir()
    pair.mount.chmod(0o2755)
    with ThreadPoolExecutor() as pool:
        making, turns = pool.submit(make), itertools.cycle(range(8))
        while not making.done():
            if change == "group":
                os.chown(pair.mount, -1, next(turns))
            else:
                acl = struct.pack("<I" + 3 * "HHi", 2, 0x01, 7, -1, 0x04, next(turns), -1, 0x20, 0, -1)
                os.setxattr(pair.mount, "system.posix_acl_default", acl)
    making.result()
    pair.await_acks()

    assert differences(pair.backing, pair.copy) == []


def _descend(top: Path, name: str, depth: int, *, make: bool) -> int:
    """Open the deepest of `depth` nested folders."""
    fd = os.open(top, os.O_RDONLY)
    for _ in range(depth):
        with scoped(fd) as above:
            if make:
                os.mkdir(name, dir_fd=above)
            fd = os.open(name, os.O_RDONLY, dir_fd=above)
    return fd


def test_a_file_is_made_below_any_number_of_folders_that_the_peer_has_not_heard_of() -> None:
    depth = 60_000
    with Pair(Path("/dev/shm"), peer_ms=600_000) as pair:
        os.close(_descend(pair.backing, "d", depth, make=True))
        with scoped(_descend(pair.copy, "d", depth, make=True)) as there:
            pair.join()
            with scoped(_descend(pair.mount, "d", depth, make=False)) as here:
                os.mknod("file", dir_fd=here)
            pair.await_acks()

            assert os.listdir(there) == ["file"]


def test_the_same_names_are_excluded_below_a_path_of_any_length() -> None:
    name, depth = "d" * 255, 140
    with Pair(excluded=["*.tmp", "/top"]) as pair:
        pair.join()
        with scoped(_descend(pair.mount, name, depth, make=True)) as here:
            for file in ("a.tmp", "top"):
                os.mknod(file, dir_fd=here)
        pair.await_acks()

        with scoped(_descend(pair.copy, name, depth, make=False)) as there:
            assert os.listdir(there) == ["top"]


def test_many_threads_end_with_equal_trees(pair: Pair) -> None:
    def work(number: int) -> None:
        folder = pair.mount / f"t{number}"
        folder.mkdir()
        for step in range(60):
            path = folder / f"f{step % 7}"
            path.write_bytes(os.urandom(3000 * (step % 5 + 1)))
            os.rename(path, folder / f"r{step % 3}")
            with (pair.mount / "shared").open("ab") as shared:
                shared.write(b"%d" % number)
            os.truncate(pair.mount / "shared", 100 + step)
            if step % 9 == 0:
                os.rename(folder, pair.mount / f"moved{number}")
                os.rename(pair.mount / f"moved{number}", folder)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    pair.await_acks()

    assert differences(pair.backing, pair.copy) == []


def test_what_is_excluded_stays_here() -> None:
    with Pair(excluded=["*.tmp", "cache/*", "logs/old"]) as pair:
        pair.join()
        for name in ("cache", "logs", "logs/old", "logs/new"):
            (pair.mount / name).mkdir()
        for name in ("a.tmp", "kept", "cache/x", "logs/old/y", "logs/new/z", "logs/new/b.tmp"):
            (pair.mount / name).write_text(name)
        with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            os.rename(pair.mount / "a.tmp", pair.mount / "a")
        with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            os.link(pair.mount / "kept", pair.mount / "kept.tmp")
        with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            os.rename(pair.mount / "logs", pair.mount / "logs2")
        os.link(pair.mount / "a.tmp", pair.mount / "b.tmp")
        (pair.mount / "a.tmp").unlink()
        subprocess.run(["mv", pair.mount / "cache/x", pair.mount / "x"], check=True)
        pair.await_acks()

        assert [event for event in pair.primary.events if event["type"] == "lost"] == []
        there = sorted(str(path.relative_to(pair.copy)) for path in pair.copy.rglob("*"))
        assert there == ["cache", "kept", "logs", "logs/new", "logs/new/z", "x"]


def test_no_operation_beside_excluded_names_loses_the_peer() -> None:
    patterns = ("c", "/sub/deep", "other/b")
    with Pair(excluded=patterns) as pair:
        pair.join()
        prepare(pair.mount)
        actor, planner = Actor(pair.mount), Planner(2)
        for _ in range(600):
            actor.act(planner.draw())
        actor.close()
        pair.await_acks()
        assert differences(pair.backing, pair.copy, skip=lambda path: excludes(patterns, path)) == []


@pytest.mark.parametrize(("caller", "mode"), [(1000, 0o755), (1001, 0o4755)])
def test_a_chown_that_names_nobody_clears_set_user_id_for_the_owner_only(pair: Pair, caller: int, mode: int) -> None:
    path = pair.mount / f"program-{caller}"
    path.touch()
    os.chown(path, 1000, 1000)
    path.chmod(0o4755)
    subprocess.run(
        ["setpriv", f"--reuid={caller}", f"--regid={caller}", "--clear-groups", "chown", ":", path], check=True
    )
    pair.await_acks()

    assert [(top / path.name).stat().st_mode & 0o7777 for top in (pair.mount, pair.copy)] == [mode, mode]


def test_writing_as_somebody_else_clears_the_set_user_id_bits(pair: Pair) -> None:
    path = pair.mount / "program"
    path.write_bytes(b"x" * 10)
    path.chmod(0o6777)
    subprocess.run(
        ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups", "sh", "-c", f"echo y >>'{path}'"],
        check=True,
    )
    pair.await_acks()

    assert path.stat().st_mode & 0o7777 == 0o777
    assert differences(pair.backing, pair.copy) == []


def test_more_files_than_may_be_open_are_replicated() -> None:
    with Pair() as pair:
        with pytest.raises(EngineError):
            pair.secondary.do("stats")  # it is up, and has set its limits
        pid, limit = pair.secondary.process.pid, resource.RLIMIT_NOFILE
        resource.prlimit(pid, limit, (128, resource.prlimit(pid, limit)[1]))
        pair.join()
        for number in range(200):
            (pair.mount / str(number)).write_text(str(number))
        for number in range(0, 200, 7):
            (pair.mount / str(number)).write_text("again")
        pair.await_acks()
        assert differences(pair.backing, pair.copy) == []
