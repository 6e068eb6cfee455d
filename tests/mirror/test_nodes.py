# SPDX-License-Identifier: Apache-2.0
"""A mirror's whole life with real processes: first content, failover, failback, swap, refusals, split brain."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from farmd.config.mirror.reader import FILE
from tests.mirror.support.nodes import VOTERS, MirrorNode, TwoNodes, begin, equal, fail_over, mutated
from tests.mirror.support.trees import differences
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(4, group="variants")

MB = 1 << 20


@rotates
def test_a_first_primary_says_that_its_peer_lacks_everything() -> None:
    """What changed since is known to the byte, and says nothing: the peer has never had a replica."""
    with TwoNodes("mfp") as nodes:
        one, two = nodes.nodes
        two.ctl("stop")
        (one.data / "before").write_bytes(os.urandom(MB))
        one.ctl("promote", "--accept", "first", "--yes")
        assert one.status()["dirty"]["more"]
        two.ctl("start")
        one.wait_in_sync()
        assert one.status()["dirty"] is None
        one.wait_for_empty_log()
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        assert not one.status()["dirty"]["more"]


@pytest.mark.parametrize("tls", [True, False])
def test_the_main_path(tls: bool) -> None:
    with TwoNodes("mmp", tls=tls) as nodes:
        one, two = nodes.nodes
        (one.data / "before").write_bytes(os.urandom(64 * MB))
        (two.data / "foreign").write_text("was here before the mirror")
        assert "--accept first" in one.refused("promote")
        begin(nodes)
        assert not (two.data / "foreign").exists()

        (one.data / "sub/deep").mkdir(parents=True)
        (one.data / "sub/deep/file").write_text("live")
        os.link(one.data / "sub/deep/file", one.data / "second-name")
        (one.data / "link").symlink_to("sub/deep")
        assert (two.data / "sub/deep/file").read_text() == "live"
        equal(nodes)

        fail_over(one, two)
        with (two.data / "before").open("r+b") as file:
            file.seek(3 * MB)
            file.write(b"changed alone")
        (two.data / "second-name").unlink()
        (two.data / "link").rename(two.data / "moved")
        two.wait("sure of what its peer lacks", lambda status: status["dirty"]["files"] and not status["dirty"]["more"])

        one.ctl("start")
        two.wait_in_sync()
        moved = two.status()["last_resync"]["bytes_moved"]
        assert 0 < moved < MB, f"{moved} bytes travelled for one changed block of 64 MiB"
        equal(nodes)

        two.ctl("swap")
        one.wait("primary in sync", lambda status: status["role"] == "primary" and status["in_sync"])
        (one.data / "after").write_text("the swap")
        assert (two.data / "after").read_text() == "the swap"
        equal(nodes)
        pids = one.pids() + two.pids()
        for node in (one, two):
            node.ctl("stop")
        until("all processes have ended", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))
        assert differences(one.data, two.data) == []


def _write_forever(folder: Path, stop: threading.Event, done: list[int]) -> None:
    number = 0
    while not stop.is_set():
        number += 1
        path = folder / f"row-{number % 300}"
        with path.open("a") as file:
            file.write(f"{number}\n")
            file.flush()
            os.fsync(file.fileno())
        if number % 7 == 0:
            path.rename(folder / f"moved-{number % 50}")
        done.append(number)


def _goes_on(node: MirrorNode, done: list[int]) -> None:
    """Until the application has written twenty times more."""
    goal = len(done) + 20
    node.wait("writing", lambda _: len(done) > goal)


@rotates
def test_failback_while_the_application_writes() -> None:
    with TwoNodes("mfb") as nodes:
        one, two = begin(nodes)
        stop, done = threading.Event(), list[int]()
        writer = threading.Thread(target=_write_forever, args=(one.data, stop, done))
        writer.start()
        try:
            for _ in range(3):
                two.kill()
                one.wait("alone", lambda status: status["gate"] == "alone")
                _goes_on(one, done)
                two.ctl("start")
                one.wait_in_sync()
                _goes_on(one, done)
        finally:
            stop.set()
            writer.join()
        equal(nodes)


def test_a_stale_replica_is_refused_and_a_split_is_shown_until_one_side_is_given_up() -> None:
    with TwoNodes("mst") as nodes:
        one, two = begin(nodes)
        fail_over(one, two)
        (two.data / "only-two").write_text("acknowledged alone")
        two.kill()

        one.ctl("start")
        text = one.refused("promote")
        for part in ("stale", "the peer (10.93.0.2)", "would be lost"):
            assert part in text
        one.ctl("promote", "--accept", "stale")
        (one.data / "only-one").write_text("forced")

        two.ctl("start")
        two.wait("split", lambda status: bool(status["split"]))
        status = one.wait("split", lambda status: bool(status["split"]))
        assert status["history"]
        assert status["peer_history"]
        assert status["newer"] is None
        assert not status["in_sync"]
        assert "split brain" in two.refused("promote")
        assert (two.data / "only-two").exists(), "nothing is merged by itself"

        for advice in (two.status()["why"], two.refused("promote")):
            assert "`farmctl mirror resync m --give-up`" in advice
        assert "this replica is given up" in two.ctl("resync", "--give-up")["text"]
        one.wait_in_sync()
        assert not (two.data / "only-two").exists()
        assert (two.data / "only-one").read_text() == "forced"
        equal(nodes)


@pytest.mark.parametrize("arbiter", [None, "operator"], ids=["file", "operator"])
@rotates
def test_giving_up_the_newer_replica_warns_and_names_the_way_back(arbiter: str | None) -> None:
    with TwoNodes("gnw", arbiter=arbiter) as nodes:
        one, two = nodes.one, nodes.two
        begin(nodes)
        two.ctl("stop")
        (one.data / "newer").write_text("acknowledged alone")
        one.ctl("demote")
        two.ctl("start")
        one.wait("the newer replica", lambda status: status["newer"] == "this")
        assert "--accept newer-replica" in one.refused("resync", "--give-up", "--yes")
        give_up = ("resync", "--give-up", "--accept", "newer-replica")
        assert "NEWER" in one.ctl(*give_up)["text"]
        two.wait("the only replica", lambda status: status["newer"] == "this")
        assert "both replicas are now new or given up" in two.ctl(*give_up)["text"]
        one.ctl("promote", "--accept", "stale")
        one.wait_in_sync()
        assert (one.data / "newer").read_text() == "acknowledged alone"
        equal(nodes)


RESYNC_WAITS = """
import asyncio, os
from farmd.mirror.node.replication.resync import Resync
run = Resync.run
async def later(*arguments, **named):
    while os.path.exists("{}"):
        await asyncio.sleep(0.05)
    await run(*arguments, **named)
