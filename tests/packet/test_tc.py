# SPDX-License-Identifier: Apache-2.0
"""What differs at tc ingress, with real frames: tags, large segments, other tc filters, and changes of mode."""

import os
import socket
import struct
import subprocess
import threading
import time
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import ARP, Dot1Q, Ether

from farmd.cluster.filter import fence, ingress, links, waiting
from farmd.cluster.filter.control import Filter
from farmd.cluster.filter.kernel import Map, Program
from farmd.cluster.filter.safeguards import SafeguardCheck
from farmd.config.farm.values import AttachMode, Delivery
from farmd.model.cluster.view import ConfigId
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, KEY, NODE4, NODE_MAC, VIP4, VIP6, VIRTUAL_MAC, Rig

pytestmark = pytest.mark.root
SOL_PACKET, PACKET_AUXDATA, PACKET_VNET_HDR = 263, 8, 15
TO_VIP = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC)
NO_RULE = bytes(TO_VIP / IP(src=CLIENT4, dst=VIP4) / TCP(dport=9))


def packet_socket(space, kind: int = 0) -> socket.socket:
    """One with an EtherType hears what has passed the filter."""
    made = space.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, 0)
    space.run(made.bind, ("eth0", kind))
    made.settimeout(20)
    return made


def move_to_qdisc(rig: Rig) -> None:
    """As before Linux 6.6."""
    rig.run(ingress.detach_filter, rig.facts.ifindex, rig.pin_dir)
    with Program.get(rig.pin_dir / "filter_tc") as program:
        rig.run(ingress.attach_in_qdisc, program, rig.facts.ifindex, rig.pin_dir)


def test_an_answer_keeps_the_vlan_tag_of_its_question(rig: Rig) -> None:
    question = Ether(dst="ff:ff:ff:ff:ff:ff", src=CLIENT_MAC) / Dot1Q(vlan=7) / ARP(psrc=CLIENT4, pdst=VIP4)
    with packet_socket(rig.client, 3) as wire:
        wire.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        wire.send(bytes(question))
        frame = b""
        while frame[12:14] != b"\x08\x06":
            frame, [(_, _, about)], _, _ = wire.recvmsg(100, 100)

    answer = Ether(frame)
    assert (answer.src, answer.hwsrc, answer.psrc) == (NODE_MAC, VIRTUAL_MAC, VIP4)
    assert struct.unpack_from("H", about, 16) == (7,)


def test_a_syn_is_kept_with_its_vlan_tag(rig: Rig) -> None:
    rig.state("none")
    syn = bytes(TO_VIP / Dot1Q(vlan=7) / IP(src=CLIENT4, dst=VIP4) / TCP(dport=80))
    with packet_socket(rig.client) as wire:
        wire.send(syn)
    with Map.get(rig.pin_dir / "syns") as syns, syns.memory() as kept:
        assert kept.find(syn) != -1


@pytest.mark.parametrize("first_bytes", [14, 34, 54, 74])
@pytest.mark.parametrize("ip", [IP(src=CLIENT4, dst=VIP4), IPv6(src=CLIENT6, dst=VIP6)], ids=["v4", "v6"])
def test_a_large_frame_is_classified_wherever_its_first_buffer_ends(rig: Rig, ip, first_bytes: int) -> None:
    frame, rule = TO_VIP / ip / TCP(dport=80, flags="A") / bytes(8000), 1 if ip.version == 4 else 2
    for space in (rig.node, rig.client):
        space.ip("link set eth0 mtu 9000")
    with packet_socket(rig.client) as wire, packet_socket(rig.node, frame.type) as stack:
        wire.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        for state, reason in (("none", "drop-not-owner"), ("held", "drop-held-unknown"), ("own", "accept-own")):
            rig.state(state)
            before = rig.counted(rule, reason)
            wire.send(struct.pack("=BBHHHH", 0, 0, first_bytes, 0, 0, 0) + bytes(frame))
            assert rig.counted(rule, reason) == before + 1
        heard = b""
        while len(heard) < 8000:
            heard, (_, _, kind, _, _) = stack.recvfrom(9000)

    assert (heard[:6].hex(":"), heard[6:], kind) == (NODE_MAC, bytes(frame)[6:], socket.PACKET_HOST)


