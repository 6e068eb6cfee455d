# SPDX-License-Identifier: Apache-2.0
"""An arbiter that is dead or not shared, and settings that differ, show before a failover is needed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from farmd.config.mirrorfile import load, save
from tests.mirror.nodes import MirrorNode, TwoNodes, begin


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
        one, two = nodes.nodes
        nodes.start_witness()
        begin(nodes)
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


def test_a_file_that_the_nodes_do_not_share_is_noticed_until_both_name_another() -> None:
    with TwoNodes("maf") as nodes:
        one, two = nodes.nodes
        _change(two, arbiter=f"file:{nodes.base}/another")
        begin(nodes)
        _both_say(nodes, "the same `arbiter`")
        assert "does not find generation" in one.refused("swap")
        one.ctl("demote")
        for node in nodes.nodes:
            node.wait("naming node 1", lambda status: "promote node 1, which was primary last" in status["why"])

        one.ctl("promote")
        before = one.wait_in_sync()["generation"]
        for node in nodes.nodes:
            shared = replace(load(node.state / "m"), arbiter=f"file:{nodes.base}/shared")
            save(node.state / "m", shared, replace_it=True)
        for node in nodes.nodes:
            node.wait("mended", lambda now: now["generation"] != before and now["in_sync"] and not now["trouble"])
        one.ctl("swap")


@pytest.mark.parametrize(("number", "key", "value"), [(1, "ack", "async"), (2, "arbiter", "operator")])
def test_settings_that_can_lose_writes_are_shown_and_need_a_word(number: int, key: str, value: str) -> None:
    with TwoNodes("mas") as nodes:
        one, two = nodes.nodes
        _change(nodes.nodes[number - 1], **{key: value})
        begin(nodes)
        _both_say(nodes, f"the same `{key}`")
        one.kill()
        assert "--accept stale" in two.refused("promote")
        two.ctl("promote", "--accept", "stale")
