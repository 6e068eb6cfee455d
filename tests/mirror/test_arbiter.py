# SPDX-License-Identifier: Apache-2.0
"""An arbiter that is dead or not shared, and settings that differ, show before a failover is needed."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from farmd.config.mirror.reader import load, save
from tests.mirror.support.loss import Writer
from tests.mirror.support.nodes import DEADLINE_S, Failed, MirrorNode, TwoNodes, begin, equal, mutated
from tests.promises import never

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(4, group="variants")


def _change(node: MirrorNode, **settings: Any) -> None:
    node.ctl("stop")
    save(node.state / "m", replace(load(node.state / "m"), **settings), replace_it=True)
    node.ctl("start")


def _both_say(nodes: TwoNodes, words: str) -> None:
    for node in nodes.nodes:
        node.wait(f"saying {words!r}", lambda status: status["in_sync"] and words in status["trouble"])
    assert "not ready for a failover" in nodes.two.ctl("status", "--check", code=3)["why"]


def test_no_order_gives_up_the_primary_while_the_witness_is_dead() -> None:
    with TwoNodes("mad", arbiter="witness:10.93.0.1:7900") as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        nodes.kill_witness()
        assert "10.93.0.1:7900" in one.refused("swap")
        assert "would step down" in two.refused("stop")
        (one.data / "file").write_text("node 1 still serves")
        _both_say(nodes, "10.93.0.1:7900")

        nodes.start_witness()
        one.wait("without trouble", lambda status: not status["trouble"])
        one.ctl("swap")
        two.wait_in_sync()
        nodes.kill_witness()
        one.ctl("stop", "--force")


# Claims the register for node 2, with the keys in a folder or without any.
_CLAIMS = """
import asyncio, pathlib, sys
from farmd.base.net.tls import unchecked
from farmd.config.mirror.reader import load
from farmd.cluster.node_tls.keys import Keys
from farmd.mirror.node.arbitration.arbiters import make
from farmd.model.mirror.arbiter import Claim, ClaimReason
from farmd.model.mirror.generation import BLANK, Generation
from types import SimpleNamespace
async def claim(folder, keys=None):
    arbiter = make(load(folder), folder, Keys(keys) if keys else SimpleNamespace(client=unchecked))
    answer = await arbiter.claim(Claim(BLANK, Generation(9, 9), ClaimReason.START, forced=True), True)
    print(f"granted: {answer.granted}")
asyncio.run(claim(*map(pathlib.Path, sys.argv[1:])))
"""


@rotates
def test_the_witness_grants_a_claim_only_with_the_keys_of_the_node_that_it_names() -> None:
    with TwoNodes("mak", arbiter="witness:10.93.0.1:7900") as nodes:
        nodes.start_witness()
        begin(nodes)

        def claim(*keys: Path) -> str:
            python = ["nsenter", f"--net=/run/netns/{nodes.two.netns}", sys.executable, "-c", _CLAIMS]
            ended = subprocess.run([*python, nodes.two.state / "m", *keys], capture_output=True, text=True, check=False)
            return (ended.stdout or ended.stderr).splitlines()[-1]

        assert "PeerError" in claim()
        assert "PeerError" in claim(nodes.base / "keys/node-1")
        assert claim(nodes.base / "keys/node-2") == "granted: True"


_WAITS_AFTER_THE_CHECK = """
import asyncio, os
from farmd.mirror.node.arbitration.readiness import FailoverCheck
check, calls = FailoverCheck.refuse_swap, []
async def refuse_swap(self):
    await check(self)
    calls.append(self)
    if len(calls) == 1:
        return  # That was the plan's check.
    open({checked!r}, "w").close()
    while os.path.exists({checked!r}):
        await asyncio.sleep(0.05)
