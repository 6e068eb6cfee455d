# SPDX-License-Identifier: Apache-2.0
"""Makes this network namespace ready to serve the farm's VIPs, and puts it back.

A VIP is on every node at once, so the one thing that must never happen is that a node tells its neighbours its own MAC
address for it. The filter answers for the VIPs; the kernel must keep quiet:

- IPv4: the VIP is a /32 on lo with scope host, so that it is never picked as the source of an ARP request or of a
  connection, not even while the interface has lost its own address. `arp_ignore=3` stops replies for addresses of
  that scope and for no others; `arp_announce=2` stops requests that mention them. `arp_ignore=1` stops replies for all
  addresses of other interfaces, which cuts containers on a macvlan off their host. It is taken only if somebody else
  has given a VIP a wider scope, or has set 1 or 2 on an interface: the higher value counts, so 3 would undo that.
- IPv6: the VIP is a /128 on lo. Linux answers a Neighbour Solicitation only for addresses of the interface it came in
  by, so lo's are never answered for. No duplicate address detection, which would fail by design, and preferred
  lifetime 0, so that it is not picked as a source either.
- `rp_filter`: strict reverse-path filtering silently drops clients whose way back leads through another interface;
  where it is on, the interface gets the loose form.
- The NIC must let frames for the virtual MAC in, by its unicast or, in delivery `multicast`, its multicast filter.
  A bridge is promiscuous for that: it would keep frames for an address that it has in its table, and the virtual
  machines on it would reach this node only. Delivery `directed` has no virtual MAC.

Where a load balancer outside decides (delivery `external`) there is no virtual MAC, and a VIP is on lo only if
farm.toml says that packets come with it as their destination (`on_host`). The settings are the same then: the balancer
answers for the VIP, and the kernel must keep quiet. A VIP that some interface has already is left as it is.

With BGP, the interface `farmd-vips` takes the place of lo (`farmd.host.vips.announcing`).

Every function may be called again at any time.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.interfaces import IPV6_OFF_ON_LO, OWN_MAC_IS_VIRTUAL, VIP_CONFIGURED_ELSEWHERE
from farmd.base.net import sysctl
from farmd.config.farm.values import FarmConfig
from farmd.host.frames.neighbour import link_local
from farmd.host.net.addresses import BGP_HOME, BGP_SIGNAL, VIP_HOMES, beyond_host, places
from farmd.host.net.link_ioctl import NO_ARP, mac_of, number_of
from farmd.host.net.netlink import GONE, attempt, refusals, talk
from farmd.host.vips import announcing
from farmd.host.vips.changes import FILE, HostChanges, discard, load, save
from farmd.model.cluster.nodes import Role
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_IFF_UP = 0x1
_IFF_PROMISC = 0x100
_NTF_SELF = 0x02
_NUD_PERMANENT = 0x80
_IFA_F_NODAD = 0x02
_NO_FILTER = {errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSPC, errno.ENOMEM}
RP_STRICT, _RP_LOOSE = 1, 2
QUIET = {"arp_ignore": 1, "arp_announce": 2}
"""At least these values keep the kernel from answering for VIPs."""
_ARP_IGNORE = "ipv4/conf/all/arp_ignore"
_BY_INTERFACE, _BY_SUBNET, _BY_SCOPE = 1, 2, 3
"""The values of `arp_ignore`."""


def apply(config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> tuple[str, ...]:
    """Put the VIPs on lo, adjust settings, and have `interfaces` accept the virtual MAC. Returns what was changed.

    Changes only what is wrong, and undoes earlier calls for VIPs or interfaces that the farm no longer has. Does
    nothing on a witness. Raises KernelError; changes made until then stay, are recorded, and do no harm. If this host
    cannot have one VIP, it still gets the others.
    """
    if config.me.role is Role.WITNESS:
        return ()
    work = _Work(config, load(config.run_dir), [])
    _apply_sysctls(work, interfaces)
    faults = vip_faults(config)
    talk("VIPs on lo", lambda route: _place_vips(route, work, [vip for vip in config.host_vips if vip not in faults]))
    filtered = {interface.name for interface in interfaces if config.filters}
    talk("virtual MAC", lambda route: _forget_macs(route, work, filtered))
    talk("promiscuous mode", lambda route: _end_promiscuous(route, work, filtered))
    for facts in interfaces if config.filters else ():
        talk(f"interface {facts.name}", partial(_accept_virtual_mac, work=work, facts=facts))
    if faults:
        raise next(iter(faults.values()))
    return tuple(work.changes)


def planned(config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> list[str]:
    """Return what a first `apply` would change, as phrases for an operator. Changes nothing. Raises KernelError."""
    present = places()
    phrases = [f"puts {vip} on {_home(config)}" for vip in config.host_vips if vip not in present]
    for name, current, wanted in _due_settings(_Work(config, HostChanges(), []), interfaces):
        phrases.append(f"sets {sysctl.sysctl_name_of(name)} from {current} to {wanted}")
    if (virtual := config.shared_mac) is not None and config.filters:
        phrases += [
            f"makes {interface.name} promiscuous"
            if interface.kind == "bridge"
            else f"lets {interface.name} accept {virtual.hex(':')}"
            for interface in interfaces
        ]
    return phrases


def vip_places(config: FarmConfig) -> dict[Address, tuple[str, ...]]:
    """Map each VIP of `config` to the names of the interfaces that have it now.

    For a floating VIP only farmd's own interfaces are listed, because keepalived may still have it on another.
    """
    holders = places()
    return {
        vip: tuple(name for name in holders.get(vip, ()) if name in VIP_HOMES or vip not in config.floating_vips)
        for vip in config.vips
    }


def vip_faults(config: FarmConfig) -> dict[Address, FarmError]:
    """Return an error for each VIP of `config` that this host cannot have as it is now. Changes nothing."""
    if config.me.role is Role.WITNESS:
        return {}
    faults = {}
    holders = vip_places(config)
    for vip in config.host_vips:
        holding = set(holders[vip])
        if (astray := holding - VIP_HOMES) and config.filters:
            faults[vip] = VIP_CONFIGURED_ELSEWHERE.error(address=vip, interface=min(astray))
        elif vip.version == 6 and not holding and sysctl.read("ipv6/conf/lo/disable_ipv6") != 0:
            faults[vip] = IPV6_OFF_ON_LO.error(address=vip)
    return faults


def prepare(config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> None:
    """Have `interfaces` accept the virtual MAC of `config`, which may come into force soon. Raises KernelError."""
    work = _Work(config, load(config.run_dir), [])
    for facts in interfaces:
        talk(f"interface {facts.name}", partial(_accept_virtual_mac, work=work, facts=facts))


def retire(config: FarmConfig) -> None:
    """Take the VIPs that `config` no longer has off lo.

    Call this before the filter forgets them, or this host would answer for them.

    Raises KernelError.
    """
    work = _Work(config, load(config.run_dir), [])
    _drop_addresses(work, _retired(work))


def renew(config: FarmConfig, vip: Address) -> list[str]:
    """Remove `vip` and add it again, so that the kernel restores its local route. Return the repair's text, if any.

    Only a VIP that farmd has added is touched. Raises KernelError.
    """
    with refusals("VIPs on lo"):
        if str(vip) not in load(config.run_dir).addresses or not announcing.take_off(_home(config), vip):
            return []
        announcing.put(number_of(_home(config)), vip)
    return [f"VIP {vip} had lost its local route"]


def switch_arp_on(name: str) -> list[str]:
    """Switch ARP on for the interface `name`, and return the repair's text in a list. Raises KernelError."""
    talk(f"interface {name}", lambda route: route.link("set", index=number_of(name), flags=0, change=NO_ARP))
    return [f"ARP was switched off on {name}"]


