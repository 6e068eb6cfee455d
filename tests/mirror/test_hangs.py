# SPDX-License-Identifier: Apache-2.0
"""What once stopped a mirror for good: a deadlock, folders that a user has nested without limit, a slow snapshot."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.files.handles import scoped
from farmd.base.files.walk import names_below
from farmd.config.mirror.reader import WANTED
from farmd.files.copying.beneath import handle_of, remove_tree
from farmd.mirror.activitylog.extents import Extent, ExtentKind
from farmd.mirror.activitylog.inode_paths import hides_unreadable
from farmd.mirror.datapath.guard_mounts import is_guarded
from tests.health import unhealthy
from tests.mirror.support.disks import write
from tests.mirror.support.hangs import (
    SLOW_LAST_PASS,
    frozen,
    silent,
    takes_over,
)
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated
from tests.mirror.support.power import VolatileDisk
from tests.mirror.support.sharing import DISKS, Btrfs, run
from tests.mirror.support.writing import until
from tests.support.checksum.long_paths import link_in_the_deepest_directory

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(3, group="variants")

DEADLOCK_S = 8
"""What the agent makes of the times in `impatient`."""

LOCKS_TWICE = """
from farmd.mirror.activitylog.log_manager import LogManager

def _apply(keeper, event, apply=LogManager._apply):
    if event.name == b"deadly":
        keeper._lock.acquire()
    return apply(keeper, event)

LogManager._apply = _apply
"""


def impatient(tag: str) -> TwoNodes:
    return TwoNodes(tag, disks={1: "128M"}, peer_timeout_s=1.0, disk_timeout_s=36, hold_s=2.0, freeze_s=1.0)


@rotates
def test_a_primary_whose_data_path_is_deadlocked_steps_down(tmp_path: Path) -> None:
    with ThreadPoolExecutor(1) as program, mutated(tmp_path, LOCKS_TWICE), impatient("hdl") as nodes:
        one, two = begin(nodes)
        write(one.data / "before", b"committed")
        hanging = program.submit((one.data / "deadly").mkdir)
        assert isinstance(hanging.exception(6 * DEADLOCK_S), OSError)
        one.wait("naming the way out", lambda status: "promote the other node" in status["trouble"])
        assert "is deadlocked" in one.log()
        two.ctl("promote")
        assert (two.data / "before").read_bytes() == b"committed"


@rotates
def test_a_data_path_that_waits_for_its_disk_is_not_taken_for_deadlocked() -> None:
    """One thread waits to write the journal. The others sleep on locks meanwhile."""
    with ThreadPoolExecutor(1) as program, impatient("hsd") as nodes:
        one, _ = begin(nodes)
        data_path, new = one.data_path_pid(), one.data / "new"
        run("fsfreeze", "--freeze", one.home)
        try:
            waiting = program.submit(new.mkdir)
            time.sleep(2 * DEADLOCK_S)
            assert not waiting.done()
            assert str(one.state) in one.wait("told of it", lambda status: "hangs" in status["trouble"])["trouble"]
        finally:
            run("fsfreeze", "--unfreeze", one.home)
        waiting.result(60)
        assert one.data_path_pid() == data_path
        equal(nodes, one)
        one.wait("rid of it", lambda status: "hangs" not in status["trouble"])  # The agent looks once a second.


@rotates
def test_a_primary_tells_that_its_data_disk_hangs_and_that_it_answers_again() -> None:
    """The activity log is on another disk, so the data path answers the agent all the time."""
    with (
        ThreadPoolExecutor(1) as program,
        TwoNodes("hdh", second="ext4", peer_timeout_s=2.0, disk_timeout_s=72) as nodes,
    ):
        one, _ = begin(nodes)
        (one.state / "m" / WANTED).touch()  # Only then does `farmctl status` judge the mirror.

        def told() -> list[str]:
            return [each["type"] for each in one.status()["events"] if each["type"].startswith("mirror.disk-")]

        @contextmanager
        def hanging(name: str) -> Iterator[None]:
            with frozen(one):
                waiting = program.submit((one.wal / name).mkdir)
                yield
                assert not waiting.done()
            waiting.result(60)

        with hanging("busy"):
            time.sleep(2)
        assert told() == []
        with hanging("hangs"):
            trouble = one.wait("told of it", lambda status: status["has_disk_trouble"])["trouble"]
            assert f"{one.wal} hangs" in trouble
            assert "After 72 s this node hands over to the peer (10.93.0.2) by itself" in trouble
            nodes.two.wait("told of it", lambda status: "the disk of the peer (10.93.0.1) hangs" in status["trouble"])
            one.ctl("status", "--check", code=3)
            assert unhealthy(one.api().status().data) == [f"mirror m: {trouble}"]
        one.wait("healthy again", lambda status: not status["trouble"])
        assert told() == ["mirror.disk-hangs", "mirror.disk-answers"]
        equal(nodes, one)


@pytest.mark.parametrize("by", ["itself", "swap"])
@pytest.mark.rotates(1)
def test_a_primary_whose_disk_stays_frozen_hands_over_and_follows_when_it_thaws(by: str) -> None:
    with (
        ThreadPoolExecutor(1) as program,
        TwoNodes(
            "hho", second="ext4", peer_timeout_s=2.0, disk_timeout_s=8 if by == "itself" else 72, arbiter="operator"
        ) as nodes,
    ):
        one, two = begin(nodes)
        write(one.wal / "table", b"committed")
        with frozen(one):
            waiting = program.submit(write, one.wal / "never committed", b"x")
            if by == "swap":
                one.wait("told of it", lambda status: "switchover m --force" in status["trouble"])
                for verb in ("swap", "demote", "stop"):
                    assert "With --force" in one.refused(verb)
                assert "the last writes may be missing" in one.ctl("swap", "--force")["text"]
            takes_over(nodes, waiting)
            assert is_guarded(one.places["wal"])
            assert "disk hangs" in one.refused("promote", "--accept", "inconsistent")
            two.wait("saying why it is alone", lambda status: "the disk of the peer (10.93.0.1) hangs" in status["why"])
            assert one.status()["consistent"], "a resync has begun while the old data path may still write"
        equal(nodes, two)
        assert [path.name for path in one.wal.iterdir()] == ["table"]
        assert two.status()["last_resync"]["plan"] == "log"
        one.wait("well", lambda status: not status["trouble"])


@pytest.mark.parametrize("options", [(), ("--image", "64M")], ids=["files", "image"])
@rotates
def test_a_primary_whose_only_disk_answers_nothing_hands_over(options: tuple[str, ...]) -> None:
    with (
        ThreadPoolExecutor(1) as program,
        TwoNodes("hhs", *options, disks={1: "256M"}, disk=VolatileDisk, peer_timeout_s=2.0, disk_timeout_s=8) as nodes,
    ):
        begin(nodes)
        table = nodes.one.data / "table"
        write(table, b"committed")
        with silent(nodes.one):
            takes_over(nodes, program.submit(write, table.with_name("never committed"), b"x"))
        nodes.one.wait("secondary", lambda status: status["role"] == "secondary")
        assert nodes.two.ctl("verify")["equal"]


SLOW_SEARCH = """
import asyncio, time
from farmd.mirror.node.local.child import ChildProcess
from farmd.mirror.node.local.journal import NodeJournal

