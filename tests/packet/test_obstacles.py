# SPDX-License-Identifier: Apache-2.0
"""What keeps filter or fence from acting without any error: another's qdisc, and drivers that take native XDP."""

import asyncio
import ctypes
import os
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.config.farm.values import AttachMode
from farmd.daemon.network.fence_watch import FenceWatch
from farmd.doctor.link import attach_interrupts
from farmd.filter import fence
from farmd.filter.control import OBJECT
from farmd.filter.kernel import FilterLink, Program, load, xdp_presence
from farmd.host.vips import watch
from tests.packet.rig import CLIENT4, CLIENT_MAC, KEY, NODE4, VIP4, Rig
from tests.packet.test_fence import FENCED, MODULE, connection, hears

pytestmark = pytest.mark.root
HAS_TCX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 6)
UNIT = Path(__file__).parents[2] / "farmd/install/units/farmd.service"
CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}


def keep_only_the_units_capabilities() -> None:
    """For the calling thread."""
    (names,) = re.findall(r"^CapabilityBoundingSet=(.*)", UNIT.read_text(), re.MULTILINE)
    high, low = divmod(sum(1 << CAPABILITIES[name] for name in names.split()), 1 << 32)
    version_3 = (ctypes.c_uint32 * 2)(0x20080522, 0)
    assert ctypes.CDLL(None).capset(version_3, (ctypes.c_uint32 * 6)(low, low, 0, high, high, 0)) == 0


@pytest.fixture(scope="module")
def node():
    with Rig("obstacles") as rig:
        rig.run(keep_only_the_units_capabilities)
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

    with Program.get(node.pin_dir / "fence") as program:  # As at each start of farmd.
        node.run(fence.put, program, node.facts.ifindex, node.pin_dir)
    assert answers_without_a_lease(node) == bool(found)

    node.run(fence.take_away, node.facts.ifindex, node.pin_dir)
    assert answers_without_a_lease(node)
    node.node.shell("tc qdisc del dev eth0 ingress")
    assert (look(), answers_without_a_lease(node)) == ([], False)
    assert "eth0 had lost its fence" in told[-1]


def test_a_fence_at_tcx_is_replaced_by_a_new_one_and_ends_with_its_interface_or_the_qdisc(node: Rig) -> None:
    node.node.ip("link add shaped type veth")
    node.node.shell("tc qdisc add dev shaped handle ffff: ingress")
    ifindex = node.interface_facts("shaped").ifindex
    pin = node.pin_dir / f"tcx-{ifindex}"

    def put(program: Program) -> tuple[int, int] | None:
        node.run(fence.put, program, ifindex, node.pin_dir)
        if not pin.exists():
            return None
        with FilterLink.get(pin) as link:
            return link.target()

    with Program.get(node.pin_dir / "fence") as old, closing(node.run(load, OBJECT, {}, ("farm_fence",))) as loaded:
        new = loaded.programs["farm_fence"]
        # Before Linux 6.6 there is no tcx, and so never a link.
        assert put(old) == ((old.identity()[0], ifindex) if HAS_TCX else None)
        attached = (new.identity()[0], ifindex) if HAS_TCX else None
        assert put(new) == attached

        node.node.ip("link del shaped")
        node.node.ip(f"link add shaped index {ifindex} type veth")
        node.node.shell("tc qdisc add dev shaped handle ffff: ingress")
        assert put(new) == attached

        node.node.shell("tc qdisc del dev shaped ingress")
        assert put(new) is None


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
