# SPDX-License-Identifier: Apache-2.0
"""Faults against the real processes: what was acknowledged as durable stays, nobody hangs, and the error helps."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from tests.mirror.support.nodes import Failed, MirrorNode, TwoNodes, begin, equal
from tests.mirror.support.power import Disk
from tests.mirror.support.proxy import Proxy
from tests.mirror.support.writing import lines, until, writing

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(6, group="variants")

MB = 1 << 20
SEED = int(os.environ.get("FARMD_MIRROR_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 32)


def engine_of(node: MirrorNode) -> int:
    pid = node.status()["data_path_pid"]
    assert pid is not None
    return int(pid)


# ---- processes ----


@rotates
def test_the_primary_without_its_data_path_steps_down_and_the_other_takes_over() -> None:
    with TwoNodes("fpe") as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            os.kill(engine_of(one), signal.SIGKILL)
            until("the application hears of it", lambda: writer.error is not None)
        one.wait("told of it", lambda status: "data path ended" in status["trouble"])
        one.wait("not primary", lambda status: status["role"] != "primary")
        two.ctl("promote")
        assert lines(two.data) >= writer.acknowledged
        equal(nodes, two)


def test_the_primary_without_its_process_lets_the_other_take_over() -> None:
    with TwoNodes("fpm") as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            main = one.pids()[0]
            os.kill(main, signal.SIGKILL)
            until("the application hears of it", lambda: writer.error is not None)
        two.wait("alone", lambda status: not status["peer"]["connected"])
        two.ctl("promote")
        assert lines(two.data) >= writer.acknowledged
        one.ctl("start")
        equal(nodes, two)


@pytest.mark.parametrize("which", ["process", "data path"])
@rotates
def test_the_secondary_loses_a_process_and_the_application_writes_on(which: str) -> None:
    with TwoNodes("fsp") as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            if which == "process":
                os.kill(two.pids()[0], signal.SIGKILL)
                one.wait("alone", lambda status: status["gate"] == "alone")
                two.ctl("start")
            else:
                for pid in two.pids()[1:]:
                    os.kill(pid, signal.SIGKILL)
            writer.goes_on()
            one.wait_in_sync()
            writer.goes_on()
            assert writer.error is None
        equal(nodes, one)


@rotates
def test_killed_in_the_middle_of_a_promotion_there_is_one_primary_with_everything() -> None:
    """Whenever the promoted node dies, one of the two can be promoted afterwards, and only with all of the data."""
    dice = random.Random(SEED)
    with TwoNodes("fkp") as nodes:
        begin(nodes)
        primary, other = nodes.nodes
        for _ in range(3):
            with writing(primary) as writer:
                writer.goes_on(3)
                primary.kill()
            other.wait("alone", lambda status: not status["peer"]["connected"])
            api = other.api()

            def promote(api: object = api) -> None:
                with contextlib.suppress(FarmError, OSError):
                    api.order_mirror("m", "promote", {"accept": "nothing"})  # type: ignore[attr-defined]

            order = threading.Thread(target=promote)
            order.start()
            time.sleep(dice.uniform(0.0, 0.12))
            other.kill()
            order.join()

            for node in nodes.nodes:
                node.ctl("start")
            one_of = [node for node in (primary, other) if _can_lead(node)]
            assert len(one_of) == 1, f"seed {SEED}: {[node.number for node in one_of]} were promoted"
            leader = one_of[0]
            assert lines(leader.data) >= writer.acknowledged, f"seed {SEED}"
            equal(nodes, leader)
            (leader.data / "ledger").unlink()
            primary, other = leader, (nodes.two if leader is nodes.one else nodes.one)


def _can_lead(node: MirrorNode) -> bool:
    """Promoted, or refused with a word that helps."""
    try:
        node.ctl("promote")
    except Failed as error:
        if error.code != 8:
            raise
        return False
    return True


# ---- power ----


@pytest.mark.parametrize("victim", ["source", "target"])
@rotates
def test_power_lost_in_the_middle_of_a_resync(victim: str) -> None:
    """A half-synced replica leads nobody; what was acknowledged alone is there when its node is back."""
    dice = random.Random(SEED)
    with TwoNodes("fpr", disks={1: "512M", 2: "512M"}, rate_bytes_s=8 * MB) as nodes:
        one, two = begin(nodes)
        for _ in range(2):
            two.kill()
            one.wait("alone", lambda status: status["gate"] == "alone")
            for number in range(8):
                (one.data / f"file{number}").write_bytes(os.urandom(4 * MB))
            with writing(one) as writer:
                writer.goes_on()
                two.ctl("start")
                time.sleep(dice.uniform(0.0, 0.6))
                nodes.cut()
                if victim == "source":
                    one.kill()
            if victim == "source":
                one.lose_power()
                assert two.refused("promote") or two.status()["consistent"]
                one.power_on()
                one.ctl("start")
                nodes.mend()
                one.ctl("promote")
                assert lines(one.data) >= writer.acknowledged, f"seed {SEED}"
            else:
                two.lose_power()
                two.power_on()
                two.ctl("start")
                nodes.mend()
            equal(nodes, one)
            (one.data / "ledger").unlink()


# ---- the network ----


@pytest.mark.parametrize("deaf", [1, 2])
@rotates
def test_a_one_way_cut_leaves_one_primary(deaf: int) -> None:
    with TwoNodes("fow", peer_timeout_s=2.0) as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            nodes.deafen(nodes.nodes[deaf - 1])
            one.wait("alone", lambda status: status["gate"] == "alone")
            two.wait("knows that it lost it", lambda status: not status["peer"]["connected"])
            writer.goes_on()
            text = two.refused("promote")
            assert "stale" in text
            assert "the peer (10.93.0.1)" in text
            nodes.mend()
            one.wait_in_sync()
            writer.goes_on()
            assert writer.error is None
            assert writer.longest_s < 30
        equal(nodes, one)


@contextlib.contextmanager
def through_a_proxy(tag: str, *, tls: bool = True, peer_timeout_s: float = 5.0) -> Iterator[tuple[TwoNodes, Proxy]]:
    """Node 1 reaches node 2 over a bad wire: its stream and its passes. Node 2 calls directly."""
    with contextlib.ExitStack() as stack:
        nodes = TwoNodes(tag, tls=tls, peers={1: "127.0.0.1:7801"}, peer_timeout_s=peer_timeout_s)
        stack.enter_context(nodes)
        proxy = stack.enter_context(Proxy(nodes.one.netns, 7801, "10.93.0.2", 7800))
        begin(nodes)
        yield nodes, proxy


@rotates
def test_a_slow_peer_slows_the_application_down_and_loses_nothing() -> None:
    with through_a_proxy("fsl") as (nodes, proxy):
        one, two = nodes.nodes
        proxy.order("delay 0.05")
        began = time.monotonic()
        for number in range(5):
            (one.data / f"slow{number}").write_bytes(b"x" * 1000)
        assert time.monotonic() - began >= 5 * 0.1
        proxy.order("rate 2000000")
        (one.data / "big").write_bytes(os.urandom(8 * MB))
        assert one.status()["in_sync"], "a slow peer is not a lost one"
        assert (two.data / "big").stat().st_size == 8 * MB
        proxy.order("go")
        equal(nodes, one)


@rotates
def test_a_wire_on_which_nothing_moves_holds_the_application_up_no_longer_than_is_configured() -> None:
    with through_a_proxy("fst", peer_timeout_s=2.0) as (nodes, proxy):
        one, _ = nodes.nodes
        with writing(one) as writer:
            writer.goes_on()
            proxy.order("stall")
            # The control connection is well, only the stream is not: it has a silence of its own.
            one.wait("alone", lambda status: status["gate"] == "alone")
            writer.goes_on()
            assert writer.longest_s < 20
            proxy.order("go")
            one.wait_in_sync()
            writer.goes_on()
            assert writer.error is None
        equal(nodes, one)


@rotates
def test_a_frozen_peer_holds_the_application_up_no_longer_than_is_configured() -> None:
    with TwoNodes("ffz", peer_timeout_s=2.0) as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            frozen = two.pids()
            try:
                for pid in frozen:
                    os.kill(pid, signal.SIGSTOP)
                one.wait("alone", lambda status: status["gate"] == "alone")
                writer.goes_on()
            finally:
                for pid in frozen:
                    os.kill(pid, signal.SIGCONT)
            assert writer.longest_s < 20
            one.wait_in_sync()
            writer.goes_on()
            assert writer.error is None
        equal(nodes, one)


@rotates
def test_without_peer_and_arbiter_operations_fail_in_time_and_status_says_why() -> None:
    with TwoNodes("fna", arbiter="witness:10.93.0.1:7900", peer_timeout_s=2.0, hold_s=4.0) as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        nodes.kill_witness()
        with writing(one) as writer:
            writer.goes_on()
            nodes.cut()
            began = time.monotonic()
            until("the application hears of it", lambda: writer.error is not None)
            assert time.monotonic() - began < 30
        one.wait("told of it", lambda status: "nor the tiebreaker answered" in str(status["events"]))
        # A claim is tried for 5 s, which is longer than `hold_s` here.
        one.wait("naming the witness", lambda status: "10.93.0.1:7900" in status["trouble"])
        nodes.start_witness()
        nodes.mend()
        # A claim of node 1 may reach the witness after node 1 has stepped down. Then only node 1 can be promoted.
        until("one can be promoted", lambda: _can_lead(two) or _can_lead(one))
        leader = next(node for node in (one, two) if node.status()["role"] == "primary")
        assert lines(leader.data) >= writer.acknowledged
        equal(nodes, leader)


@rotates
def test_a_second_order_to_promote_says_who_does_not_answer() -> None:
    """It said "wait for the arbiter's answer", whatever had become of that."""
    with TwoNodes("fns", arbiter="witness:10.93.0.1:7900", peer_timeout_s=2.0) as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        nodes.kill_witness()
        one.kill()
        with ThreadPoolExecutor(1) as people:
            first = people.submit(two.ctl, "promote")
            two.wait("asking the tiebreaker", lambda status: status["role"] == "claiming")
            until("the second one is told", lambda: "10.93.0.1:7900" in _told_to_promote(two))
            nodes.start_witness()
            first.result()
        assert two.status()["role"] == "primary"


def _told_to_promote(node: MirrorNode) -> str:
    try:
        return str(node.ctl("promote", code=7)["stderr"])
    except Failed:
        return ""


@pytest.mark.parametrize("tls", [True, False])
@rotates
def test_a_flipped_bit_ends_the_stream_and_not_the_data(tls: bool) -> None:
    with through_a_proxy("ffl", tls=tls) as (nodes, proxy):
        one, _ = nodes.nodes
        with writing(one) as writer:
            for _ in range(3):
                writer.goes_on()
                proxy.order("flip 1")
                (one.data / "big").write_bytes(os.urandom(MB))
                one.wait("told of it", lambda status: "lost" in str(status["events"]))
                writer.goes_on()
                one.wait_in_sync()
            assert writer.error is None
        equal(nodes, one)


@rotates
def test_flipped_bits_in_a_resync_only_delay_it() -> None:
    with through_a_proxy("ffr", tls=False) as (nodes, proxy):
        one, two = nodes.nodes
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        for number in range(8):
            (one.data / f"file{number}").write_bytes(os.urandom(4 * MB))
        proxy.order("flip 2")
        two.ctl("start")
        equal(nodes, one)


@rotates
def test_a_node_with_the_other_nodes_keys_does_not_start_and_says_why() -> None:
    with TwoNodes("fwk") as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        for file in (nodes.base / "keys/node-1").iterdir():
            (nodes.base / "keys/node-2" / file.name).write_bytes(file.read_bytes())
        with pytest.raises(Failed) as caught:
            two.ctl("start")
        assert "they are for mirror-node-1, and this is mirror-node-2" in caught.value.text
        assert one.status()["role"] == "primary"


# ---- full disks ----


def fill(folder: Path, name: str) -> int:
    """Write until an error; its errno."""
    try:
        with (folder / name).open("wb") as file:
            while True:
                file.write(os.urandom(MB))
                file.flush()
    except OSError as error:
        return error.errno or 0


class OrdinaryDisk(Disk):
    reserved_percent = 5


def room(node: MirrorNode) -> int:
    """How many bytes its disk has left, for root."""
    found = os.statvfs(node.home)
    return found.f_bfree * found.f_frsize


@rotates
def test_two_disks_that_are_full_at_once_are_the_applications_error_and_nothing_else() -> None:
    """For root and for others: the primary writes into what ext4 reserves, and so does its peer."""
    with TwoNodes("ffp", disks={1: "64M", 2: "64M"}, disk=OrdinaryDisk) as nodes:
        one, two = begin(nodes)
        one.data.chmod(0o777)
        with (one.home / "filler").open("wb") as filler:  # until the peer has room for half a write more
            os.posix_fallocate(filler.fileno(), 0, max(1, room(one) - room(two)) + MB // 2)
        subprocess.run(["setpriv", "--reuid", "1000", "--clear-groups", "touch", one.data / "a user's"], check=True)
        assert fill(one.data, "a user's") == errno.ENOSPC
        assert room(one) < 2 * MB  # ext4 keeps 2 % for itself
        assert one.status()["in_sync"]
        (one.data / "a user's").unlink()
        (one.data / "small").write_text("there is room again")
        equal(nodes, one)


@rotates
def test_the_check_fails_while_the_primarys_disk_is_full() -> None:
    with TwoNodes("ffc", disks={1: "192M", 2: "384M"}, disk=OrdinaryDisk) as nodes:
        one, _ = begin(nodes)
        assert fill(one.data, "large") == errno.ENOSPC
        assert one.wait("full", lambda status: status["full"])["in_sync"]
        assert "is full, so writes may fail" in one.ctl("status", "--check", code=3)["trouble"]
        one.ctl("demote")
        assert "is full" in one.status()["trouble"], "a person now chooses the node to promote"
        one.ctl("promote")
        one.wait_in_sync()
        (one.data / "large").unlink()
        one.wait("with room", lambda status: not status["full"])
        assert one.ctl("status", "--check")["trouble"] == ""


@pytest.mark.parametrize("gives_up_as", [("target", "waiting"), ("waiting",)], ids=["at-once", "later"])
@rotates
def test_the_secondarys_full_disk_holds_applications_up_and_then_leaves_it_a_whole_replica(gives_up_as) -> None:
    with TwoNodes("ffs", disks={1: "256M", 2: "64M"}, peer_timeout_s=2.0, standby_timeout_s=6) as nodes:
        one, two = begin(nodes)
        (one.data / "before").write_text("on both")
        writer = threading.Thread(target=(one.data / "large").write_bytes, args=(os.urandom(100 * MB),))
        writer.start()
        slow = "changes wait for room"
        one.wait("told of it", lambda status: any(slow in each["text"] for each in status["events"]))
        assert {event["type"] for event in one.status()["events"] if slow in event["text"]} == {"mirror.peer-slow"}
        for node in nodes.nodes:
            assert node.wait("naming it", lambda status: "is full. Writes that" in status["trouble"])["in_sync"]
        writer.join(60)
        one.wait(
            "careful",
            lambda status: status["peer"]["connected"] and "disk of the peer (10.93.0.2) is full" in status["why"],
        )
        assert two.status()["consistent"]
        assert "mirror.disk-full" in {event["type"] for event in two.status()["events"]}
        assert (two.data / "before").read_text() == "on both"

        (one.data / "large").unlink()
        one.ctl("resync", "--no-wait")
        # The deleted file is part of the last consistent state, which only a person gives up.
        two.wait("asking", lambda status: status["role"] in gives_up_as and "--give-up" in status["trouble"])
        assert (two.data / "large").exists()
        two.ctl("resync", "--give-up")
        one.wait_in_sync()
        (one.data / "small").write_text("there is room again")
        equal(nodes, one)


@rotates
def test_a_full_disk_does_not_stop_a_failover() -> None:
    """A node's own files are on the disk that is full."""
    with TwoNodes("fff", disks={1: "64M", 2: "64M"}) as nodes:
        one, two = begin(nodes)
        with writing(one) as writer:
            writer.goes_on()
            filler = two.home / "filler"
            assert fill(two.home, "filler") == errno.ENOSPC
            one.kill()
        two.wait("alone", lambda status: not status["peer"]["connected"])
        two.ctl("promote")
        assert lines(two.data) >= writer.acknowledged
        assert fill(two.data, "more") == errno.ENOSPC
        filler.unlink()
        (two.data / "more").unlink()
        one.ctl("start")
        equal(nodes, two)