def paths_that_differ(journal, root, search=NodeJournal.paths_that_differ):
    time.sleep(8)
    return search(journal, root)

async def do(child, verb, *fds, do=ChildProcess.do, **order):
    answer, _ = await asyncio.gather(do(child, verb, *fds, **order), asyncio.sleep(2.5 * (verb == "confine")))
    return answer

NodeJournal.paths_that_differ, ChildProcess.do = paths_that_differ, do
"""


@rotates
def test_everything_is_compared_if_the_target_searches_its_replica_for_too_long(tmp_path: Path) -> None:
    """Its receiving process starts slowly, too, as on a busy server."""
    with mutated(tmp_path, SLOW_SEARCH), TwoNodes("hss") as nodes:
        one, two = begin(nodes)
        one.ctl("demote")  # Its checkpoint empties the log.
        two.ctl("stop")
        one.ctl("promote")
        write(one.data / "table", b"committed")
        two.ctl("start")
        status = one.wait("through", lambda status: status["in_sync"] or "the resync failed" in status["trouble"])
        assert status["in_sync"], status["trouble"]
        assert status["last_resync"]["plan"] == "compare"
        equal(nodes, one)


@rotates
def test_the_search_for_an_unreadable_folder_lists_only_folders_with_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each failback after an rmdir would read the names of all files."""
    with TwoNodes("hsl", second="ext4") as nodes:
        top = nodes.one.places["wal"].parent / "tree"
        for name in ("a/leaf", "leaf", "gone"):
            (top / name).mkdir(parents=True)
        with scoped(os.open(top, os.O_RDONLY)) as root:
            with scoped(os.open(top / "gone", os.O_PATH)) as fd:
                gone = Extent(ExtentKind.NAMES, handle_of(fd, 0))
            (top / "gone").rmdir()
            with monkeypatch.context() as patch:
                patch.setattr(os, "scandir", scandir := Mock(wraps=os.scandir))
                assert not hides_unreadable(root, [gone], {})
        assert scandir.call_count == 2


