# SPDX-License-Identifier: Apache-2.0
"""What keeps filter or fence from acting without any error: another's qdisc, and drivers that take native XDP."""

import ctypes
import os
import re
import socket
import struct
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import ARP, Ether

from farmd.cluster.filter import fence, ingress
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.control import OBJECT, Filter
from farmd.cluster.filter.kernel import FilterLink, Program, load, xdp_presence
from farmd.cluster.filter.proof import Proofs
from farmd.cluster.filter.reasons import VERDICTS
from farmd.cluster.filter.safeguards import SafeguardCheck
from farmd.config.farm.values import AttachMode, FarmConfig
from farmd.host.vips import watch
from farmd.interfaces.doctor.link import attach_interrupts
from tests.packet.rig import CLIENT4, CLIENT_MAC, KEY, NODE4, VIP4, VIRTUAL_MAC, Rig, mac_bytes
from tests.support.packet.fence import FENCED, MODULE, connection, hears

pytestmark = pytest.mark.root
KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
HAS_TCX = KERNEL >= (6, 6)
SYS_BPF, BPF_PROG_TEST_RUN = {"x86_64": 321, "aarch64": 280}[os.uname().machine], 10
UNIT = Path(__file__).parents[2] / "farmd/control/install/units/farmd.service"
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


@pytest.fixture
def guards(node: Rig):
    with closing(SafeguardCheck(node.filter)) as guards:
        yield guards


def prove(node: Rig, guards: SafeguardCheck, config: FarmConfig | None = None) -> tuple[bool, list[str]]:
    """Whether one round has repaired anything, and what it has found."""
    mended = node.run(guards.check_and_repair, config or node.config, [node.facts])
    return bool(mended), [one.kind.code for one in guards.findings]


DISPLACEMENTS = {
    "the qdisc ingress": ("tc qdisc del dev eth0 clsact", "tc qdisc add dev eth0 handle ffff: ingress"),
    "an earlier filter": ("tc filter add dev eth0 egress protocol ip priority 1 u32 match u32 0 0 classid 1:1",),
}


@pytest.mark.parametrize("commands", DISPLACEMENTS.values(), ids=DISPLACEMENTS)
def test_a_fence_that_a_traffic_shaper_displaces_comes_back_or_is_reported(node: Rig, guards, commands) -> None:
    assert prove(node, guards) == (False, [])
    for command in commands:
        node.node.shell(command)
    assert answers_without_a_lease(node)

    assert prove(node, guards) == ((True, []) if HAS_TCX else (False, ["fence-blocked"]))
    assert answers_without_a_lease(node) != HAS_TCX
    assert "farm_fence" not in node.node.shell("tc filter show dev eth0 ingress")

    with Program.get(node.pin_dir / "fence") as program:  # As at each start of farmd.
        node.run(fence.attach_fence, program, node.facts.ifindex, node.pin_dir)
    assert answers_without_a_lease(node) != HAS_TCX

    node.run(fence.detach_fence, node.facts.ifindex, node.pin_dir)
    assert answers_without_a_lease(node)
    node.node.shell("tc qdisc del dev eth0 parent ffff:fff1")
    assert (prove(node, guards), answers_without_a_lease(node)) == ((True, []), False)


def test_a_filter_that_was_taken_off_its_interface_comes_back(node: Rig, guards) -> None:
    assert [prove(node, guards) for _ in range(3)] == [(False, [])] * 3
    node.run(ingress.detach_filter, node.facts.ifindex, node.pin_dir)

    assert [prove(node, guards) for _ in range(4)] == [(False, []), (True, []), (False, []), (False, [])]
    assert node.mode() == "generic"
    node.attach().close()
    assert node.mode() == "generic", "a restart does not go back to the mode that failed"


@pytest.mark.parametrize("mode", [AttachMode.AUTO, AttachMode.NATIVE])
def test_a_filter_in_a_driver_is_proved_by_a_peers_frames(node: Rig, guards, mode: AttachMode) -> None:
    """The failing driver is one that gives frames the index of another device, as hv_netvsc does."""
    config = replace(node.config, attach_mode=mode)
    node.run(node.filter.attach_again, replace(config, attach_mode=AttachMode.NATIVE), node.facts)

    def after_a_peers_frame() -> tuple[bool, list[str]]:
        node.client.run(peer.ask_peers_filters, "eth0", mac_bytes(CLIENT_MAC), [node.facts.mac])
        assert capture.recv(100)
        return prove(node, guards, config)

    with (
        closing(node.client.run(Proofs)) as peer,
        node.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(lib.FARM_PROOF_TYPE)) as capture,
    ):
        capture.settimeout(20)
        try:
            assert [after_a_peers_frame() for _ in range(4)] == [(False, [])] * 4
            node.run(node.filter.configure, config, KEY, [replace(node.facts, ifindex=999)])
            assert [after_a_peers_frame() for _ in range(2)] == [(False, []), (True, [])]
            assert (node.mode() != "native") == (mode is AttachMode.AUTO)
            assert after_a_peers_frame() == (False, ["filter-bypassed"])

            node.reset()
            assert after_a_peers_frame() == (False, [])
        finally:
            node.reset()
            node.run(node.filter.attach_again, node.config, node.facts)


