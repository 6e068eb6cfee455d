# SPDX-License-Identifier: Apache-2.0
"""A disk that fails some writes. Linux says so once, and then shows the data as if it had been written."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

from farmd.config.mirror.reader import WANTED
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.kernel_mounts import top
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL
from tests.mirror.support.disks import (
    DISKS,
    TABLE,
    on_disk,
    sick,
    write,
)
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal
from tests.mirror.support.power import VolatileDisk

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(6, group="variants")


@rotates
def test_a_replica_whose_disk_lost_writes_counts_only_when_the_disk_has_them() -> None:
    with TwoNodes("eio", disks=DISKS, disk=VolatileDisk, peer_timeout_s=3.0) as nodes:
        begin(nodes)
        write(nodes.one.data / "before", b"good" * 100_000)
        with sick(nodes.two):
            writer = threading.Thread(target=write, args=(nodes.one.data / "table", TABLE))
            writer.start()
            nodes.two.wait("distrusted", lambda status: not status["consistent"])
            writer.join(60)
            assert not writer.is_alive(), "the primary does not go on alone"
            end = time.monotonic() + 4
            while time.monotonic() < end:
                assert not nodes.one.api().mirror("m").data["in_sync"]
                time.sleep(0.05)
        nodes.one.wait_in_sync()
        nodes.two.wait_in_sync()
        assert (nodes.one.data / "table").read_bytes() == TABLE
        assert on_disk(nodes.two.data / "table") == TABLE


def lose_a_write(path: Path, node: MirrorNode) -> None:
    """The disk of `node` fails a write that nobody has synced. Another program's syncfs gets the error."""
    with sick(node):
        with path.open("r+b", buffering=0) as file:
            file.write(TABLE)
        assert "Input/output" in subprocess.run(["sync", "-f", node.home], capture_output=True, text=True).stderr


