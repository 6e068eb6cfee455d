# SPDX-License-Identifier: Apache-2.0
"""Which echoes a node sends, and which of them take it out."""

from dataclasses import replace
from ipaddress import ip_interface
from itertools import cycle
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.daemon.network.probes.probe_peers import ProbePeer
from farmd.daemon.network.probes.size_probes import SizeProbes
from farmd.daemon.policy.eligibility import MET
from farmd.daemon.policy.probe_sizes import LargeFrames
from farmd.model.network.interfaces import InterfaceFacts
from tests.unit import farms

LINK = InterfaceFacts("eth0", 2, bytes(6), "", "", 1500)


class Peers:
    """Two peers with the `mtu` that they announce. `echoes` are the outcomes, in turn."""

    def __init__(self, mtu, echoes):
        passing = ProbePeer(0, "eth0", b"", (), frozenset(), frozenset(), {}, 0, mtu=mtu, large_frames=LargeFrames.PASS)
        self.heard = [replace(passing, node=node) for node in farms.NODES[1:]]
        self.echo = AsyncMock(side_effect=cycle(echoes))

    def mtu(self, interface):
        return LINK.mtu


def start(folder, peers, eligibility, *, is_link_full=False):
    config = replace(farms.config(folder), api_socket=folder / "api.sock")
    probes = SizeProbes(config, peers, eligibility, lambda: is_link_full, AsyncMock())
    probes.follow({LINK: [ip_interface((farms.VIP4, 24))]}, {})
    return probes


@pytest.mark.parametrize(
    ("mtu", "echoes", "is_link_full", "sizes", "is_out"),
    [
        (1500, [False], False, {1500}, True),
        (9000, [False], False, {1500}, True),
        (1400, [True], False, {1400}, False),
        (0, [False], False, set(), False),
        (1500, [None], False, {1500}, False),
        (1500, [False, False, True], False, {1500}, False),
        (1500, [False], True, {1500}, False),
    ],
    ids=["lost", "jumbo peers", "smaller peers", "older release", "busy peers", "random loss", "full link"],
)
async def test_only_a_steady_loss_takes_a_node_out(tmp_path, mtu, echoes, is_link_full, sizes, is_out):
    probes = start(tmp_path, peers := Peers(mtu, echoes), Mock(), is_link_full=is_link_full)
    for _ in range(8):
        await probes.step()
    assert {call.args[1] for call in peers.echo.call_args_list} == sizes
    assert (bool(probes.cut_off()), len(list(probes.findings()))) == (is_out, is_out)


async def test_a_restart_of_farmd_gives_no_clients_back_before_an_echo_has_passed(tmp_path):
    probes = start(tmp_path, Peers(1500, [False]), Mock())
    for _ in range(3):
        await probes.step()
    probes = start(tmp_path, Peers(1500, [True]), eligibility := Mock())
    assert (eligibility.report.call_args.args[2].state, len(probes.cut_off())) == ("unknown", 2)
    await probes.step()
    probes.give_up_shared(farms.report(farms.view()), probes.cut_off())
    assert eligibility.report.call_args.args[2] == MET
