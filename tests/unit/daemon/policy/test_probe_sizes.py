# SPDX-License-Identifier: Apache-2.0
"""Nodes on one link find out who loses large frames, each by its own echoes and its peers' last word."""

from itertools import permutations

import pytest

from farmd.daemon.policy.probe_sizes import LargeFrames, SizedPeer, SizeRecord, peers_to_echo


class Link:
    """`carries(a, b)` is the largest frame between two nodes, or None if `b` does not answer."""

    def __init__(self, mtus, order=None):
        self.mtus = dict(enumerate(mtus))
        self.records = {node: SizeRecord(0) for node in order or self.mtus}
        self.now_s = 0
        self.ever_out = set()
        self.run(lambda a, b: 9000, 2)

    def run(self, carries, rounds=8):
        """Return the nodes that are out after the `rounds`."""
        common = min(self.mtus.values())
        for _ in range(rounds):
            self.now_s += 2
            for me, record in self.records.items():
                peers = [SizedPeer(node, mtu, self.state(node)) for node, mtu in self.mtus.items() if node != me]
                lost = {}
                for peer in peers_to_echo(me, peers):
                    if (most := carries(me, peer.node)) and carries(peer.node, me):
                        sizes = (common, min(self.mtus[me], peer.mtu))
                        lost[peer] = next((size for size in sizes if size > most), 0)
                record.record(self.now_s, common, lost)
                out = {node for node in self.mtus if self.state(node) is LargeFrames.LOST_ALONE}
                self.ever_out |= out
        return out

    def state(self, node):
        return self.records[node].state(self.now_s)


def lossy(*nodes, most=1400):
    return lambda a, b: most if {a, b} & set(nodes) else 9000


@pytest.mark.parametrize(("count", "bad"), [(3, (0,)), (3, (2,)), (5, (1, 3)), (4, (1, 2)), (16, (7,))])
def test_only_the_nodes_that_lose_large_frames_go_out_and_they_return(count, bad):
    link = Link([1500] * count)
    assert link.run(lossy(*bad), 5) == link.ever_out == set(bad)
    link.run(lossy(*bad))
    assert not any(record.lost_with for node, record in link.records.items() if node not in bad)
    assert link.run(lossy(), 1) == set()


@pytest.mark.parametrize("order", [*permutations(range(3)), (0, 1)])
def test_nobody_goes_out_when_all_fail_or_are_repaired_at_once_but_each_tells(order):
    link = Link([1500] * len(order), order)
    link.run(lossy(*order))
    assert all(set(record.lost_with.values()) == {1500} for record in link.records.values())
    link.run(lossy())
    assert (link.ever_out, [record.lost_with for record in link.records.values()]) == (set(), [{}] * len(order))


def test_a_loss_between_two_nodes_takes_neither_out_even_while_the_third_is_busy():
    link = Link([1500] * 3)
    link.run(lambda a, b: 9000 if 2 in (a, b) else 1400)
    assert link.records[0].lost_with == {1: 1500}
    link.run(lambda a, b: None if 2 in (a, b) else 1400)
    assert link.ever_out == set()


@pytest.mark.parametrize(("mtus", "telling"), [((9000, 1500, 1500), []), ((9000, 9000, 9000, 1500, 1500), [0, 1, 2])])
def test_jumbo_frames_on_some_nodes_take_nobody_out(mtus, telling):
    link = Link(mtus)
    link.run(lambda a, b: 1500)
    told = {end for node, record in link.records.items() for peer in record.lost_with for end in (node, peer)}
    assert (link.ever_out, sorted(told)) == (set(), telling)


def test_a_node_stays_out_through_a_restart_of_its_peers_but_not_for_good():
    link = Link([1500] * 3)
    link.run(lossy(2))
    assert link.run(lambda a, b: None, 5) == {2}
    assert link.run(lambda a, b: None, 6) == set()