def kill_receiver(node: MirrorNode) -> None:
    for pid in node.pids()[1:]:
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("how", ["receiver killed", "stopped", "killed", "killed, and all is compared"])
@rotates
def test_a_lost_write_is_mended_although_another_program_got_the_error(how: str) -> None:
    with TwoNodes("eif", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        one.wait_for_empty_log()
        write(one.data / "table", b"o" * len(TABLE))
        lose_a_write(one.data / "table", two)
        if how == "receiver killed":
            kill_receiver(two)
        elif how == "stopped":
            two.ctl("stop")
        else:
            two.kill()
        one.wait("told of it", lambda status: any(event["type"] == "mirror.alone" for event in status["events"]))
        if "compared" in how:
            FlagFile(two.state / "m" / MUST_COMPARE_ALL).set()
        if how != "receiver killed":
            two.start()
        one.wait_in_sync()
        two.wait_in_sync()
        assert on_disk(two.data / "table") == TABLE


@rotates
def test_a_replica_is_not_promoted_although_another_program_got_the_error() -> None:
    with TwoNodes("eig", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        one.wait_for_empty_log()
        write(one.data / "table", b"o" * len(TABLE))
        lose_a_write(one.data / "table", two)
        one.kill()
        two.wait("distrusted", lambda status: not status["consistent"])
        assert "its disk failed a read or a write" in two.refused("promote")


@rotates
def test_a_primary_that_lost_a_write_while_it_was_alone_names_the_way_out() -> None:
    with TwoNodes("eia", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        one.wait_for_empty_log()
        write(one.data / "table", b"o" * len(TABLE))
        two.ctl("stop")
        lose_a_write(one.data / "table", one)
        two.start()
        # If the primary hears of the error only when its peer is in sync, it hands over by itself.
        status = one.wait(
            "told of it",
            lambda status: (
                status["role"] != "primary"
                or (status["in_sync"] and "disk-failed" in [each["code"] for each in status["findings"]])
            ),
        )
        if status["role"] == "primary":
            one.ctl("swap")
        two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        one.wait("well", lambda status: status["in_sync"] and not status["trouble"])
        assert on_disk(one.data / "table") == TABLE


@rotates
def test_verify_sees_what_the_disk_has() -> None:
    """The page cache of the secondary is right, its disk is not, and nobody has asked it to sync."""
    with TwoNodes("eiv", disks=DISKS, disk=VolatileDisk, peer_timeout_s=3.0) as nodes:
        begin(nodes)
        nodes.one.wait_for_empty_log()  # That checkpoint must not sync the table.
        (nodes.one.data / "table").write_bytes(TABLE)
        with sick(nodes.two):
            assert nodes.two.disk is not None
            fd = os.open(nodes.two.data / "table", os.O_RDONLY)  # behind the mirror's back
            with pytest.raises(OSError, match="Input/output error"):
                os.fsync(fd)
            os.close(fd)
        assert (nodes.two.data / "table").read_bytes() == TABLE
        assert nodes.one.ctl("verify", code=3)["findings"]


def test_a_primary_whose_disk_fails_a_write_hands_over() -> None:
    with TwoNodes("eip", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        write(one.data / "before", b"good" * 100_000)
        with sick(one), pytest.raises(OSError, match="error"):
            write(one.data / "table", TABLE)
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.data / "before").read_bytes() == b"good" * 100_000
        one.refused("promote")
        two.wait_in_sync()  # Newer kernels read past the page cache only what was written, and say EIO.
        write(two.data / "after", b"good")
        assert on_disk(one.data / "before")[:4] == b"good"


@rotates
def test_a_primary_whose_file_system_became_read_only_hands_over() -> None:
    """As ext4 does after an error. Names are refused then, and programs that never sync would get errors for ever."""
    with TwoNodes("epr", second="tmpfs") as nodes:
        one, two = begin(nodes)
        subprocess.run(["mount", "-o", "remount,ro", one.second], check=True)
        with pytest.raises(OSError, match="Read-only"):
            (one.wal / "new").mkdir()
        two.wait("primary", lambda status: status["role"] == "primary")
        (two.wal / "new").mkdir()


@rotates
def test_a_read_only_primary_serves_on_until_its_peer_can_write() -> None:
    with TwoNodes("eb2", second="tmpfs") as nodes:
        one, two = begin(nodes)
        for node in nodes.nodes:
            subprocess.run(["mount", "-o", "remount,ro", node.second], check=True)
        one.wait("told of the peer", lambda status: "cannot take over" in status["trouble"])
        with pytest.raises(OSError, match="Read-only"):
            (one.wal / "new").mkdir()
        one.wait("staying", lambda status: "stays primary" in str(status["events"]))
        assert one.status()["role"] == "primary"

        for node in nodes.nodes:
            subprocess.run(["mount", "-o", "remount,rw", node.second], check=True)
        (one.wal / "new").mkdir()
        one.wait_in_sync()
        one.ctl("swap")
        equal(nodes, two)


@rotates
def test_a_replica_whose_disk_fails_while_the_primary_dies_is_not_promoted() -> None:
    """Nothing of that was synced before, and Linux tells of the error only once."""
    with TwoNodes("eid", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        one.wait_for_empty_log()  # That checkpoint must not sync the table.
        (one.data / "table").write_bytes(TABLE)
        with sick(two):
            one.kill()
            two.wait("distrusted", lambda status: not status["consistent"])
        assert "its disk failed a read or a write" in two.refused("promote")


@rotates
def test_a_primary_whose_disk_dies_hands_over() -> None:
    """With all that the node keeps on it."""
    with TwoNodes("ehd", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        write(one.data / "before", b"good" * 100_000)
        assert isinstance(one.disk, VolatileDisk)
        one.disk.die()
        with pytest.raises(OSError, match=r"error|not connected|Read-only"):
            write(one.data / "after", b"lost")
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.data / "before").read_bytes() == b"good" * 100_000
        write(two.data / "after", b"kept")


@rotates
def test_a_failed_disk_overwrites_the_other_replica_only_by_a_persons_word() -> None:
    with TwoNodes("eiw", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = begin(nodes)
        write(one.data / "before", b"good" * 100_000)
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        with sick(one), pytest.raises(OSError, match="error"):
            write(one.data / "table", TABLE)
        two.ctl("start")
        one.wait(
            "careful", lambda status: status["peer"]["connected"] and "disk of this replica failed" in status["why"]
        )
        assert two.status()["consistent"]
        (one.data / "table").unlink()
        one.ctl("resync", "--no-wait")
        two.wait_in_sync()


def fail_a_write_alone(nodes: TwoNodes) -> None:
    """Node 1 is primary without its peer, and its disk fails a write."""
    one, two = begin(nodes)
    two.ctl("stop")
    one.wait("alone", lambda status: status["gate"] == "alone")
    with sick(one), pytest.raises(OSError, match="error"):
        write(one.data / "table", TABLE)
    one.wait("careful", lambda status: "disk of this replica failed" in status["why"])


@rotates
def test_a_failed_write_is_told_after_a_restart_before_anybody_is_promoted() -> None:
    with TwoNodes("eir", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = nodes.nodes
        fail_a_write_alone(nodes)
        one.kill()
        one.start()
        assert "has failed a read or a write" in one.status()["why"]
        two.start()
        why = one.wait("connected", lambda status: "nobody is primary" in status["why"])["why"]
        assert "has failed a read or a write. If its files are intact, promote this node" in why
        one.ctl("promote")
        one.ctl("resync", "--no-wait")
        two.wait_in_sync()


@rotates
def test_a_resync_from_a_disk_that_has_failed_a_write_ends_with_a_warning() -> None:
    with TwoNodes("eib", disks=DISKS, disk=VolatileDisk) as nodes:
        one, two = nodes.nodes
        fail_a_write_alone(nodes)
        two.start()
        said = one.ctl("resync")["stderr"]
        assert "this node's disk has failed" in said.splitlines()[-1]


def follow(node: MirrorNode, advice: str) -> None:
    """Run the commands that `advice` names to make a replica on a sound disk writable."""
    advice, _, after_error = advice.partition("If `dmesg` shows an error")
    assert "run a file system check" in after_error, "Btrfs refuses a remount after an error"
    commands = re.findall("`(u?mount [^`]+|farmctl mirror (?:stop|start) m)`", advice)
    assert commands, advice
    for command in commands:
        if command.startswith("farmctl"):
            node.ctl(command.split()[2])
        else:
            subprocess.run(["sh", "-c", command], check=True)


@rotates
def test_a_secondary_on_a_read_only_disk_names_the_way_out() -> None:
    with TwoNodes("ers", second="tmpfs") as nodes:
        one, two = begin(nodes)
        subprocess.run(["mount", "-o", "remount,ro", two.second], check=True)
        write(one.wal / "file", b"x")
        assert "room" not in one.wait("told of it", lambda status: "the resync failed" in status["trouble"])["trouble"]
        follow(two, two.status()["trouble"])
        two.wait("well", lambda status: status["in_sync"] and not status["trouble"])
        assert (two.wal / "file").read_bytes() == b"x"
        two.ctl("stop")
        two.ctl("start")
        write(one.wal / "file", b"y")
        two.wait("well", lambda status: status["in_sync"] and not status["trouble"])
        assert (two.wal / "file").read_bytes() == b"y"


@rotates
def test_a_read_only_mount_of_a_writable_file_system_is_noticed_and_has_a_way_out() -> None:
    """The agent's own mount of the replica inherits "read-only" when the agent starts."""
    with TwoNodes("erm", second="ext4") as nodes:
        one, two = begin(nodes)
        subprocess.run(["mount", "-o", "remount,bind,ro", two.second], check=True)
        two.ctl("stop")
        two.ctl("start")
        two.wait("troubled", lambda status: status["has_disk_trouble"])
        one.wait("told of it", lambda status: "takes no changes" in status["trouble"])
        one.refused("swap")
        follow(two, two.status()["trouble"])
        two.wait("well", lambda status: status["in_sync"] and not status["trouble"])
        one.wait("content", lambda status: status["in_sync"] and not status["trouble"])
        one.ctl("swap")
        write(two.wal / "file", b"x")


@rotates
def test_the_way_out_reaches_a_read_only_mount_that_the_guard_mount_hides() -> None:
    with TwoNodes("erh", second="tmpfs") as nodes:
        one, two = nodes.nodes
        place = two.places["wal"]
        begin(nodes)
        two.ctl("stop")
        subprocess.run(["umount", place], check=True)
        subprocess.run(["mount", "--bind", "-o", "ro", place, place], check=True)
        two.ctl("start")
        advice = two.wait("troubled", lambda status: status["has_disk_trouble"])["trouble"]
        follow(two, advice)
        write(one.wal / "file", b"x")
        two.wait("well", lambda status: status["in_sync"] and not status["trouble"])
        assert (two.wal / "file").read_bytes() == b"x"


@rotates
def test_a_check_fails_for_a_bad_disk_although_the_replicas_are_still_in_sync() -> None:
    with TwoNodes("erc", second="tmpfs") as nodes:
        begin(nodes)
        nodes.two.ctl("status", "--check")
        subprocess.run(["mount", "-o", "remount,ro", nodes.two.second], check=True)
        assert nodes.two.ctl("status", "--check", code=3)["in_sync"]

        trouble = nodes.one.wait("told of it", lambda status: status["has_disk_trouble"])["trouble"]
        assert "the file system of the peer (10.93.0.2) takes no changes" in trouble
        assert "`farmctl status m` there" in trouble
        subprocess.run(["mount", "-o", "remount,rw", nodes.two.second], check=True)
        nodes.one.wait("content", lambda status: not status["trouble"])


@rotates
def test_no_swap_or_promotion_goes_to_a_secondary_whose_file_system_is_read_only() -> None:
    with TwoNodes("erw", second="tmpfs") as nodes:
        one, two = begin(nodes)
        subprocess.run(["mount", "-o", "remount,ro", two.second], check=True)
        assert "takes no changes" in " ".join(one.refused("swap").split())
        assert one.status()["role"] == "primary"
        assert "may be promoted" not in two.status()["why"]
        said = " ".join(two.refused("promote").split())
        assert "the peer (10.93.0.1) is primary" in said
        assert "promote the other node" not in said
        subprocess.run(["mount", "-o", "remount,rw", two.second], check=True)
        one.ctl("swap")


@rotates
def test_a_read_only_state_folder_is_named_with_a_next_step() -> None:
    with TwoNodes("erf") as nodes:
        two = nodes.two
        two.kill()
        folder = two.state / "m"
        (folder / WANTED).touch()
        subprocess.run(["mount", "--bind", "-o", "ro", folder, folder], check=True)
        try:
            why = two.wait("told of it", lambda status: "Read-only" in status["why"])["why"]
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)
        assert "/m/log: Read-only" in why
        assert "repair that disk" in why


@rotates
def test_a_secondary_says_that_its_ext4_became_read_only_after_an_error() -> None:
    with TwoNodes("ere", second="ext4") as nodes:
        _, two = begin(nodes)
        subprocess.run(["mount", "-o", "remount,errors=remount-ro", two.second], check=True)
        device = Path(top(two.second).source).name
        Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("a test")
        assert "read-only" in two.status()["trouble"]


@rotates
def test_a_replica_on_a_read_only_disk_is_not_promoted_before_that_is_mended() -> None:
    with TwoNodes("ero", second="tmpfs") as nodes:
        one, two = begin(nodes)
        one.kill()
        two.wait("alone", lambda status: not status["peer"]["connected"])
        subprocess.run(["mount", "-o", "remount,ro", two.second], check=True)
        said = two.refused("promote")
        assert "takes no changes" in said
        follow(two, said)
        two.ctl("promote")
        write(two.wal / "file", b"x")
