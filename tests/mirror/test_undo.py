# SPDX-License-Identifier: Apache-2.0
"""A target on ext4 returns to its last consistent state, and what that costs. See also `tests.sim.mirror.undo`."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import subprocess
import time
from datetime import datetime

import pytest

from farmd.base.findings.catalogue.resync import UNDO_LOG_LACKS_ROOM
from farmd.files.copying.walk import walk
from farmd.mirror.resync.round import RoundWork
from tests.mirror.support.disks import write
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.nodes import Failed, TwoNodes, begin, equal, mutated
from tests.mirror.support.operations import Actor, Planner, prepare
from tests.mirror.support.power import VolatileDisk
from tests.mirror.support.sharing import cut_a_resync
from tests.mirror.support.trees import describe, differences
from tests.mirror.support.writing import until
from tests.sim.mirror.undo import UndoHistory, scramble

pytestmark = [pytest.mark.root, pytest.mark.lab]
both_ways = pytest.mark.parametrize("way", ["by_frames", "by_checksums"])
rotates = pytest.mark.rotates(1, group="variants")


@both_ways
def test_the_log_holds_the_changed_blocks_and_neither_new_nor_deleted_files(tmp_path, way):
    def fill(root):
        for name in ("table", "dropped"):
            (root / name).write_bytes(os.urandom(32 << 20))

    with UndoHistory(tmp_path, fill) as history:
        (history.source / "dropped").rename(history.source / "new")
        for _ in range(3):
            with (history.source / "table").open("r+b") as table:
                for offset in (5, 9 << 20, 31 << 20):
                    os.pwrite(table.fileno(), os.urandom(100), offset)
            getattr(history, way)()
        assert differences(history.source, history.target) == []
        assert history.log.stat().st_size < 4 * 65536
        history.roll_back()
        assert differences(history.old, history.target) == []


@both_ways
def test_many_changes_share_a_sync_of_the_log(tmp_path, way, monkeypatch):
    def fill(root, names=("old",)):
        for number in range(200):
            (root / str(number)).mkdir(exist_ok=True)
            for name in names:
                (root / str(number) / name).write_bytes(os.urandom(5000 + len(names)))

    with UndoHistory(tmp_path, fill) as history:
        fill(history.source, ("old", "new"))
        syncs = []
        monkeypatch.setattr(os, "fdatasync", syncs.append)
        if way == "by_frames":
            history.by_frames(RoundWork({b"%d/%s" % (n, name) for n in range(200) for name in (b"old", b"new")}))
        else:
            history.by_checksums()
        assert differences(history.source, history.target) == []
        assert 0 < len(syncs) < 40


@pytest.mark.parametrize("harm", ["printf x | dd of=undo-log bs=1 seek=30000 conv=notrunc", "rm [0-9]*"])
def test_a_rollback_that_cannot_be_complete_changes_nothing(tmp_path, harm):
    with UndoHistory(tmp_path, lambda root: [(root / name).write_text("old" * 30000) for name in "ab"]) as history:
        (history.source / "a").unlink()
        (history.source / "b").write_text("new")
        history.by_frames()
        subprocess.run(["sh", "-c", harm], cwd=history.log.parent, check=True, capture_output=True)
        with pytest.raises(OSError, match=r"damaged|deleted"):
            history.roll_back()
        assert differences(history.source, history.target) == []


@pytest.mark.parametrize(
    ("has_attic", "seed"),
    [(True, None), (False, None), (True, 3660740402)],
    ids=["attic", "no-attic", "a-special-file-loses-a-name"],
)
def test_all_that_the_stream_changes_before_the_resync_is_durable_is_undone(has_attic, seed):
    seed = seed or random.randrange(1 << 32)
    print("seed", seed)
    dice, planner = random.Random(seed), Planner(seed)

    def work(count):
        scramble(pair.mount / "scrambled", dice, count // 10)
        for _ in range(count):
            actor.act(planner.draw())
        actor.close()

    with LogPair() as pair:
        actor = Actor(pair.mount)
        prepare(pair.mount)
        (pair.mount / "scrambled").mkdir()
        work(1500)
        pair.part_in_sync()
        old = describe(pair.copy)
        pair.begin_undo_log(has_attic=has_attic)
        for _ in range(2):
            work(50)
            pair.fail_back()
            work(1000)
            pair.await_acks()
            assert pair.differences() == []
            pair.part()
        assert describe(pair.copy) != old
        for _ in range(2):
            pair.roll_back()
            assert describe(pair.copy) == old


NEVER_DONE_AND_DIES_IN_THE_ROLLBACK = """
import os
from farmd.mirror.protocol import target
from farmd.files.copying.undo.rollback import Rollback

