# SPDX-License-Identifier: Apache-2.0
"""What keeps filter or fence from acting without any error: another's qdisc, and drivers that take native XDP."""

import asyncio
import os
import re
from dataclasses import replace

import pytest

from farmd.config.farm.values import AttachMode
from farmd.daemon.network.fence_watch import FenceWatch
from farmd.doctor.link import attach_interrupts
from farmd.filter import fence
from farmd.filter.kernel import xdp_presence
from farmd.host.vips import watch
from tests.packet.rig import CLIENT4, CLIENT_MAC, KEY, NODE4, VIP4, Rig
from tests.packet.test_fence import FENCED, MODULE, connection, hears

pytestmark = pytest.mark.root
HAS_TCX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 6)


@pytest.fixture(scope="module")
def node():
    with Rig("obstacles") as rig:
        rig.config = replace(rig.config, modules=(MODULE,))
        rig.attach().close()
        rig.node.ip(f"addr add {VIP4}/32 dev lo")
        rig.node.ip(f"addr add {NODE4}/24 dev eth0")
        rig.node.ip(f"neigh add {CLIENT4} lladdr {CLIENT_MAC} dev eth0")
        rig.client.ip(f"addr add {CLIENT4}/24 dev eth0")
        yield rig


def answers_without_a_lease(node: Rig) -> bool:
    node.reset()
    with connection(node, FENCED) as (server, client):
        node.hold_lease(-1)
        server.sendall(b"too late")
        return hears(client, b"too late")


def test_a_fence_that_a_traffic_shaper_displaces_comes_back_or_is_reported(node: Rig) -> None:
    told = []
    watching = FenceWatch(node.config, lambda _, text: told.append(text))

    def look() -> list[str]:
        node.run(watching.look)
        return [one.kind.code for one in asyncio.run(watching.show()).findings]

    assert (look(), told) == ([], [])
    node.node.shell("tc qdisc del dev eth0 clsact")
    node.node.shell("tc qdisc add dev eth0 handle ffff: ingress")
    assert answers_without_a_lease(node)

    found = look()
    assert (found, answers_without_a_lease(node)) in (([], False), (["fence-blocked"], True))
    assert not (found and HAS_TCX)
    assert "farm_fence" not in node.node.shell("tc filter show dev eth0 ingress")

    node.run(fence.take_away, node.facts.ifindex)
    assert answers_without_a_lease(node)
    node.node.shell("tc qdisc del dev eth0 ingress")
    assert (look(), answers_without_a_lease(node)) == ([], False)
    assert "eth0 had lost its fence" in told[-1]


@pytest.mark.parametrize(
    ("driver", "mtu", "mode"),
    [
        ("mlx5_core", 1500, "native"),
        ("mlx5_core", 9000, "generic"),
        ("hv_netvsc", 1500, "generic"),
        ("ice", 9000, "native"),
    ],
)
def test_auto_takes_native_mode_only_where_the_filter_works_in_it(node: Rig, driver, mtu, mode) -> None:
    """A veth stands for the card."""
    node.node.ip(f"link add c{driver[:3]}{mtu} type veth")
    card = replace(node.interface_facts(f"c{driver[:3]}{mtu}", ""), driver=driver, mtu=mtu)

    node.run(node.filter.follow, replace(node.config, interfaces=()), KEY, [node.facts, card])

    assert node.filter.attachments[1].mode == mode
    assert attach_interrupts(card, AttachMode.AUTO) == (mode == "native")
    assert not attach_interrupts(card, AttachMode.GENERIC)


def test_the_filter_leaves_the_driver_when_jumbo_frames_are_switched_on(node: Rig) -> None:
    node.node.ip("link add card type veth")
    card, config = replace(node.interface_facts("card", ""), driver="mlx5_core"), replace(node.config, interfaces=())
    node.run(node.filter.follow, config, KEY, [node.facts, card])
    before = node.run(watch.look, ["card"], ())
    assert node.run(xdp_presence, card.ifindex).native

    node.node.ip("link set card mtu 9000")
    node.run(node.filter.follow, config, KEY, [node.facts, replace(card, mtu=9000)])

    assert node.run(watch.look, ["card"], ()) != before
    assert node.run(xdp_presence, card.ifindex).generic
