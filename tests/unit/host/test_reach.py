# SPDX-License-Identifier: Apache-2.0
"""Which of two virtual MACs reaches every node, by what a node hears of the others."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue.system import CANNOT_LISTEN_FOR_FRAMES
from farmd.host.frames import packet_filter, reach
from farmd.host.frames.reach import Choice, FrameSigner, Reach, Silence
from farmd.host.vips.answering import AnswerWatch
from tests.raising import raises_kind
from tests.unit import farms

USUAL, SPARE = b"usual!", b"spare!"
EVERYBODY = b"\xff" * 6
ONE, TWO = b"node 1", b"node 2"
BOTH = {(USUAL, ONE), (SPARE, ONE), (USUAL, TWO), (SPARE, TWO)}


def test_a_node_that_is_heard_at_the_spare_address_only_moves_the_vips() -> None:
    choice = Choice(USUAL, SPARE)
    lost = BOTH - {(USUAL, TWO)}

    assert [choice.end_round(heard) for heard in (BOTH, lost, lost, lost)] == [USUAL, USUAL, SPARE, SPARE]
    assert [choice.end_round(heard) for heard in (BOTH, BOTH)] == [USUAL, USUAL]


def test_silence_moves_nothing() -> None:
    """The other nodes are dead, or this one is cut off."""
    choice = Choice(USUAL, SPARE)

    assert {choice.end_round(heard) for heard in (BOTH, (), (), {(USUAL, ONE)}, ())} == {USUAL}
    for _ in range(3):
        choice.end_round({(SPARE, ONE)})
    assert choice.end_round(()) == SPARE


def test_a_frame_that_came_a_round_earlier_than_its_twin_is_no_loss() -> None:
    choice = Choice(USUAL, SPARE)

    assert {choice.end_round(heard) for heard in ({(USUAL, ONE)}, {(SPARE, ONE), (USUAL, ONE)}, {(SPARE, ONE)})} == {
        USUAL
    }


def test_nobody_without_the_key_is_taken_for_a_node() -> None:
    node, other = FrameSigner(b"a key of nodes!!"), FrameSigner(b"a key of nodes!!")
    frame = node.frame(USUAL, ONE)

    assert other.open(frame) == (USUAL, ONE)
    assert other.open(frame) is None, "somebody repeats it"
    assert other.open(node.frame(SPARE, ONE)) == (SPARE, ONE)
    assert other.open(SPARE + node.frame(USUAL, ONE)[6:]) is None, "it was for another address"
    assert other.open(FrameSigner(b"another key.....").frame(USUAL, ONE)) is None
    assert other.open(b"") is None


def test_who_pauses_every_eight_seconds_is_noticed_and_a_restart_of_farmd_is_not() -> None:
    silence = Silence(0.0)
    for second in range(60):
        silence.end(second)
    silence.end(65.0)  # All start again.
    assert not silence.is_long(70.0)

    for at_s in (73.0, 81.0, 89.0):
        silence.end(at_s)
    assert silence.is_long(90.0)
    assert silence.is_long(120.0 + 9.0)
    silence.end(129.0)
    for second in range(130, 200):
        silence.end(second)
    assert not silence.is_long(200.0)


@pytest.mark.parametrize(
    ("pause_s", "addresses", "is_lost"),
    [
        (1, [USUAL, SPARE, EVERYBODY], False),
        (12, [USUAL, SPARE, EVERYBODY], False),  # A busy farmd, here or there.
        (4, [USUAL, SPARE], False),  # Of release 7227c079.
        (1, [], False),
        (1, [EVERYBODY], True),
        (4, [EVERYBODY], True),
    ],
)
def test_the_switch_is_blamed_only_for_frames_that_a_peer_has_sent(monkeypatch, pause_s, addresses, is_lost):
    clock, wire, peer = MagicMock(return_value=0.0), MagicMock(), FrameSigner(b"key")
    monkeypatch.setattr("farmd.host.frames.reach.time", MagicMock(monotonic=clock))
    node = Reach(USUAL, SPARE, b"key")
    node._wires = [(wire, b"node 9")]

    def is_lost_after(seconds, arriving):
        clock.return_value += seconds
        wire.recv.side_effect = [*(peer.frame(to, ONE) for to in arriving), BlockingIOError]
        node.poll()
        return node.is_lost

    seen = [is_lost_after(pause_s, addresses) for _ in range(20)]

    assert (any(seen[:5]), any(seen), seen[-1]) == (False, is_lost, is_lost)
    assert {sent.args[0][:6] for sent in wire.send.call_args_list} == {USUAL, SPARE, EVERYBODY}
    assert not is_lost_after(11, []), "the peers' farmds have stopped"


def test_a_farmd_that_starts_again_leaves_the_vips_where_they_are(tmp_path: Path) -> None:
    config = replace(farms.config(), engine_socket=tmp_path / "engine.sock")
    assert reach.with_saved_virtual_mac(config) == config
    assert config.spare_mac is not None

    moved = replace(config, virtual_mac=config.spare_mac)
    reach.save_virtual_mac(moved)
    assert reach.with_saved_virtual_mac(config) == moved
    assert reach.with_saved_virtual_mac(replace(config, virtual_mac=b"other!")).virtual_mac == b"other!", (
        "farm.toml has another one now"
    )
    reach.save_virtual_mac(config)
    assert reach.with_saved_virtual_mac(config) == config


def test_a_note_of_the_last_farmd_that_cannot_be_read_is_told_and_a_missing_one_is_not(tmp_path: Path) -> None:
    config = replace(farms.config(), engine_socket=tmp_path / "engine.sock")

    def told() -> list[str]:
        said: list[str] = []
        assert reach.with_saved_virtual_mac(config, said.append) == config
        AnswerWatch(tmp_path, said.append)
        return [text.partition(". ")[0] for text in said]

    assert told() == []
    notes = [tmp_path / "virtual-mac", tmp_path / "routes.json"]
    for path in notes:
        path.mkdir()
    assert told() == [f"{path} cannot be read: Is a directory" for path in notes]


def test_a_server_without_free_descriptors_says_that_it_cannot_hear(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr("farmd.base.net.packet_socket.PacketSocket.__init__", refuse)
    with raises_kind(CANNOT_LISTEN_FOR_FRAMES, interface="eth0", cause="Too many open files"):
        packet_filter.open_capture("eth0", 0, [])


def test_the_node_at_whose_port_the_switch_has_learned_the_usual_address_moves_too() -> None:
    """It hears everybody there. It went on telling neighbours that address, and two thirds of their clients waited."""
    theirs, mine, choice = FrameSigner(b"a key of nodes!!"), FrameSigner(b"a key of nodes!!"), Choice(USUAL, SPARE)
    for has_lost, expected in ((True, SPARE), (False, USUAL)):
        assert mine.open(theirs.frame(USUAL, ONE, has_lost=has_lost))
        assert choice.end_round(BOTH, peer_has_lost=ONE in mine.losers) == expected
        assert not choice.has_lost, "else the nodes would keep each other at the spare address"
    assert mine.open(theirs.frame(USUAL, ONE)[:-1] + b"x")
    assert not mine.losers