def add_link_local(name: str) -> list[str]:
    """Give the interface `name` the IPv6 link-local address that Linux derives from its MAC address (EUI-64).

    Returns a description of the repair in a list, or [] if the address was there. Raises KernelError.

    The address is as unique as the MAC address, so clients need not wait for duplicate address detection.
    """

    def add(route: Any) -> list[str]:
        """Add the link-local address by the pyroute2 `route`, and return the repair's text; [] if it exists."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
            mac = mac_of(name, ask)
        address = link_local(mac)
        call = partial(route.addr, "add", index=number_of(name), address=str(address), prefixlen=64, flags=_IFA_F_NODAD)
        if attempt(call, {errno.EEXIST}):
            return []
        return [f"{name} had no IPv6 link-local address, and has {address} now"]

    return talk(f"interface {name}", add)


def remove(config: FarmConfig, interfaces: Sequence[InterfaceFacts] = ()) -> tuple[str, ...]:
    """Undo what `apply` has recorded as changed on this host, and return a phrase for each undone change.

    A setting that someone has changed since is left alone. If the record is lost, the VIPs are taken off lo, the
    virtual MAC off `interfaces`, and settings stay.
    """
    work = _Work(config, load(config.run_dir), [])
    if not (config.run_dir / FILE).exists():
        work.record.addresses.extend(map(str, config.vips))
        work.record.macs.extend((facts.name, config.virtual_mac.hex(":")) for facts in interfaces)
    addresses = [ip_address(text) for text in work.record.addresses]
    _drop_addresses(work, addresses)
    talk("interfaces for BGP", announcing.remove_interfaces)
    talk("virtual MAC", lambda route: _forget_macs(route, work, set()))
    talk("promiscuous mode", lambda route: _end_promiscuous(route, work, set()))
    for name, (original, applied) in work.record.settings.items():
        if sysctl.read(name) == applied:
            sysctl.write(name, original)
            work.changes.append(f"{sysctl.sysctl_name_of(name)} is {original} again")
    discard(config.run_dir)
    return tuple(work.changes)


@dataclass(frozen=True, slots=True)
class _Work:
    """What every step needs. Steps note a change in `record` and save it before they make it."""

    config: FarmConfig
    record: HostChanges
    changes: list[str]

    def save(self) -> None:
        """Write the record of host changes to its file."""
        save(self.record, self.config.run_dir)


def _apply_sysctls(work: _Work, interfaces: Sequence[InterfaceFacts]) -> None:
    """Set the sysctls that the VIPs need on `interfaces`, after saving their original values in `work.record`."""
    for name, current, wanted in _due_settings(work, interfaces):
        original = work.record.settings.get(name, (current, wanted))[0]
        work.record.settings[name] = (original, wanted)
        work.save()
        sysctl.write(name, wanted)
        work.changes.append(f"{sysctl.sysctl_name_of(name)} is {wanted}, was {current}")


def _due_settings(work: _Work, interfaces: Sequence[InterfaceFacts]) -> Iterator[tuple[str, int, int]]:
    """Yield the name, present value and wanted value of each sysctl that has to change."""
    for name, least in _wanted_settings([facts.name for facts in interfaces], work.config.host_vips):
        if (current := sysctl.read(name)) is not None:
            wanted = _arp_ignore(work, current) if name == _ARP_IGNORE else max(current, least)
            if wanted != current:
                yield name, current, wanted


def _arp_ignore(work: _Work, current: int) -> int:
    """Return the `arp_ignore` for all interfaces that hides the VIPs and as little else as possible.

    `current` is its present value.
    """
    applied = {name: value for name, (_, value) in work.record.settings.items()}
    is_chosen = current > 0 and applied.get(_ARP_IGNORE) != current
    if is_chosen and current != _BY_SCOPE:
        return current
    if _has_wide_scope(work.config.host_vips):
        return _BY_INTERFACE
    names = [f"ipv4/conf/{name}/arp_ignore" for name in ("default", *(name for _, name in socket.if_nameindex()))]
    is_strict = any(
        (value := sysctl.read(setting)) in (_BY_INTERFACE, _BY_SUBNET) and applied.get(setting) != value
        for setting in names
    )
    return _BY_INTERFACE if is_strict and not is_chosen else _BY_SCOPE


def _has_wide_scope(vips: Sequence[Address]) -> bool:
    """Return whether one of the IPv4 `vips` has a scope wider than host, so that `arp_ignore=3` does not hide it."""
    return not beyond_host().isdisjoint(vip for vip in vips if vip.version == 4)


def _wanted_settings(interfaces: Sequence[str], vips: Sequence[Address]) -> list[tuple[str, int]]:
    """Return the sysctls that farmd needs for `vips` on `interfaces`, each with its least value."""
    if not any(vip.version == 4 for vip in vips):
        return []
    wanted = [(f"ipv4/conf/{name}/{key}", least) for name in ("all", *interfaces) for key, least in QUIET.items()]
    strict = (name for name in interfaces if setting_of(name, "rp_filter") == RP_STRICT)
    return wanted + [(f"ipv4/conf/{name}/rp_filter", _RP_LOOSE) for name in strict]


def setting_of(interface: str, key: str) -> int | None:
    """Return the effective IPv4 sysctl `key` of `interface`: the higher of `all` and its own; None if unknown."""
    values = [sysctl.read(f"ipv4/conf/{where}/{key}") for where in ("all", interface)]
    return max((value for value in values if value is not None), default=None)


def has_settings(interfaces: Sequence[str], vips: Sequence[Address]) -> bool:
    """Return whether the sysctls of `apply` still hold: the kernel announces no VIP, and
    `rp_filter` drops no client.
    """
    wanted = _wanted_settings(interfaces, vips)
    if wanted and sysctl.read(_ARP_IGNORE) == _BY_SCOPE and _has_wide_scope(vips):
        return False
    return all((current := sysctl.read(name)) is None or current >= least for name, least in wanted)


def _place_vips(route: Any, work: _Work, vips: Sequence[Address]) -> None:
    """Put the missing `vips` on lo, or on `farmd-vips` with BGP, and remove those that are no longer configured.

    This also brings lo up, and creates or deletes the interfaces for BGP. Changes are recorded in `work`. `route` is a
    pyroute2 `IPRoute`.
    """
    _drop_addresses(work, _retired(work))
    lo = route.link_lookup(ifname="lo")[0]
    if not route.get_links(lo)[0]["flags"] & _IFF_UP:
        route.link("set", index=lo, state="up")
    home, present = _home(work.config), places()
    if work.config.bgp:
        announcing.make_interfaces(route)
    missing = {}
    for vip in vips:
        holding = present.get(vip, ())
        is_ours = str(vip) in work.record.addresses or BGP_HOME in holding
        former = VIP_HOMES.intersection(holding) - {home} if is_ours else frozenset()
        # While keepalived hands a floating VIP over, the VIP is on an interface as well.
        if holding and not former and (vip not in work.config.floating_vips or not VIP_HOMES.isdisjoint(holding)):
            continue
        missing[vip] = former
    if new := [text for text in map(str, missing) if text not in work.record.addresses]:
        work.record.addresses.extend(new)
        work.save()
    for vip, former in missing.items():
        announcing.take_off(BGP_SIGNAL, vip)
        announcing.put(number_of(home), vip)
        for name in former:  # Only now, so that the VIP's connections go on.
            announcing.take_off(name, vip)
        work.changes.append(f"farmd has put VIP {vip} on {home}")
    if not work.config.bgp:
        announcing.remove_interfaces(route)


def _home(config: FarmConfig) -> str:
    """Return the interface on which `config` keeps its VIPs: `farmd-vips` with BGP, else lo."""
    return BGP_HOME if config.bgp else "lo"


def _retired(work: _Work) -> list[Address]:
    """Return the VIPs that farmd has put on this host, and that the configuration no longer has."""
    return [ip_address(text) for text in work.record.addresses if ip_address(text) not in work.config.host_vips]


@refusals("VIPs on lo")
def _drop_addresses(work: _Work, addresses: Sequence[Address]) -> None:
    """Take the VIPs `addresses` off all of farmd's interfaces, and out of the saved host changes in `work`."""
    for address in addresses:
        announcing.take_off(BGP_SIGNAL, address)
        for name in sorted(VIP_HOMES):
            if announcing.take_off(name, address):
                work.changes.append(f"VIP {address} is no longer on {name}")
        if str(address) in work.record.addresses:
            work.record.addresses.remove(str(address))
            work.save()