FailoverCheck.refuse_swap = refuse_swap
"""


@rotates
def test_a_swap_ends_by_itself_when_a_witness_that_died_after_the_check_is_back(tmp_path: Path) -> None:
    checked = tmp_path / "checked"
    with TwoNodes("mab", arbiter="witness:10.93.0.1:7900") as nodes, ThreadPoolExecutor() as pool:
        one, two = nodes.nodes
        one.ctl("stop")
        with mutated(tmp_path, _WAITS_AFTER_THE_CHECK.format(checked=str(checked))):
            one.start()
        nodes.start_witness()
        begin(nodes)
        (one.data / "file").write_text("before the swap")
        swap = pool.submit(one.ctl, "swap")
        one.wait("past the check", lambda _: checked.exists())
        nodes.kill_witness()
        checked.unlink()

        with pytest.raises(Failed, match=r"(?s)has not said that it is primary.*10\.93\.0\.1:7900"):
            swap.result()
        for node in nodes.nodes:
            status = node.status()
            assert "as soon as the tiebreaker agrees" in status["why"]
            assert "10.93.0.1:7900" in status["trouble"]
        assert "neither node can be promoted" in one.refused("promote")

        nodes.start_witness()
        equal(nodes, two)
        assert two.status()["role"] == "primary"
        assert (two.data / "file").read_text() == "before the swap"


# The stream ends as soon as a resync has attached it. The agent is not told of that, as if the thread that reports it
# were waiting for the disk. It hears of the resync's end only when the test removes the file `lost`.
_LOSES_THE_NEW_STREAM = """
import os, time
from farmd.mirror.node.local.mounting import Mounting
run = Mounting._run_resync
def run_resync(self, *arguments):
    ended = run(self, *arguments)
    self._fs.detach()
    open({lost!r}, "w").close()
    while os.path.exists({lost!r}):
        time.sleep(0.05)
    return ended