def nest(top: Path, depth: int) -> None:
    top.mkdir()
    fd = os.open(top, os.O_RDONLY)
    for _ in range(depth):
        with scoped(fd) as above:
            os.mkdir("d", dir_fd=above)
            fd = os.open("d", os.O_RDONLY, dir_fd=above)
    os.close(fd)


def test_a_resync_removes_folders_however_deep_they_are_nested() -> None:
    with LogPair() as pair:
        (pair.mount / "gone").mkdir()
        pair.fail_back()
        pair.part()
        nest(pair.copy / "gone/nest", 1100)  # as if it had been replicated, which takes long
        (pair.mount / "gone").rmdir()
        pair.fail_back()
        assert not (pair.copy / "gone").exists()


@pytest.mark.parametrize("depth", [20, 128], ids=["too long to open", "too long to compare"])
@rotates
def test_a_resync_that_a_long_path_holds_up_names_it_and_the_way_out(depth: int) -> None:
    """The data path must search for the name that a file has left."""
    with TwoNodes("hlp") as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        write(one.data / "near", b"x")
        link_in_the_deepest_directory(one.data, one.data / "near", depth)
        (one.data / "near").unlink()
        two.ctl("start")
        trouble = one.wait("held up", lambda status: "the resync failed" in status["trouble"])["trouble"]
        assert "d" * 100 in trouble
        assert "On the primary, shorten that path" in trouble
        remove_tree(one.data / ("d" * 255))
        equal(nodes, one)


def test_nested_folders_are_walked_and_removed(tmp_path: Path) -> None:
    """As for a snapshot, a trial and an image."""
    nest(tmp_path / "nest", 1100)
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept/file").touch()
    (tmp_path / "nest/d/link").symlink_to(tmp_path / "kept")
    assert sum(1 for _ in names_below(tmp_path / "nest")) == 1101
    remove_tree(tmp_path / "nest")
    assert [path.name for path in sorted(tmp_path.rglob("*"))] == ["kept", "file"]


SLOW_SNAPSHOT = """
import time
from farmd.mirror.node.local import snapshot

def make(*values, make=snapshot.SnapshotFiles.make):
    time.sleep(3 * snapshot._WAIT_S)
    make(*values)

snapshot.SnapshotFiles.make = make
"""


@rotates
def test_a_resync_begins_although_its_snapshot_takes_long(tmp_path: Path) -> None:
    """As on a busy disk. The primary tries again meanwhile, and no try may begin the snapshot anew."""
    with mutated(tmp_path, SLOW_SNAPSHOT), TwoNodes("hss", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        write(one.data / "meanwhile", b"committed")
        two.ctl("start")
        equal(nodes, one)
        until("the snapshot is gone", lambda: not (two.home / ".data.farmd-snapshot").exists())


@rotates
def test_a_slow_last_pass_gets_more_time_up_to_a_limit_and_programs_write_between_the_tries(tmp_path: Path) -> None:
    delay = tmp_path / "delay"
    delay.write_text("600")
    with mutated(tmp_path, SLOW_LAST_PASS.format(delay=str(delay))), TwoNodes("hlp", freeze_s=0.5) as nodes:
        one = nodes.one
        one.ctl("promote", "--accept", "first", "--yes")

        def limits() -> list[str]:
            return re.findall(r"its last pass took longer than (\S+) s", one.log(1 << 20))

        def writes_until_the_fifth_try_has_failed() -> bool:
            (one.data / f"after {len(limits())} tries").write_text("thawed")
            return len(limits()) >= 5

        until("five tries have failed", writes_until_the_fifth_try_has_failed)
        assert limits()[:5] == ["0.5", "1", "2", "4", "4"]
        assert len(list(one.data.iterdir())) >= 4
        delay.write_text("1")
        equal(nodes, one)


@rotates
def test_both_nodes_name_the_frozen_disk_of_the_secondary() -> None:
    with TwoNodes("hfs", second="ext4", peer_timeout_s=2.0) as nodes:
        one, two = begin(nodes)
        with frozen(two):
            write(one.wal / "table", b"committed")
            here = two.wait("naming its disk", lambda status: "disk hangs" in status["why"])
            assert str(two.places["wal"]) in here["trouble"]
            there = one.wait("naming that disk", lambda status: "hangs" in status["why"])
            assert "hangs" in there["trouble"]
            two.wait("connected", lambda status: status["peer"]["connected"])
        equal(nodes, one)
        for node in nodes.nodes:
            node.wait("rid of it", lambda status: not status["has_disk_trouble"])