def _accept_virtual_mac(route: Any, *, work: _Work, facts: InterfaceFacts) -> None:
    """Have the interface `facts` accept the virtual MAC: by its address filter, or else by promiscuous mode.

    Does nothing if the cluster uses no virtual MAC, and raises FarmError if that is the interface's own MAC. Changes
    are recorded in `work`. `route` is a pyroute2 `IPRoute`. Linux itself goes promiscuous on a NIC that has no such
    filter.
    """
    virtual = work.config.shared_mac
    if virtual is None:
        return  # VIPs are at the interface's own address.
    if facts.mac == virtual:
        raise OWN_MAC_IS_VIRTUAL.error(interface=facts.name)
    entry = (facts.name, virtual.hex(":"))
    if facts.kind == "bridge":
        _make_promiscuous(route, work, facts)
        return
    is_recorded = entry in work.record.macs
    if not is_recorded:
        work.record.macs.append(entry)
        work.save()
    code = attempt(partial(_filter_entry, route, "add", facts.ifindex, entry[1]), _NO_FILTER | {errno.EEXIST})
    if code and not is_recorded:
        work.record.macs.remove(entry)
        work.save()
    if code == 0:
        work.changes.append(f"{facts.name} accepts {entry[1]}")
    if code in _NO_FILTER:
        _make_promiscuous(route, work, facts)


