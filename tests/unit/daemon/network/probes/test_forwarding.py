# SPDX-License-Identifier: Apache-2.0
"""A node of a directed farm blames the network only if a peer's plain probes keep coming without the marked ones."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from farmd.cluster.filter.tables import forwarding_mac_prefix
from farmd.daemon.network.probes import forwarding
from farmd.host.frames.reach import FrameSigner
from tests.unit import farms


def mac_of(node: int) -> bytes:
    return bytes((2, 0, 0, 0, 0, node))


class Rig:
    """A node whose wire and clock the test holds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        config, self.now_s, self.wire = farms.config(), 0.0, MagicMock()
        self.routes = MagicMock(mac_at=lambda _, node: mac_of(node), reads_ttl=lambda *_: False)
        monkeypatch.setattr(forwarding, "KernelRoutes", lambda _: self.routes)
        monkeypatch.setattr(forwarding, "open_capture", lambda *_: self.wire)
        monkeypatch.setattr(forwarding, "monotonic", lambda: self.now_s)
        link = MagicMock(mac=mac_of(config.me.id))
        link.name = config.interfaces[0]
        self.probes = forwarding.ForwardingProbes(config, b"key")
        self.probes.listen([link])
        self.peer = next(node.id for node in config.nodes if node != config.me)
        signer, plain, marked = (
            FrameSigner(b"key"),
            mac_of(self.peer),
            forwarding_mac_prefix(config.farm) + bytes((self.peer, 1)),
        )
        old = signer.frame(link.mac, plain)
        self._frames = {
            "p": lambda: signer.frame(link.mac, plain),
            "m": lambda: signer.frame(link.mac, marked),
            "r": lambda: old,
            "f": lambda: FrameSigner(b"other").frame(link.mac, plain),
        }

    def blames(self, rounds: list[str], step_s: float = 1.0) -> bool:
        """Each letter of a round is a probe: plain, marked, replayed or forged."""
        for kinds in rounds:
            self.now_s += step_s
            self.wire.recv.side_effect = [*(self._frames[kind]() for kind in kinds), BlockingIOError()]
            self.probes.poll()
        return bool(self.probes.findings())


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(monkeypatch)


@pytest.mark.parametrize("end", [["m"], ["pm"], [""] * 5])
def test_ten_lone_probes_are_a_problem_until_a_marked_one_or_a_silence(rig: Rig, end: list[str]) -> None:
    for _ in range(2):
        assert not rig.blames(["p", ""] * 9)
        assert rig.blames(["p"])
        assert rig.blames(["", "p"])
        assert not rig.blames(end)


@pytest.mark.parametrize("rounds", [["pm"], ["m", "p"], [""], ["r"], ["f"], ["m", "p" * 50]])
def test_loss_replays_forgeries_and_bursts_are_no_problem(rig: Rig, rounds: list[str]) -> None:
    assert not rig.blames(rounds * 20)


def test_a_silent_node_is_not_blamed_for_the_probes_of_its_clone(rig: Rig) -> None:
    rig.routes.mac_at = lambda *_: mac_of(rig.peer)
    assert not rig.blames(["pm"] * 20)


@pytest.mark.parametrize("reads_ttl", [True, False])
def test_only_an_older_peer_is_sent_a_marked_probe_and_must_send_one(rig: Rig, reads_ttl: bool) -> None:
    rig.routes.reads_ttl = lambda *_: reads_ttl
    assert rig.blames(["p"] * 20) is not reads_ttl
    sources = {call.args[0][6:12] for call in rig.wire.send.call_args_list}
    me = farms.config().me.id
    assert sources == {mac_of(me)} | (
        set() if reads_ttl else {forwarding_mac_prefix(farms.config().farm) + bytes((me, 1))}
    )


def test_changes_of_the_host_do_not_hasten_the_rounds(rig: Rig) -> None:
    assert rig.blames(["p"] * 10)
    rig.wire.send.reset_mock()
    assert rig.blames([""] * 50, step_s=0.01)
    assert rig.wire.send.call_count == 0