@pytest.mark.parametrize("in_qdisc", [False, True])
def test_other_tc_filters_come_after_ours_and_get_what_passes(in_qdisc: bool) -> None:
    with Rig("tc-others") as rig, packet_socket(rig.client) as wire:
        rig.node.shell("tc filter add dev eth0 ingress protocol ip priority 2 u32 match u32 0 0 classid 1:1")
        drop = "tc filter add dev eth0 ingress protocol arp priority 3 bpf da bytecode"
        rig.run(subprocess.run, [*drop.split(), "1,6 0 0 2,"], check=True)
        if in_qdisc:
            move_to_qdisc(rig)
        with packet_socket(rig.node, 0x0806) as stack:
            wire.send(NO_RULE)
            wire.send(bytes(Ether(dst=NODE_MAC, src=CLIENT_MAC) / ARP(psrc=CLIENT4, pdst=NODE4)))
            stack.setblocking(False)
            with pytest.raises(BlockingIOError):
                stack.recv(100)  # The last filter has dropped it.
        assert rig.counted(0, "drop-no-rule") == 1

        rig.run(links.prune, rig.pin_dir, frozenset())
        left = rig.node.shell("tc filter show dev eth0 ingress")
        assert ("farm_filter" in left, "u32" in left) == (False, True)


@contextmanager
def nothing_passes(rig: Rig):
    """Sends frames that the filter must drop all the while."""
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.0001):
            wire.send(NO_RULE)

    with packet_socket(rig.client) as wire, packet_socket(rig.node, 0x0800) as stack:
        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            done.set()
            sender.join()
        stack.setblocking(False)
        with pytest.raises(BlockingIOError):
            stack.recv(100)


def test_no_frame_passes_while_the_mode_changes(rig: Rig) -> None:
    before = rig.counted(0, "drop-no-rule")
    with nothing_passes(rig):
        for mode in map(AttachMode, ("generic", "tc", "generic", "tc")):
            rig.attach(replace(rig.config, attach_mode=mode)).close()
            assert rig.mode() is mode
            assert os.path.lexists(ingress.pin_of(rig.pin_dir, rig.facts.ifindex)) == (mode is AttachMode.TC)
    assert rig.counted(0, "drop-no-rule") > before


def test_an_upgrade_leaves_generic_mode_once_its_filter_is_in_place() -> None:
    with Rig("tc-upgrade", AttachMode.GENERIC) as rig, nothing_passes(rig):
        with Map.get(rig.pin_dir / "active") as active:
            active.write(0, active.read(0, 8)[:4] + (99).to_bytes(4, "little"))
        config = replace(rig.config, attach_mode=AttachMode.AUTO)
        made = rig.run(Filter.attach, config, KEY, [rig.facts], in_force=ConfigId(1))
        with closing(made), closing(SafeguardCheck(made)) as check:
            rig.run(check.check_and_repair, config, [rig.facts])
            assert rig.mode() == "generic"
            rig.run(waiting.put_in_place, rig.pin_dir, waiting.bitmaps_map_id(waiting.folder(rig.pin_dir)))
            assert rig.run(check.check_and_repair, config, [rig.facts]) == []
            assert rig.mode() == made.attachments[0].mode == "tc"


@pytest.mark.long
def test_the_filter_ends_a_moment_after_an_older_release_has_removed_its_tie() -> None:
    with Rig("tc-tie") as rig, packet_socket(rig.client) as wire, packet_socket(rig.node, 0x0800) as stack:
        move_to_qdisc(rig)
        rig.filter.close()
        (rig.pin_dir / fence.TIE).unlink()
        began = time.monotonic()
        stack.settimeout(0.05)
        while time.monotonic() < began + 60:
            wire.send(NO_RULE)
            try:
                stack.recv(100)
            except TimeoutError:
                continue
            break
        assert 2 <= time.monotonic() - began < 60


def test_what_a_card_has_joined_is_not_forwarded_from_tc(rig: Rig) -> None:
    card = replace(rig.facts, has_lro=True)
    for delivery, mode in ((Delivery.DIRECTED, "generic"), (Delivery.FLOOD, "tc")):
        rig.run(Filter.attach, replace(rig.config, delivery=delivery), KEY, [card]).close()
        assert rig.mode() == mode
