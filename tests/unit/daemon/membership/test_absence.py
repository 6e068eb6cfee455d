# SPDX-License-Identifier: Apache-2.0
"""Which members count as gone, and the key `heal_after`."""

from dataclasses import replace

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm import reader
from farmd.daemon.membership.absence import AbsenceWatch
from farmd.model.cluster.nodes import MemberState
from tests.unit import farms
from tests.unit.config.samples import FARM

N1, N2, N3 = farms.NODES


class Node:
    """node1's watch, with an engine whose report the test sets."""

    def __init__(self, folder, heal_after_s=60.0):
        config = farms.config(folder)
        self.config = replace(config, heal_after_s=heal_after_s, engine_socket=folder / "engine.sock")
        self.now_s, self.heard_s, self.phase = 1000, 999, "serving"
        self.state, self.view = MemberState.FAILED, farms.view(frozenset({N1, N2}))
        self.restart()

    def restart(self):
        self.watch = AbsenceWatch(self.config, self.report)

    async def report(self):
        report = farms.report(self.view)
        third = replace(report.peers[2], state=self.state, last_heard_ns=self.heard_s * 10**9)
        return replace(report, at_ns=self.now_s * 10**9, phase=self.phase, peers=(*report.peers[:2], third))

    async def gone_after(self, seconds):
        await self.watch.poll()
        for _ in range(seconds // 2):
            self.now_s += 2
            await self.watch.poll()
        return self.watch.gone


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.LEFT, MemberState.UNSEEN])
async def test_a_silent_member_is_gone_after_the_wait_although_farmd_restarts(tmp_path, state):
    node = Node(tmp_path)
    node.state = state
    assert await node.gone_after(58) == []
    node.restart()
    assert await node.gone_after(2) == ["node3"]


async def test_nobody_is_gone_when_healing_is_off(tmp_path):
    assert await Node(tmp_path, None).gone_after(4000) == []


async def test_a_member_that_was_heard_between_two_looks_is_counted_anew(tmp_path):
    node = Node(tmp_path)
    await node.gone_after(58)
    node.heard_s, node.now_s = node.now_s + 1, node.now_s + 2
    assert await node.gone_after(58) == []
    assert await node.gone_after(2) == ["node3"]


async def test_a_drained_member_is_away_on_purpose(tmp_path):
    node = Node(tmp_path)
    node.view = farms.view(frozenset({N1, N2}), drained=frozenset({N3}))
    assert await node.gone_after(100) == []


async def test_a_member_that_only_this_node_misses_is_not_gone(tmp_path):
    node = Node(tmp_path)
    node.view = farms.view()
    assert await node.gone_after(100) == []


@pytest.mark.parametrize(("cut_off_s", "left_s"), [(50, 20), (200, 60)])
async def test_time_without_a_quorum_does_not_count(tmp_path, cut_off_s, left_s):
    node = Node(tmp_path)
    await node.gone_after(36)
    node.phase = "waiting"
    assert await node.gone_after(cut_off_s) == []
    node.phase = "serving"
    assert await node.gone_after(left_s - 2) == []
    assert await node.gone_after(2) == ["node3"]


def heal_after_s(tmp_path, line):
    text = FARM.replace("[farm]\n", f"[farm]\n{line}\n")
    return reader.parse(text, tmp_path / "farm.toml", host_name="north").heal_after_s


@pytest.mark.parametrize(("value", "seconds"), [('"20s"', 20), ('"1 hour"', 3600), ('"off"', None), ('"OFF"', None)])
def test_the_wait_is_a_duration_or_off(tmp_path, value, seconds):
    assert heal_after_s(tmp_path, "") == 1800
    assert heal_after_s(tmp_path, f"heal_after = {value}") == seconds


@pytest.mark.parametrize("value", ["30", '"30"', '"0s"', '"never"', '"-5m"', "true", '""'])
def test_another_wait_is_refused(tmp_path, value):
    with pytest.raises(ConfigError, match="heal_after"):
        heal_after_s(tmp_path, f"heal_after = {value}")