@rotates
def test_a_cable_that_is_pulled_in_a_failback_from_the_log() -> None:
    """Nothing comes back, not even an error; the application goes on, and the next failback takes up where it can."""
    with TwoNodes("fcb") as nodes:
        one, two = begin(nodes)
        one.wait_for_empty_log()
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        for number in range(40):
            (one.data / f"f{number}").write_bytes(os.urandom(MB))
        one.ctl("resync", "--limit", "2")
        two.ctl("start")
        one.wait("failing back", lambda status: (status["resync"] or {}).get("what") == "resync from the log")
        nodes.cut()
        one.wait("not failing back", lambda status: status["resync"] is None and not status["peer"]["connected"])
        (one.data / "after").write_text("written while the cable is out")
        nodes.mend()
        one.ctl("resync", "--limit", "0")
        assert one.wait_in_sync()["last_resync"]["plan"] == "log"
        equal(nodes)


class StuckDisk(Disk):
    def unmount(self) -> None:
        super().unmount()
        raise OSError(errno.EBUSY, "it is stuck")


@rotates
def test_no_process_is_left_behind_by_a_test_whose_disks_cannot_be_unmounted() -> None:
    nodes = TwoNodes("fsd", disks={1: "64M", 2: "64M"}, disk=StuckDisk)
    with pytest.raises(OSError, match="it is stuck"), nodes:
        begin(nodes)
    left = subprocess.run(["pgrep", "-af", str(nodes.base)], capture_output=True, text=True, check=False).stdout
    assert not left
    assert not any(node.disk and node.disk.mounted for node in nodes.nodes)
    shutil.rmtree(nodes.base)