def _make_promiscuous(route: Any, work: _Work, facts: InterfaceFacts) -> None:
    if not route.get_links(facts.ifindex)[0]["flags"] & _IFF_PROMISC:
        work.record.promiscuous.append(facts.name)
        work.save()
        route.link("set", index=facts.ifindex, flags=_IFF_PROMISC, change=_IFF_PROMISC)
        why = "a bridge" if facts.kind == "bridge" else "its unicast filter has no room for the virtual MAC"
        work.changes.append(f"{facts.name} is promiscuous: {why}")


def _filter_entry(route: Any, verb: str, ifindex: int, mac: str) -> None:
    """Add `mac` to the address filter of the interface `ifindex`, or delete it, as `verb` is "add" or "del".

    `route` is a pyroute2 `IPRoute`.
    """
    route.fdb(verb, ifindex=ifindex, lladdr=mac, flags=_NTF_SELF, state=_NUD_PERMANENT)


def _forget_macs(route: Any, work: _Work, interfaces: set[str]) -> None:
    """Remove the virtual MACs that farmd has added to interfaces other than `interfaces`, and update `work`.

    `interfaces` keep all theirs: neighbours may still use a former virtual MAC, and a new one may come into force.
    `route` is a pyroute2 `IPRoute`.
    """
    for name, mac in work.record.macs.copy():
        if name in interfaces:
            continue
        for ifindex in route.link_lookup(ifname=name):
            if attempt(partial(_filter_entry, route, "del", ifindex, mac), GONE) == 0:
                work.changes.append(f"{name} no longer accepts {mac}")
        work.record.macs.remove((name, mac))
        work.save()


def _end_promiscuous(route: Any, work: _Work, interfaces: set[str]) -> None:
    """End the promiscuous mode that farmd has set on interfaces other than `interfaces`, and update `work`.

    `route` is a pyroute2 `IPRoute`.
    """
    for name in sorted(set(work.record.promiscuous) - interfaces):
        for ifindex in route.link_lookup(ifname=name):
            route.link("set", index=ifindex, flags=0, change=_IFF_PROMISC)
            work.changes.append(f"{name} is no longer promiscuous")
        work.record.promiscuous = [other for other in work.record.promiscuous if other != name]
        work.save()