Mounting._run_resync = run_resync
"""


@rotates
def test_a_late_grant_lets_no_write_return_that_a_peer_in_sync_lacks(tmp_path: Path) -> None:
    lost = tmp_path / "lost"
    with TwoNodes("mal", arbiter="witness:10.93.0.1:7900", peer_timeout_s=30, hold_s=90) as nodes:
        one, two = nodes.nodes
        one.ctl("stop")
        with mutated(tmp_path, _LOSES_THE_NEW_STREAM.format(lost=str(lost))):
            one.start()
        nodes.start_witness()
        begin(nodes)
        nodes.kill_witness()
        two.kill()
        two.start()
        one.wait("without its new stream", lambda _: lost.exists())
        nodes.start_witness()
        one.wait("allowed to go on alone", lambda status: status["gate"] == "alone")
        lost.unlink()
        two.wait_in_sync()

        writer = Writer(one.data / "file")
        writer.start()
        writer.join(2)
        never(not writer.is_alive(), "a write has returned, and node 2 may be promoted without it")

        two.kill()
        writer.join(DEADLINE_S)
        assert not writer.is_alive()
        assert writer.error is None


@rotates
def test_a_file_that_the_nodes_do_not_share_is_noticed_until_both_name_another() -> None:
    with TwoNodes("maf") as nodes:
        one, two = nodes.nodes
        _change(two, arbiter=f"file:{nodes.base}/another")
        begin(nodes)
        _both_say(nodes, "the same `arbiter`")
        assert "does not find generation" in one.refused("swap")
        one.ctl("demote")
        one.wait("naming itself", lambda status: "promote server1, which was primary last" in status["why"])
        two.wait("naming it", lambda status: "promote the peer (10.93.0.1), which was primary last" in status["why"])

        one.ctl("promote")
        before = one.wait_in_sync()["generation"]
        for node in nodes.nodes:
            shared = replace(load(node.state / "m"), arbiter=f"file:{nodes.base}/shared")
            save(node.state / "m", shared, replace_it=True)
        for node in nodes.nodes:
            node.wait("mended", lambda now: now["generation"] != before and now["in_sync"] and not now["trouble"])
        one.ctl("swap")


@pytest.mark.parametrize(("number", "key", "value"), [(1, "ack", "async"), (2, "arbiter", "operator")])
@rotates
def test_settings_that_can_lose_writes_are_shown_and_need_a_word(number: int, key: str, value: str) -> None:
    with TwoNodes("mas") as nodes:
        one, two = nodes.nodes
        _change(nodes.nodes[number - 1], **{key: value})
        begin(nodes)
        _both_say(nodes, f"the same `{key}`")
        one.kill()
        assert "--accept stale" in two.refused("promote")
        two.ctl("promote", "--accept", "stale", "--accept", "second-primary")


def _ask_from_now(node: MirrorNode, arbiter: str) -> None:
    save(node.state / "m", replace(load(node.state / "m"), arbiter=arbiter), replace_it=True)
    node.wait(f"asking {arbiter}", lambda status: status["arbiter"] == arbiter)


@rotates
def test_a_return_to_an_earlier_arbiter_promotes_no_stale_replica() -> None:
    with TwoNodes("mar") as nodes:
        one, two = begin(nodes)
        before = one.wait_in_sync()
        for node in (two, one):
            _ask_from_now(node, "operator")
        two.wait("renamed", lambda status: status["in_sync"] and status["generation"] != before["generation"])
        two.kill()
        (one.data / "file").write_text("node 2 lacks this")
        one.kill()
        two.start()
        _ask_from_now(two, before["arbiter"])
        assert "--accept stale" in two.refused("promote")


@pytest.mark.parametrize("restarts", [False, True])
@rotates
def test_an_arbiter_that_was_not_asked_while_the_primary_went_on_promotes_no_stale_replica(restarts: bool) -> None:
    witness = "witness:10.93.0.1:7900"
    with TwoNodes("maw", arbiter=witness) as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        one.ctl("demote")
        nodes.cut()
        for node in (two, one):
            node.wait("cut off", lambda status: not status["peer"]["connected"])
            _ask_from_now(node, f"file:{nodes.base}/another")
        one.ctl("promote", "--accept", "stale")
        (one.data / "file").write_text("node 2 lacks this")
        one.kill()
        nodes.mend()
        if restarts:
            _change(two, arbiter=witness)
        else:
            _ask_from_now(two, witness)
        assert "while the nodes asked another arbiter" in two.refused("promote")


@rotates
def test_after_both_replicas_were_given_up_the_refusal_says_that_the_files_stay() -> None:
    with TwoNodes("mag") as nodes:
        one, two = begin(nodes)
        (one.data / "file").write_text("kept")
        assert "is primary already: in sync" in one.ctl("promote")["text"]
        one.ctl("demote")
        for node in (two, one):
            node.ctl("resync", "--give-up", "--accept", "newer-replica")
        one.wait("beside a blank peer", lambda status: status["peer"].get("generation") == "0")
        assert one.status()["why"].endswith("--accept stale")
        assert "To keep all of this node's files" in one.refused("promote", "--accept", "first", "--yes")
        one.ctl("promote", "--accept", "stale")
        assert (one.data / "file").read_text() == "kept"


@rotates
def test_a_forced_promotion_behind_a_cut_cable_does_not_end_the_primary_later() -> None:
    with TwoNodes("mac", arbiter="witness:10.93.0.1:7900") as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        nodes.cut()
        two.wait("cut off", lambda status: not status["peer"]["connected"])
        assert "Nothing was changed" in two.refused("promote", "--accept", "stale")
        nodes.mend()
        assert one.wait_in_sync()["role"] == "primary"


@rotates
def test_an_edit_that_is_not_in_force_shows_until_it_is_taken_back() -> None:
    with TwoNodes("mae", arbiter="operator") as nodes:
        begin(nodes)
        path = nodes.one.state / "m/mirror.toml"
        good = path.read_text()

        def shows(text: str, words: str) -> None:
            path.write_text(text)
            nodes.one.wait(f"saying {words!r}", lambda status: words in status["trouble"])
            nodes.one.ctl("status", "--check", code=3)

        shows(good + 'arbiter = "witness:10.93.0.1:7900"\n', 'unknown key "arbiter"')
        shows(good.replace('"operator"', '"witness:10.93.0.1:7900"'), "still asks operator")
        shows("hold_s = 7\n" + good, "until you stop and start it")
        shows(good.replace('path = "/', 'path = "/other/'), "cannot change")
        path.unlink()
        nodes.one.wait("missing its file", lambda status: "it is missing" in status["trouble"])
        path.write_text(good)
        nodes.one.wait("without trouble", lambda status: not status["trouble"])


@rotates
def test_a_replaced_primary_that_changes_to_the_operator_is_not_promoted_without_a_word() -> None:
    with TwoNodes("mao") as nodes:
        one, two = begin(nodes)
        one.ctl("demote")
        nodes.cut()
        one.wait("cut off", lambda status: not status["peer"]["connected"])
        two.ctl("promote")
        _ask_from_now(one, "operator")
        assert "while the nodes asked another arbiter" in one.refused("promote")


@pytest.mark.parametrize("arbiter", ["operator", "file:{}/another"])
@rotates
def test_a_primary_whose_claim_waits_for_a_dead_witness_changes_its_arbiter(arbiter: str) -> None:
    with TwoNodes("map", arbiter="witness:10.93.0.1:7900", hold_s=90) as nodes:
        nodes.start_witness()
        one, two = begin(nodes)
        nodes.kill_witness()
        two.kill()
        two.start()
        before = two.wait_in_sync()["generation"]
        for node in (two, one):
            _ask_from_now(node, arbiter.format(nodes.base))
        two.wait("renamed", lambda status: status["in_sync"] and status["generation"] != before)
        one.wait("without trouble", lambda status: not status["trouble"])
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
