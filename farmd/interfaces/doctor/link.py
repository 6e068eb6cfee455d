# SPDX-License-Identifier: Apache-2.0
"""Rules about an interface that the filter is to be attached to. Pure.

farmd makes some of these settings when it starts. They are wrong only if it has started and somebody changed them back.
"""

from __future__ import annotations

from collections.abc import Iterator

from farmd.base.findings.catalogue.doctor import (
    ARP_SETTING_WRONG,
    FOREIGN_XDP_PROGRAM,
    INTERFACE_CANNOT_FORWARD,
    INTERFACE_DOWN,
    LINK_LOCAL_MISSING,
    MTU_TOO_LARGE,
    NATIVE_XDP_REFUSED,
    NATIVE_XDP_UNLIKELY,
    ONE_RECEIVE_QUEUE,
    RECEIVE_OFFLOADS_ON,
    RP_FILTER_STRICT,
    VETH_FORWARDING_LOSSY,
    VETH_NATIVE_MODE,
    VIRTUAL_MAC_DROPPED,
    VIRTUAL_MAC_IS_OWN,
    VLAN_OFFLOAD_ON,
)
from farmd.base.findings.catalogue.interfaces import NATIVE_MODE_UNFIT
from farmd.config.farm.values import AttachMode, Delivery
from farmd.host.vips.setup import QUIET, RP_STRICT
from farmd.interfaces.doctor.facts import LinkFacts
from farmd.interfaces.doctor.finding import Diagnosis, of_finding, ok
from farmd.model.network.interfaces import ONE_BUFFER_MTU, InterfaceFacts

# fmt: off
NATIVE_DRIVERS = frozenset((
    "bnxt_en", "dpaa2-eth", "ena", "enetc", "fec", "gve", "hv_netvsc", "i40e", "ice", "igb",
    "igc", "ixgbe", "ixgbevf", "mana", "mlx4_en", "mlx5_core", "mtk_eth_soc", "mvneta", "mvpp2", "nfp",
    "octeontx2", "qede", "sfc", "stmmac", "tsnep", "tun", "virtio_net", "vmxnet3", "xen-netfront",
))
# fmt: on
"""Drivers known to run XDP themselves (Linux 6.1); whether they do it with this configuration, only attaching tells."""
_ATTACH_UNNOTICED = frozenset(("tun", "virtio_net"))
"""Other drivers make their queues anew for the first XDP program; igb, ixgbe and i40e reset the card."""
_NO_FOREIGN_SOURCE = frozenset(("ipvlan", "ipvtap"))
"""Kinds of links that share the MAC address of the one below."""
_WIRELESS = frozenset(("iwlwifi", "ath9k", "ath10k_pci", "ath11k_pci", "mt7921e", "rtw88_pci", "rtw89_pci", "brcmfmac"))
_MODE_WORDS = {"native": "xdpdrv", "generic": "xdpgeneric", "offloaded": "xdpoffload"}
"""The names that `ip link` uses for the modes."""
_SETTING_WHY = {
    "arp_ignore": "the kernel answers ARP for the VIP with this node's own MAC",
    "arp_announce": "the kernel may announce the VIP with this node's own MAC",
}


def diagnose(
    facts: LinkFacts, wanted: AttachMode, virtual_mac: bytes, ipv4: bool, delivery: Delivery = Delivery.FLOOD
) -> Iterator[Diagnosis]:
    """Yield the diagnoses of all checks of one interface, for the configured attach mode `wanted`.

    `ipv4` says that there is an IPv4 VIP, which adds the checks of ARP and rp_filter. With `delivery` directed, the
    interface must forward packets; otherwise it must accept frames for `virtual_mac`.
    """
    directed = delivery is Delivery.DIRECTED
    yield check_link_up(facts)
    yield check_foreign_xdp(facts, wanted)
    yield check_attach_mode(facts, wanted, directed=directed)
    yield check_mtu(facts, wanted)
    yield check_receive_offloads(facts, wanted)
    yield check_vlan_offload(facts, wanted, directed=directed)
    yield check_queues(facts)
    yield check_forwarding(facts, wanted) if directed else virtual_mac_accepted(facts, virtual_mac)
    if ipv4:
        for name in QUIET:
            yield check_arp_setting(facts, name)
        yield check_reverse_path(facts)


def check_link_up(facts: LinkFacts) -> Diagnosis:
    """Judge whether the interface is up."""
    if not facts.up:
        return of_finding("link", INTERFACE_DOWN(interface=facts.name))
    return ok("link", f"{facts.name} is up")


def check_foreign_xdp(facts: LinkFacts, wanted: AttachMode) -> Diagnosis:
    """Judge whether a foreign XDP program is in the filter's way. An interface takes only one."""
    foreign = [program for program in facts.programs if not program.ours]
    if foreign and wanted is AttachMode.TC:
        return ok("foreign-xdp", f"{facts.name}: the filter gets what {foreign[0].name} lets pass")
    if foreign:
        names = ", ".join(f"{program.name} (id {program.number}, {program.mode})" for program in foreign)
        return of_finding(
            "foreign-xdp", FOREIGN_XDP_PROGRAM(interface=facts.name, names=names, mode=_MODE_WORDS[foreign[0].mode])
        )
    if facts.ours is not None:
        return ok("foreign-xdp", f"{facts.name} has farmd's filter (id {facts.ours.number}) and no other XDP program")
    return ok("foreign-xdp", f"{facts.name} has no XDP program")


