# SPDX-License-Identifier: Apache-2.0
"""Which clients a new owner answers, and when (`farmd.cluster.protocol.replaying`)."""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.replaying import LOOK_BACK_NS, SPREAD_NS
from farmd.cluster.protocol.values.commands import ReplaySyns
from farmd.cluster.protocol.values.messages import Propose, Start
from tests.unit.cluster.protocol.playbook import ALL, N0, N1, N2, Playbook, ballot, view

ROUND_TRIP_MS = 150


def replays(play: Playbook) -> list[ReplaySyns]:
    return [one for one in play.did if isinstance(one, ReplaySyns)]


def lose_node_1(play: Playbook, contested: int, *, alive: bool, unfit: bool = False) -> int:
    """Node 0 proposes and starts a view in which node 1 is drained, or lost; returns the buckets that node 2 gains."""
    second = view(2, ALL if alive else frozenset({N0, N2}), replace(view(1), drained=frozenset({N1} if alive else ())))
    gained = second.share(0, N2) & ~view(1).share(0, N2)
    if not alive:
        play.steady(600, ballot(1), N0)
    play.receive(N0, Propose(second, False, ()))
    seq = play.heartbeat().seq
    if alive:
        play.hear(N1, ballot(2), unfit=unfit)
    play.hear(N0, ballot(2), echo=seq, clear=True)
    play.receive(N0, Start(ballot(2), (contested & gained,)))
    assert gained
    assert play.own() == second.share(0, N2)
    return gained


def test_a_dead_nodes_clients_are_answered_at_once() -> None:
    play = Playbook().serving()
    gained = lose_node_1(play, contested=0, alive=False)

    (one,) = replays(play)
    assert one == ReplaySyns((gained,), play.now_ns - LOOK_BACK_NS)
    assert play.order().index("WriteBitmaps") < play.order().index("ReplaySyns"), "the filter asks whose they are"
    assert replays(play.wait(400)) == []


def test_a_live_nodes_clients_are_answered_when_its_own_answer_would_have_shown() -> None:
    play = Playbook().serving()
    before_ns = play.now_ns - SPREAD_NS
    gained = lose_node_1(play, contested=-1, alive=True)

    assert replays(play) == []
    assert replays(play.wait(ROUND_TRIP_MS - 1)) == []
    first = replays(play.wait(1))
    assert [one.bitmaps for one in first] == [(gained,)]
    assert before_ns <= first[0].since_ns <= before_ns + 2_000_000, "it has answered all that came before"
    assert replays(play.wait(999)) == []
    assert replays(play.wait(1)) == [ReplaySyns((gained,), play.now_ns - LOOK_BACK_NS)], "unless it was overloaded"
    assert replays(play.wait(2000)) == []


def test_each_bucket_by_who_had_it() -> None:
    play = Playbook().serving()
    some = (1 << 2000) - 1
    gained = lose_node_1(play, contested=some, alive=True)

    assert [one.bitmaps for one in replays(play)] == [(gained & ~some,)]
    assert [one.bitmaps for one in replays(play.wait(ROUND_TRIP_MS))] == [(gained & some,)]


def test_a_node_that_clients_cannot_reach_has_answered_nobody() -> None:
    play = Playbook().serving()
    gained = lose_node_1(play, contested=-1, alive=True, unfit=True)

    assert [one.bitmaps for one in replays(play)] == [(gained,)]
    assert replays(play.wait(400)) == []


def test_a_lease_that_is_regained() -> None:
    play = Playbook().serving().wait(600)
    assert play.own() == 0
    seq = play.wait(100).heartbeat().seq
    play.hear(N0, ballot(1), echo=seq, clear=True)

    assert [one.bitmaps for one in replays(play)] == [(view(1).share(0, N2),)]


def test_what_was_open_all_the_time_is_not_looked_through() -> None:
    play = Playbook().serving()
    same = view(2, ALL, previous=view(1))
    play.receive(N0, Propose(same, False, ()))
    seq = play.heartbeat().seq
    play.hear(N0, ballot(2), echo=seq, clear=True)
    play.hear(N1, ballot(2), echo=seq, clear=True)
    play.receive(N0, Start(ballot(2), (0,)))

    assert replays(play) == []
    assert replays(play.wait(ROUND_TRIP_MS)) == []