Resync.run = later
"""


@rotates
def test_a_target_is_half_synced_only_from_the_first_change_and_on_ext4_status_tells_the_risk(tmp_path: Path) -> None:
    waits = tmp_path / "waits"
    disks = {2: "256M"}
    with mutated(tmp_path, RESYNC_WAITS.format(waits)), TwoNodes("mhu", disks=disks, rate_bytes_s=1_000_000) as nodes:
        one, two = begin(nodes)
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        (one.data / "table").write_bytes(os.urandom(16 * MB))
        waits.touch()
        two.ctl("start")
        two.wait("an untouched target", lambda status: "this replica is still consistent" in status["why"])
        one.kill()
        two.wait("whole", lambda status: not status["peer"]["connected"] and not status["half_synced"])

        waits.unlink()
        one.ctl("start")
        one.ctl("promote")
        two.wait("changed", lambda status: "is kept" in status["why"])


@rotates
def test_a_half_synced_replica_is_refused() -> None:
    with TwoNodes("mhs") as nodes:
        one, two = nodes.nodes
        for number in range(4):
            (one.data / f"big{number}").write_bytes(os.urandom(8 * MB))
        one.ctl("resync", "--limit", "1")
        one.ctl("promote", "--accept", "first", "--yes")
        until("the first copy has begun", lambda: any(two.data.iterdir()))
        two.kill()
        one.kill()
        two.ctl("start")
        assert "half-synced" in two.refused("promote")
        one.ctl("start")
        one.ctl("promote")
        one.wait_in_sync()
        equal(nodes)


@rotates
def test_a_cut_cable_leaves_one_primary_and_a_mended_one_makes_both_equal() -> None:
    with TwoNodes("mcc") as nodes:
        one, two = begin(nodes)
        nodes.cut()
        (one.data / "held").write_text("until the tiebreaker has spoken")
        one.wait("alone", lambda status: status["gate"] == "alone")
        assert "stale" in two.refused("promote")
        nodes.mend()
        one.wait_in_sync()
        assert (two.data / "held").exists()
        equal(nodes)


@rotates
def test_verify_names_what_differs_and_resync_mends_it() -> None:
    with TwoNodes("mvr") as nodes:
        one, two = nodes.nodes
        (one.data / "file").write_text("right")
        (one.data / "other").write_text("same")
        begin(nodes)
        (two.data / "file").write_text("wrong")
        result = one.ctl("verify", code=3)
        assert [each["path"] for each in result["findings"]] == ["file"]
        assert one.ctl("diff")["differences"] == 1
        one.ctl("resync")
        assert (two.data / "file").read_text() == "right"
        equal(nodes)


@rotates
def test_a_directory_in_use_is_not_taken_away() -> None:
    with TwoNodes("muse") as nodes:
        one, _ = nodes.nodes
        begin(nodes)
        with (one.data / "open").open("w") as file:
            text = one.refused("demote")
            assert "in use by" in text
            assert str(os.getpid()) in text
            file.write("still writable")
        one.ctl("demote")
        assert one.status()["role"] != "primary"


@rotates
def test_an_empty_directory_in_its_place_is_not_taken_for_the_replica() -> None:
    with TwoNodes("mid") as nodes:
        one, two = begin(nodes)
        (one.data / "precious").write_text("only here and there")
        two.ctl("stop")
        two.unguard()
        place = two.places["data"]
        kept = place.rename(place.with_name("kept"))
        place.mkdir()
        said = str(two.ctl("start", code=1)["stderr"])
        assert "it is not the directory that this node's replica was in" in said
        assert "--id" in said
        two.unguard()
        place.rmdir()
        kept.rename(place)
        two.ctl("start")
        one.wait_in_sync()
        equal(nodes)


@rotates
def test_a_mount_that_only_the_node_sees_is_told() -> None:
    with TwoNodes("mpr") as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        two.start(within=("unshare", "--mount", "--propagation", "slave"))
        one.wait_in_sync()
        two.wait_in_sync()
        one.ctl("demote")
        assert "another mount namespace" in two.ctl("promote")["stderr"]
        one.wait_in_sync()
        two.ctl("demote")
        assert "another mount namespace" not in one.ctl("promote")["stderr"]


@rotates
def test_a_node_with_other_keys_is_refused() -> None:
    with TwoNodes("mky") as nodes:
        one, two = nodes.nodes
        two.ctl("stop")
        one.ctl("keygen", "--out", str(nodes.base / "others"))
        for file in (nodes.base / "others/node-2").iterdir():
            file.replace(nodes.base / "keys/node-2" / file.name)
        two.ctl("start")
        status = two.wait("refused", lambda status: bool(status["trouble"]))
        assert "certificate" in status["trouble"].lower()
        assert not one.status()["peer"]["connected"]


def _primary(nodes: TwoNodes) -> MirrorNode:
    return next(node for node in nodes.nodes if node.status()["role"] == "primary")


@rotates
def test_killed_at_any_moment_a_node_comes_back() -> None:
    """Either node dies in turn, in the midst of a resync too; the other serves on, and in the end both are equal."""
    with TwoNodes("mka") as nodes:
        begin(nodes)
        for number in range(4):
            primary = _primary(nodes)
            other = nodes.two if primary is nodes.one else nodes.one
            (primary.data / f"file{number}").write_bytes(os.urandom(8 * MB))
            fail_over(primary, other)
            (other.data / f"alone{number}").write_bytes(os.urandom(8 * MB))
            primary.ctl("start")
            time.sleep(0.03 * number)
            primary.kill()
            primary.ctl("start")
            other.wait_in_sync()
        equal(nodes)


@rotates
def test_the_operators_word_moves_a_mirror_without_a_third_machine() -> None:
    with TwoNodes("mop", arbiter="operator") as nodes:
        one, two = begin(nodes)
        fail_over(one, two)
        (two.data / "alone").write_text("by the operator's word")
        one.ctl("start")
        two.wait_in_sync()
        two.ctl("swap")
        one.wait("primary in sync", lambda status: status["role"] == "primary" and status["in_sync"])
        equal(nodes)


@rotates
def test_a_running_mirror_goes_along_when_its_register_moves() -> None:
    with TwoNodes("mrm") as nodes:
        one, two = begin(nodes)
        before = one.status()["generation"]
        for node in nodes.nodes:
            settings = node.state / "m" / FILE
            settings.write_text(settings.read_text().replace("/register", "/elsewhere"))
        one.wait("known there", lambda status: status["generation"] != before and status["in_sync"])

        one.kill()
        two.ctl("promote")
        one.ctl("start")
        two.wait_in_sync()
        equal(nodes)


def test_two_of_three_voters_decide_and_without_them_nothing_is_acknowledged_alone() -> None:
    with TwoNodes("mvo", arbiter=VOTERS) as nodes:
        one, two = nodes.nodes
        for port in (7901, 7902, 7903):
            nodes.start_witness(port)
        begin(nodes)
        nodes.kill_witness(7901)
        one.kill()
        two.ctl("promote")
        (two.data / "alone").write_text("by the word of two")
        nodes.start_witness(7901)
        nodes.kill_witness(7902)
        one.ctl("start")
        two.wait_in_sync()
        two.kill()
        one.ctl("promote")
        assert (one.data / "alone").exists()
        two.ctl("start")
        one.wait_in_sync()

        nodes.kill_witness(7903)
        two.kill()
        one.wait("holding", lambda status: "the tiebreaker has not answered" in status["why"])
        nodes.start_witness(7902)
        one.wait("alone", lambda status: status["gate"] == "alone")


@rotates
def test_a_witness_decides_and_without_it_nothing_is_acknowledged_alone() -> None:
    with TwoNodes("mwi", arbiter="witness:10.93.0.1:7900") as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        two.ctl("start")
        one.wait_in_sync()

        nodes.kill_witness()
        two.kill()
        held = threading.Thread(target=(one.data / "held").write_text, args=("until somebody decides",))
        held.start()
        one.wait("holding", lambda status: "the tiebreaker has not answered" in status["why"])
        assert held.is_alive(), "a write was acknowledged although neither peer nor arbiter has it"
        nodes.start_witness()
        held.join(60)
        assert not held.is_alive()
        two.ctl("start")
        one.wait_in_sync()
        equal(nodes)