def check_attach_mode(facts: LinkFacts, wanted: AttachMode, *, directed: bool = False) -> Diagnosis:
    """Judge the mode in which the filter is or would be attached to the interface, and explain it.

    `wanted` is the attach mode in farm.toml, and `directed` says that the delivery is `directed`.

    Native mode is in the driver and drops fastest; tc and generic are behind the driver, and work everywhere.
    """
    kind = facts.interface.kind
    driver = facts.interface.driver or kind or "an unknown driver"
    native = _is_native(facts, wanted)
    behind = facts.ours.mode if facts.ours else "generic" if wanted is AttachMode.GENERIC else "tc"
    if kind == "bond" and not native:
        return ok("attach-mode", f"{facts.name}: {behind}, because a bond would pass a native filter to its NICs")
    if kind == "bridge" and not native:
        return ok("attach-mode", f"{facts.name}: {behind}, because a bridge has no native mode")
    if kind == "veth" and directed:
        how = (
            "native, because farm.toml says so"
            if native
            else f"{behind}, so forwarding works however the veth's other end is set up"
        )
        return ok("attach-mode", f"{facts.name}: {how}")
    if kind == "veth" and native:
        return of_finding("attach-mode", VETH_NATIVE_MODE(interface=facts.name))
    if kind == "veth":
        return ok("attach-mode", f"{facts.name}: {behind}, because a veth in native mode loses the clients' packets")
    if (why_not := facts.interface.native_flaw) and native:
        return of_finding("attach-mode", NATIVE_MODE_UNFIT(interface=facts.name, cause=why_not))
    if not native and facts.interface.driver in NATIVE_DRIVERS and (why_not := facts.interface.against_native):
        return ok("attach-mode", f"{facts.name}: {behind}, because {why_not}")
    if facts.ours is not None and facts.ours.mode == "native":
        return ok("attach-mode", f"{facts.name}: native ({driver})")
    if wanted in (AttachMode.TC, AttachMode.GENERIC):
        return ok("attach-mode", f"{facts.name}: {wanted}, because farm.toml says so")
    if facts.ours is not None and not facts.interface.against_native:
        return of_finding("attach-mode", NATIVE_XDP_REFUSED(interface=facts.name, driver=driver))
    if facts.interface.driver in NATIVE_DRIVERS:
        return ok("attach-mode", f"{facts.name}: native can be expected ({driver})")
    return of_finding("attach-mode", NATIVE_XDP_UNLIKELY(interface=facts.name, driver=driver))


def attach_interrupts(interface: InterfaceFacts, wanted: AttachMode) -> bool:
    """Return whether the link of `interface` may go down for a moment when the filter is first attached."""
    is_tried = wanted is AttachMode.NATIVE or (wanted is AttachMode.AUTO and not interface.against_native)
    return is_tried and interface.driver in NATIVE_DRIVERS - _ATTACH_UNNOTICED


def check_mtu(facts: LinkFacts, wanted: AttachMode) -> Diagnosis:
    """Judge whether the interface's MTU suits native XDP. Not every driver handles frames of several buffers."""
    size = facts.interface.mtu
    if size <= ONE_BUFFER_MTU or facts.interface.kind == "veth" or _avoids_native(facts, wanted):
        return ok("mtu", f"{facts.name}: {size}")
    return of_finding("mtu", MTU_TOO_LARGE(interface=facts.name, size=size, most=ONE_BUFFER_MTU))


def check_receive_offloads(facts: LinkFacts, wanted: AttachMode) -> Diagnosis:
    """Judge whether LRO or hardware GRO is on while native XDP is wanted. Most drivers refuse it then."""
    on = [name for name in ("large-receive-offload", "rx-gro-hw") if facts.features.get(name)]
    if not on:
        return ok("receive-offloads", f"{facts.name}: LRO and GRO-HW are off")
    if _avoids_native(facts, wanted):
        return ok("receive-offloads", f"{facts.name}: {' and '.join(on)} may stay on, as native mode is not used")
    short = " ".join(f"{'lro' if name.startswith('large') else name} off" for name in on)
    return of_finding(
        "receive-offloads", RECEIVE_OFFLOADS_ON(interface=facts.name, features=" and ".join(on), short=short)
    )


def _avoids_native(facts: LinkFacts, wanted: AttachMode) -> bool:
    return bool(facts.interface.against_native) if wanted is AttachMode.AUTO else wanted is not AttachMode.NATIVE