def run_with_first_buffer(node: Rig, frame: bytes, first_bytes: int) -> tuple[str, bytes]:
    """The verdict, and the frame as it leaves. What follows `first_bytes` lies in another buffer."""
    data, out = ctypes.create_string_buffer(frame, len(frame)), ctypes.create_string_buffer(len(frame))
    context = (ctypes.c_uint32 * 6)(0, first_bytes, 0, node.facts.ifindex)
    data_at, out_at, context_at = map(ctypes.addressof, (data, out, context))
    fields = (node.attached.fd, 0, len(frame), len(frame), data_at, out_at, 1, 0, 24, 0, context_at, 0)
    call = ctypes.create_string_buffer(struct.pack("4I2Q4I2Q", *fields), 80)
    assert node.run(ctypes.CDLL(None).syscall, SYS_BPF, BPF_PROG_TEST_RUN, call, len(call)) == 0
    return VERDICTS[struct.unpack_from("I", call, 4)[0]], out.raw


@pytest.mark.parametrize("state", ["own", "none"])
def test_a_frame_is_classified_alike_wherever_its_first_buffer_ends(node: Rig, state: str) -> None:
    """Before Linux 6.18 a test cannot choose that place. tests/native has what the filter does there."""
    node.reset()
    node.state(state)
    syn = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / IP(src=CLIENT4, dst=VIP4) / TCP(dport=80)
    question = Ether(dst="ff:ff:ff:ff:ff:ff", src=CLIENT_MAC) / ARP(hwsrc=CLIENT_MAC, psrc=CLIENT4, pdst=VIP4)

    for frame, verdict in ((syn, "pass"), (question, "tx")):
        whole = bytes(frame).ljust(60, b"\0")
        expected = (verdict if state == "own" else "drop", node.classify(whole).frame)
        for first_bytes in (0, 14, 34, 60) if KERNEL >= (6, 18) else (60,):
            assert run_with_first_buffer(node, whole, first_bytes) == expected


def test_a_fence_at_tcx_is_replaced_by_a_new_one_and_stays_there(node: Rig) -> None:
    node.node.ip("link add shaped type veth")
    node.node.shell("tc qdisc add dev shaped handle ffff: ingress")
    ifindex = node.interface_facts("shaped").ifindex
    pin = node.pin_dir / f"tcx-{ifindex}"

    def put(program: Program) -> tuple[int, int] | None:
        node.run(fence.attach_fence, program, ifindex, node.pin_dir)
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
        assert put(new) == attached


@pytest.mark.parametrize(
    ("driver", "mtu", "mode"),
    [
        ("mlx5_core", 1500, "native"),
        ("mlx5_core", 9000, "tc"),
        ("hv_netvsc", 1500, "tc"),
        ("virtio_net", 1500, "tc"),
        ("vmxnet3", 1500, "tc"),
        ("unheard_of", 1500, "tc"),
        ("ice", 9000, "native"),
    ],
)
def test_auto_takes_native_mode_only_where_the_filter_works_in_it(node: Rig, driver, mtu, mode) -> None:
    """A veth stands for the card."""
    node.node.ip(f"link add c{driver[:3]}{mtu} type veth")
    card = replace(node.interface_facts(f"c{driver[:3]}{mtu}", ""), driver=driver, mtu=mtu)

    node.run(node.filter.follow_interfaces, replace(node.config, interfaces=()), KEY, [node.facts, card])

    assert node.filter.attachments[1].mode == mode
    assert attach_interrupts(card, AttachMode.AUTO) == (mode == "native")
    assert not attach_interrupts(card, AttachMode.GENERIC)


def test_the_filter_leaves_the_driver_when_jumbo_frames_are_switched_on(node: Rig) -> None:
    node.node.ip("link add card type veth")
    card, config = replace(node.interface_facts("card", ""), driver="mlx5_core"), replace(node.config, interfaces=())
    node.run(node.filter.follow_interfaces, config, KEY, [node.facts, card])
    before = node.run(watch.poll, ["card"], ())
    assert node.run(xdp_presence, card.ifindex).native

    node.node.ip("link set card mtu 9000")
    node.run(node.filter.follow_interfaces, config, KEY, [node.facts, replace(card, mtu=9000)])

    assert node.run(watch.poll, ["card"], ()) != before
    assert node.mode(card.ifindex) == "tc"


@pytest.mark.parametrize(
    ("before", "after"),
    [("", ""), ("tc qdisc add dev lent clsact", ""), ("", "tc filter add dev lent ingress u32 match u32 0 0")],
)
def test_the_fences_qdisc_goes_with_it_unless_it_is_somebody_elses_too(node: Rig, before: str, after: str) -> None:
    node.node.ip("link add lent type veth")
    ifindex = node.interface_facts("lent").ifindex
    node.node.shell(before or "true")
    with Program.get(node.pin_dir / "fence") as program:
        node.run(fence.attach_fence, program, ifindex, node.pin_dir)
    node.node.shell(after or "true")

    node.run(fence.detach_fence, ifindex, node.pin_dir)

    qdiscs = node.node.shell("tc qdisc show dev lent")
    node.node.ip("link del lent")
    assert ("clsact" in qdiscs) == bool(before or after)


def test_the_filter_moves_from_a_macvlan_to_the_card_below(node: Rig) -> None:
    node.node.ip("link add upper link eth0 type macvlan")
    upper = node.interface_facts("upper", "macvlan")
    node.run(Filter.attach, replace(node.config, interfaces=("upper",)), KEY, [upper]).close()

    node.attach().close()

    assert (bool(node.mode()), node.mode(upper.ifindex)) == (True, None)
