# SPDX-License-Identifier: Apache-2.0
"""Verify and repair when things go wrong: killed in the middle, and with each of their safeguards taken away.

A mutant is a few lines of Python that run in every process of both nodes before farmd's own; what its safeguard is for
must then be seen to happen.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.base.files.handles import scoped
from tests.mirror.support.nodes import Failed, MirrorNode, TwoNodes, begin, mutated
from tests.mirror.support.power import sync_file_system
from tests.mirror.support.resync import _load
from tests.mirror.support.trees import differences

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(6, group="variants")

MB = 1 << 20
BLOCK = 65_536
FILES, FILE_BYTES = 60, 2 * MB
PATIENT = 60.0
"""freeze_s: a repair is not to be cut short by a busy machine."""


def until(what: str, is_so: Callable[[], bool], within_s: float = 60.0) -> None:
    end = time.monotonic() + within_s
    while not is_so():
        assert time.monotonic() < end, f"not in time: {what}"
        time.sleep(0.002)


# ---- killed in the middle ----


def names(folder: Path) -> list[Path]:
    return [folder / f"file{number:02}" for number in range(FILES)]


def rot(nodes: TwoNodes) -> tuple[list[bytes], list[bytes]]:
    """Every other block of the secondary's files; what is right, and what is there now."""
    for path in names(nodes.two.data):
        with path.open("r+b") as file:
            for block in range(0, FILE_BYTES // BLOCK, 2):
                file.seek(block * BLOCK + 7)
                file.write(b"rotten")
    return [path.read_bytes() for path in names(nodes.one.data)], [path.read_bytes() for path in names(nodes.two.data)]


def mended(folder: Path) -> int:
    """How many files are right at their beginning."""
    count = 0
    for path in names(folder):
        with path.open("rb") as file:
            count += file.read(13)[7:] != b"rotten"
    return count


def never_worse(folder: Path, right: list[bytes], before: list[bytes]) -> None:
    """Each block is as it was, or as it should be."""
    for path, good, bad in zip(names(folder), right, before, strict=True):
        now = path.read_bytes()
        assert len(now) == FILE_BYTES
        for at in range(0, FILE_BYTES, BLOCK):
            block = now[at : at + BLOCK]
            assert block in (good[at : at + BLOCK], bad[at : at + BLOCK]), f"{path} at {at}"


def order_repair(node: MirrorNode) -> threading.Thread:
    """It goes on in a thread; whether it ends well is not its matter."""

    def run() -> None:
        with contextlib.suppress(Failed, FarmError, OSError):
            node.ctl("verify", "--repair")

    thread = threading.Thread(target=run)
    thread.start()
    return thread


def victims(nodes: TwoNodes, who: str) -> list[int]:
    one, two = nodes.nodes
    main, *children = (one if "primary" in who else two).pids()
    if who == "the primary's data path":
        return [int(one.status()["data_path_pid"])]
    if who == "the secondary's confined process":
        return [pid for pid in children if "Seccomp:\t2" in Path(f"/proc/{pid}/status").read_text()]
    return [main, *children] if who.endswith("node") else [main]


def kill_in_a_repair(nodes: TwoNodes, who: str) -> None:
    """The replicas differ, a repair has begun to mend, and its victims die at once."""
    one, two = nodes.nodes
    right, before = rot(nodes)
    dying = victims(nodes, who)
    assert dying
    repair = order_repair(one)
    until("the repair has begun", lambda: mended(two.data) > 0)
    for pid in dying:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    repair.join()
    until("they are gone", lambda: not any(Path(f"/proc/{pid}/exe").exists() for pid in dying))
    never_worse(two.data, right, before)


def recover(nodes: TwoNodes, who: str) -> None:
    """What an operator does then."""
    one, two = nodes.nodes
    if who.startswith("the primary"):
        if "data path" not in who:
            one.ctl("start")
        until("it may be promoted", lambda: promoted(one))
    elif "confined" not in who:
        two.ctl("start")
    one.wait_in_sync()


def promoted(node: MirrorNode) -> bool:
    try:
        node.ctl("promote")
    except Failed as error:
        if error.code not in (7, 8):
            raise
        return False
    return True


WHO = ["the primary node", "the primary's process", "the primary's data path"]
WHO += ["the secondary node", "the secondary's process", "the secondary's confined process"]


@pytest.mark.parametrize("who", WHO)
@rotates
def test_killed_in_the_middle_of_a_repair_it_is_never_worse_and_ends_equal(who: str) -> None:
    with TwoNodes("vkr", freeze_s=PATIENT) as nodes:
        for path in names(nodes.one.data):
            path.write_bytes(os.urandom(FILE_BYTES))
        begin(nodes)
        for _ in range(2):
            kill_in_a_repair(nodes, who)
            recover(nodes, who)
            assert nodes.one.ctl("verify")["equal"]
        assert differences(nodes.one.data, nodes.two.data) == []


@rotates
def test_the_secondary_of_a_repair_that_was_killed_may_lead() -> None:
    """The primary dies in the middle: the other's replica is as good as it was, and leads; then both are equal."""
    with TwoNodes("vks", freeze_s=PATIENT) as nodes:
        one, two = nodes.nodes
        for path in names(one.data):
            path.write_bytes(os.urandom(FILE_BYTES))
        begin(nodes)
        kill_in_a_repair(nodes, "the primary node")
        two.wait("alone", lambda status: not status["peer"]["connected"])
        two.ctl("promote")
        one.ctl("start")
        two.wait_in_sync()
        assert two.ctl("verify")["equal"]
        assert differences(one.data, two.data) == []


@pytest.mark.parametrize("way_out", ["resync", "accept"])
@rotates
def test_a_replica_that_verify_found_different_is_not_promoted_without_a_word(way_out: str) -> None:
    with TwoNodes("vnp") as nodes:
        one, two = nodes.nodes
        (one.data / "table").write_text("right")
        begin(nodes)
        (two.data / "table").write_text("wrong")
        one.ctl("verify", code=3)
        two.wait("knowing it", lambda status: "this replica differs" in status["why"])
        one.ctl("demote")
        two.ctl("stop")
        two.ctl("start")
        two.wait("naming the way out", lambda status: "Promote the peer (10.93.0.1)" in status["why"])
        one.wait("saying the same", lambda status: "Promote server1" in status["why"])
        assert all("cannot know which replica is right" in node.status()["why"] for node in nodes.nodes)
        refusal = two.refused("promote")
        assert "cannot know which replica is right" in refusal
        assert "`farmctl mirror resync m`" in refusal
        assert "--accept stale" in refusal
        if way_out == "resync":
            one.ctl("promote")
            one.ctl("resync", "--no-wait")
            two.wait("rid of the finding", lambda status: not status["trouble"])
            one.wait_in_sync()
            one.ctl("demote")
        two.ctl("promote", *(["--accept", "stale"] if way_out == "accept" else []))
        assert (two.data / "table").read_text() == ("right" if way_out == "resync" else "wrong")


NEVER_BEGINS = """
from farmd.mirror.node.replication.comparisons import Comparisons
Comparisons.verify = lambda self, command: None
"""


@rotates
def test_a_verify_that_loses_the_peer_before_its_first_step_fails(tmp_path: Path) -> None:
    with mutated(tmp_path, NEVER_BEGINS), TwoNodes("vmn") as nodes, ThreadPoolExecutor() as pool:
        begin(nodes)
        verify = pool.submit(nodes.one.ctl, "verify")
        nodes.one.wait("the verify is ordered", lambda status: status["job"] is not None)
        nodes.two.kill()
        with pytest.raises(Failed, match="the peer was lost"):
            verify.result(30)


SLOW_RECHECK = """
import asyncio
from farmd.mirror.node.replication.primary import PrimarySide
from farmd.mirror.node.replication.comparisons import Comparisons
recheck, await_acks = Comparisons._recheck, PrimarySide.await_acks
async def slowly(self, *arguments, **more):
    PrimarySide.await_acks = lambda self, within_s: asyncio.sleep(600)
    try:
        return await recheck(self, *arguments, **more)
    finally:
        PrimarySide.await_acks = await_acks
Comparisons._recheck = slowly
"""


@rotates
def test_a_verify_that_is_too_slow_under_load_says_what_that_means_and_what_to_do(tmp_path: Path) -> None:
    with mutated(tmp_path, SLOW_RECHECK), TwoNodes("vsr", freeze_s=2.0) as nodes:
        one, two = nodes.nodes
        (one.data / "file").write_bytes(b"right")
        begin(nodes)
        (two.data / "file").write_bytes(b"wrong")
        said = " ".join(one.ctl("verify", code=1)["stderr"].split())
        assert "verify of m: some names differed" in said
        assert "comparing them again took over the 2 s for which changes may be frozen" in said
        assert "assume that the replicas may differ. For the next try, let programs write less" in said
        (one.data / "after").write_bytes(b"thawed")


# ---- safeguards taken away ----


ONE_LOOK = """
from farmd.files.copying.checksum import PassMode
from farmd.mirror.node.replication.comparisons import Comparisons
async def find(self, epoch, *, repair):
    return await self._compare_all(PassMode.VERIFY)
Comparisons._find_differences = find
"""
NOT_HELD_BACK = """
from farmd.mirror.node.replication.primary import PrimarySide
async def freeze(self):
    pass
PrimarySide.freeze = PrimarySide.thaw = freeze
"""
NOT_SETTLED = """
from farmd.mirror.node.replication.primary import PrimarySide
async def await_acks(self, within_s):
    pass
PrimarySide.await_acks = await_acks
"""


def false_alarm(nodes: TwoNodes, tries: int = 40, *, may_time_out: bool = False) -> bool:
    """Whether verify calls different what is only being written."""
    with _load(nodes.one.data):
        for _ in range(tries):
            try:
                nodes.one.ctl("verify")
            except Failed as error:
                if error.code == 3:
                    return True
                if not (may_time_out and "comparing them again took over" in error.text):
                    raise
    return False


@pytest.mark.parametrize("lines", [ONE_LOOK, NOT_HELD_BACK], ids=["one look", "not held back"])
@rotates
def test_without_a_recheck_with_changes_frozen_what_is_written_is_called_different(tmp_path: Path, lines: str) -> None:
    with mutated(tmp_path, lines), TwoNodes("vml") as nodes:
        begin(nodes)
        # While changes are not frozen, not all may be acknowledged in time: that is no alarm yet.
        assert false_alarm(nodes, may_time_out=lines == NOT_HELD_BACK)


@pytest.mark.parametrize("is_mutant", [True, False])
@rotates
def test_without_settling_what_is_on_its_way_is_called_different(tmp_path: Path, is_mutant: bool) -> None:
    """Where writes return before the peer has them, that is. With the safeguard there is no alarm."""
    with mutated(tmp_path, NOT_SETTLED if is_mutant else ""), TwoNodes("vms", "--ack", "async") as nodes:
        begin(nodes)
        assert false_alarm(nodes, tries=60 if is_mutant else 4) == is_mutant


BELIEVES_TIMES = """
from farmd.files.copying.checksum import Reads
from farmd.mirror.resync import checksum_pass as bulk
from farmd.mirror.node.replication import comparisons
class Quick:
    QUICK = CONTENTS = Reads.QUICK
comparisons.Reads = Quick
def with_memo(options, memo=None, **more):
    return replace(options, **more)
replace, bulk.replace = bulk.replace, with_memo
"""


def rot_below(nodes: TwoNodes, path: Path, right: bytes, wrong: bytes) -> None:
    """A disk that rots: the bytes change below the file system, which knows nothing of it."""
    disk = nodes.base / "disk2"
    sync_file_system(nodes.two.home)
    at = disk.read_bytes().find(right)
    assert at > 0, "the file's bytes are not on its disk"
    with disk.open("r+b") as file:
        file.seek(at)
        file.write(wrong)
        file.flush()
        os.fsync(file.fileno())

    def is_read_from_the_disk() -> bool:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return file.read().startswith(wrong)

    until("the page cache has forgotten the file", is_read_from_the_disk)


@pytest.mark.parametrize("is_mutant", [True, False])
@rotates
def test_a_verify_that_believes_what_the_kernel_vouches_for_overlooks_a_rotten_disk(
    tmp_path: Path, is_mutant: bool
) -> None:
    lines = BELIEVES_TIMES if is_mutant else ""
    with mutated(tmp_path, lines), TwoNodes("vmb", disks={2: "128M"}) as nodes:
        one, two = nodes.nodes
        right = os.urandom(4096)
        (one.data / "file").write_bytes(right + os.urandom(2 * MB))
        begin(nodes)
        one.ctl("resync")
        rot_below(nodes, two.data / "file", right, b"rotten")
        if is_mutant:
            assert one.ctl("verify")["equal"], "the mutant found it"
            return
        assert [each["path"] for each in one.ctl("verify", code=3)["findings"]] == ["file"]
        one.ctl("verify", "--repair")
        assert (two.data / "file").read_bytes() == (one.data / "file").read_bytes()


NO_NEW_STREAM = """
from farmd.mirror.node.replication.resync import Resync
before = Resync.attach_stream
async def stream(self, tree, epoch, *, anew=False):
    if not anew:
        await before(self, tree, epoch)
Resync.attach_stream = stream
"""


@pytest.mark.parametrize("is_mutant", [True, False])
@rotates
def test_without_a_new_stream_a_repaired_file_gets_no_more_writes(tmp_path: Path, is_mutant: bool) -> None:
    """The old one writes to the inode that the repair replaced."""
    with mutated(tmp_path, NO_NEW_STREAM if is_mutant else ""), TwoNodes("vmn") as nodes:
        one, two = begin(nodes)
        with (one.data / "file").open("wb", buffering=0) as file:
            file.write(b"before")
            (two.data / "file").unlink()
            (two.data / "file").mkdir()
            one.ctl("verify", "--repair")
            assert (two.data / "file").read_bytes() == b"before"
            file.write(b" after")
        if is_mutant:
            lost = "lost" in str(one.status()["events"])
            assert lost or (two.data / "file").read_bytes() == b"before", "the old stream reached the new inode"
        else:
            assert (two.data / "file").read_bytes() == b"before after"
            assert one.ctl("verify")["equal"]


NO_RESYNC_BEHIND = """
from farmd.mirror.node.replication.comparisons import Comparisons
Comparisons._repair_is_open = property(lambda self: False, lambda self, value: None)
from farmd.mirror.node.local.journal import NodeJournal
NodeJournal.set_must_compare_all = lambda self: None
"""
NOTHING_NOTED = """
from farmd.mirror.node.local.journal import NodeJournal
NodeJournal.set_must_compare_all = lambda self: None
"""


@pytest.mark.parametrize(
    ("lines", "who"),
    [(NO_RESYNC_BEHIND, "the secondary's confined process"), (NOTHING_NOTED, "the primary node")],
    ids=["no resync is ordered", "nothing is noted on disk"],
)
@rotates
def test_without_a_resync_behind_a_repair_that_was_cut_the_replicas_stay_different(
    tmp_path: Path, lines: str, who: str
) -> None:
    with mutated(tmp_path, lines), TwoNodes("vmc", freeze_s=PATIENT) as nodes:
        for path in names(nodes.one.data):
            path.write_bytes(os.urandom(FILE_BYTES))
        begin(nodes)
        for _ in range(5):
            kill_in_a_repair(nodes, who)
            recover(nodes, who)
            if differences(nodes.one.data, nodes.two.data, times=False):
                return
        raise AssertionError("no repair was cut in its middle")


@rotates
def test_a_missing_symbolic_link_is_not_blamed_on_the_primarys_disk() -> None:
    with TwoNodes("vsl") as nodes:
        one, two = nodes.nodes
        (one.data / "link").symlink_to("elsewhere")
        begin(nodes)
        (two.data / "link").unlink()
        assert one.ctl("verify", code=3)["counters"]["errors"] == 0
        one.ctl("verify", "--repair")
        assert os.readlink(two.data / "link") == "elsewhere"


@rotates
def test_verify_does_not_call_equal_what_lies_too_deep_to_be_compared() -> None:
    with TwoNodes("mvd") as nodes:
        begin(nodes)
        fd = os.open(nodes.one.data, os.O_RDONLY)
        for _ in range(140):
            with scoped(fd) as above:
                os.mkdir("d" * 250, dir_fd=above)
                fd = os.open("d" * 250, os.O_RDONLY, dir_fd=above)
        os.fsync(fd)  # Folders that are still on their way are findings, too, and such long names fill the report.
        os.close(fd)
        result = nodes.one.ctl("verify", code=3)
        assert not result["equal"]
        assert [one["kind"] for one in result["findings"]] == ["unreadable"]