def _is_native(facts: LinkFacts, wanted: AttachMode) -> bool:
    """Return whether the filter is attached in native mode, or farm.toml demands that mode."""
    return wanted is AttachMode.NATIVE or bool(facts.ours and facts.ours.mode == "native")


def check_forwarding(facts: LinkFacts, wanted: AttachMode) -> Diagnosis:
    """Judge whether the interface can forward packets to other nodes, as delivery `directed` needs."""
    if facts.interface.driver in _WIRELESS or facts.interface.kind in _NO_FOREIGN_SOURCE:
        link_kind = facts.interface.kind or facts.interface.driver
        return of_finding("sending-on", INTERFACE_CANNOT_FORWARD(interface=facts.name, what=link_kind))
    if facts.interface.kind == "veth" and _is_native(facts, wanted):
        return of_finding("sending-on", VETH_FORWARDING_LOSSY(interface=facts.name))
    return ok("sending-on", f"{facts.name} can forward packets; whether the switch lets them pass is not tested")


def check_vlan_offload(facts: LinkFacts, wanted: AttachMode, *, directed: bool = False) -> Diagnosis:
    """Judge whether the NIC strips VLAN tags before a native filter sees them, so that its answers would have none.

    `wanted` is the attach mode in farm.toml. `directed`, for that delivery, changes only the finding's text.
    """
    behind = facts.interface.kind == "veth" or _avoids_native(facts, wanted)
    behind = facts.ours.mode != "native" if facts.ours else behind
    if not facts.features.get("rx-vlan-hw-parse") or behind:
        return ok("rx-vlan-offload", f"{facts.name}: the filter sees VLAN tags")
    return of_finding("rx-vlan-offload", VLAN_OFFLOAD_ON(interface=facts.name, directed=directed))


def check_queues(facts: LinkFacts) -> Diagnosis:
    """Judge whether the NIC has only one receive queue for several CPUs. One CPU at a time works on a queue."""
    if facts.queues is None or facts.interface.kind:
        return ok("queues", f"{facts.name}: no hardware queues to set")
    if facts.queues == 1 < facts.cpus:
        return of_finding("queues", ONE_RECEIVE_QUEUE(interface=facts.name, cpus=facts.cpus))
    return ok("queues", f"{facts.name}: {facts.queues} receive queues for {facts.cpus} CPUs")


def virtual_mac_accepted(facts: LinkFacts, virtual_mac: bytes) -> Diagnosis:
    """Judge whether the NIC accepts frames for `virtual_mac`. It drops them unless it is told to take them."""
    mac = virtual_mac.hex(":")
    if facts.interface.mac == virtual_mac:
        return of_finding("virtual-mac", VIRTUAL_MAC_IS_OWN(interface=facts.name, mac=mac))
    if virtual_mac in facts.accepted_macs:
        return ok("virtual-mac", f"{facts.name} takes frames for the virtual MAC {mac}")
    if facts.promiscuous:
        return ok("virtual-mac", f"{facts.name} takes all frames (promiscuous), also those for the virtual MAC {mac}")
    if facts.ours is None:
        return ok(
            "virtual-mac", f"{facts.name} does not take the virtual MAC {mac} yet; farmd sets that when it starts"
        )
    return of_finding("virtual-mac", VIRTUAL_MAC_DROPPED(interface=facts.name, mac=mac))


def check_arp_setting(facts: LinkFacts, name: str) -> Diagnosis:
    """Judge whether the ARP sysctl `name` keeps the kernel quiet about VIPs, for which the filter answers."""
    check, value, least = name.replace("_", "-"), facts.settings.get(name), QUIET[name]
    if value is None or value >= least:
        return ok(check, f"{facts.name}: {name} is {'not needed here' if value is None else value}")
    if facts.ours is None:
        return ok(check, f"{facts.name}: {name} is {value}; farmd sets {least} when it starts")
    return of_finding(
        check,
        ARP_SETTING_WRONG(
            interface=facts.name,
            setting=name,
            value=value,
            effect=_SETTING_WHY[name],
            sysctl_name=facts.name.replace(".", "/"),
            least=least,
        ),
    )


def check_link_local(facts: LinkFacts) -> Diagnosis:
    """Judge whether the interface has an IPv6 link-local address, from which Linux asks for neighbours.

    The VIPs, on lo, are no substitute.
    """
    if facts.has_link_local:
        return ok("link-local", f"{facts.name} has an IPv6 link-local address")
    return of_finding("link-local", LINK_LOCAL_MISSING(interface=facts.name))


def check_reverse_path(facts: LinkFacts) -> Diagnosis:
    """Judge whether rp_filter is strict, so that the kernel drops clients whom it would answer by another interface."""
    value = facts.settings.get("rp_filter")
    if value != RP_STRICT:
        return ok("rp-filter", f"{facts.name}: rp_filter is {value or 0}")
    if facts.ours is None:
        return ok("rp-filter", f"{facts.name}: rp_filter is strict; farmd makes it loose when it starts")
    return of_finding("rp-filter", RP_FILTER_STRICT(interface=facts.name, sysctl_name=facts.name.replace(".", "/")))