target.on_done = lambda *_: None
Rollback._restore_inode = lambda *_: os._exit(1)
"""


def test_two_directories_come_back_after_both_kinds_of_resync_and_three_power_cuts(tmp_path):
    dice = random.Random(1)
    with TwoNodes("und", disks={2: "512M"}, disk=VolatileDisk, second="ext4") as nodes:
        one, two = begin(nodes)

        def work(count):
            for each in one.directories:
                scramble(each, dice, count)

        work(100)
        began = time.time()
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        ended = time.time()
        old = [describe(each) for each in two.directories]
        for plan in ("log", "compare"):
            work(30)
            with mutated(tmp_path, NEVER_DONE_AND_DIES_IN_THE_ROLLBACK):
                two.start()
            if plan == "compare":
                one.wait("attached", lambda status: status["gate"] == "peer")
                one.ctl("resync", "--no-wait")
            one.wait(
                "attached", lambda status, plan=plan: status["gate"] == "peer" and status["last_resync"]["plan"] == plan
            )
            work(30)
            two.lose_power()
            two.power_on()
        one.kill()
        with mutated(tmp_path, NEVER_DONE_AND_DIES_IN_THE_ROLLBACK):
            two.start()
        status = two.wait("able to return", lambda status: status["has_snapshot"] and status["snapshot"]["at"])
        assert began - 2 <= datetime.fromisoformat(status["snapshot"]["at"]).timestamp() <= ended + 1
        with pytest.raises(Failed):
            two.ctl("promote", "--accept", "stale")
        two.lose_power()
        two.power_on()
        two.start()
        assert [describe(each) for each in two.directories] != old

        two.ctl("promote", "--accept", "stale")

        assert [describe(each) for each in two.directories] == old
        assert two.status()["snapshot"] is None
        until("the logs are gone", lambda: not list(nodes.base.glob("*/.*.farmd-snapshot")))


def _waits(status):
    return UNDO_LOG_LACKS_ROOM.code in [finding["code"] for finding in status["findings"]]


def _run_out_of_room(nodes):
    """Let the undo log of node 2 fill its disk in the middle of a resync. Returns the table that node 2 had before."""
    one, two = begin(nodes)
    old = os.urandom(50 << 20)
    write(one.data / "table", old)
    two.ctl("stop")
    one.wait("alone", lambda status: status["gate"] == "alone")
    write(one.data / "table", os.urandom(50 << 20))
    disk = os.statvfs(two.home)
    write(two.home / "ballast", bytes(disk.f_bavail * disk.f_frsize - (35 << 20)))
    two.ctl("start")
    status = two.wait("waiting for room", _waits)
    assert status["half_synced"]
    assert status["snapshot"] is not None
    values = next(finding["values"] for finding in status["findings"] if finding["code"] == UNDO_LOG_LACKS_ROOM.code)
    assert values["place"].endswith(".data.farmd-snapshot")
    assert values["needed"].endswith("B")
    one.wait("told why", lambda status: status["resync_lacks_room"] and values["place"] in status["trouble"])
    return old


@pytest.mark.parametrize("way_on", ["room", "give-up"])
@rotates
def test_a_resync_whose_undo_log_runs_out_of_room_waits_until_a_person_acts(way_on):
    with TwoNodes("unr", disks={2: "192M"}) as nodes:
        _run_out_of_room(nodes)
        if way_on == "room":
            (nodes.two.home / "ballast").unlink()
        else:
            nodes.two.wait("a target", lambda status: status["role"] == "target" and _waits(status))
            nodes.two.ctl("resync", "--give-up")
        equal(nodes, nodes.one)
        status = nodes.two.status()
        assert not _waits(status)
        assert ("mirror.snapshot-lost" in nodes.two.log(1 << 20)) == (way_on == "give-up")


@rotates
def test_a_standby_that_waits_for_room_still_has_its_last_whole_replica_when_the_primary_dies():
    with TwoNodes("unw", disks={2: "192M"}) as nodes:
        old = _run_out_of_room(nodes)
        nodes.one.kill()
        nodes.two.wait("alone", lambda status: status["has_snapshot"])
        nodes.two.ctl("promote", "--accept", "stale")
        assert (nodes.two.data / "table").read_bytes() == old
        assert not _waits(nodes.two.status())


@rotates
def test_a_removed_mirror_leaves_its_last_consistent_state():
    with TwoNodes("unm", rate_bytes_s=1_000_000, slowdown=0) as nodes:
        files = cut_a_resync(nodes)
        nodes.two.ctl("stop")
        nodes.two.ctl("remove", "--force")
        assert {path.name: path.read_bytes() for path in nodes.two.data.iterdir()} == files
        assert list(nodes.two.home.glob(".data.*")) == []


@rotates
def test_a_snapshot_of_an_older_release_is_restored():
    """Release f4aa1ade kept a copy of the tree, and its fingerprint."""
    with TwoNodes("uno", rate_bytes_s=1_000_000, slowdown=0) as nodes:
        two = nodes.two
        files = cut_a_resync(nodes)
        two.ctl("stop")
        shutil.rmtree(place := two.home / ".data.farmd-snapshot/farmd-files")
        place.mkdir()
        for name, data in files.items():
            write(place / name, data)
        facts = "".join(
            f"{path}\0{(st.st_ino, st.st_mode, st.st_size, st.st_mtime_ns, st.st_ctime_ns)}"
            for path, st in [("", place.stat()), *walk(place)]
        )
        write(two.state / "m/snapshot.sum", hashlib.blake2b(facts.encode()).digest())
        two.ctl("start")
        two.ctl("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in two.data.iterdir()} == files
