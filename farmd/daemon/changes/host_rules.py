# SPDX-License-Identifier: Apache-2.0
"""Finds settings of a valid farm.toml that do not fit this server or its network. Used before each change."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError, KernelError
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.net.transport import is_taken
from farmd.config.farm.values import Delivery, FarmConfig, Profile
from farmd.config.mirror import reader
from farmd.config.module.pair import standby_moves
from farmd.config.positions import ValidationError
from farmd.config.toml_text import config_error, read_text
from farmd.daemon.changes.former_ports import two_databases
from farmd.filter.routes import peer_macs
from farmd.findings.catalogue.changes import (
    ADDRESS_MISSING,
    ALREADY_MIRRORED,
    FORMER_MIRROR_EXISTS,
    GATEWAY_DOES_NOT_ANSWER,
    INTERFACE_UNUSABLE,
    NO_SUCH_SERVICE,
    PORT_TAKEN,
    SWITCH_DOES_NOT_FLOOD,
    VIP_INVALID,
    VIP_TAKEN,
    VIRTUAL_MAC_IN_USE,
)
from farmd.findings.catalogue.founding import DELIVERY_CROSSES_ROUTER
from farmd.findings.catalogue.mirror_changes import STANDBY_MAY_TAKE_OVER, STANDBY_MOVE_NEEDS_PRIMARY
from farmd.host import systemd
from farmd.host.frames import claims
from farmd.host.frames.gateway import gateway_answers
from farmd.host.net import addresses, interfaces
from farmd.host.vips import setup, unfiltered
from farmd.joining import founding, frames, network
from farmd.mirror.datapath.replica_state import has_generation
from farmd.modules import memory
from farmd.proxy.plan import proxy_faults

_SYSTEMD_S = 2.0
"""How long a change waits for systemd to say whether it knows a unit."""
_GATEWAY_S = 1.0
"""How long a change waits for a new gateway to answer."""


def new_faults(found: Iterable[FarmError], known: Iterable[FarmError]) -> Iterator[FarmError]:
    """The faults that are not `known`. A fault of the present configuration must not block every change."""
    old = list(map(_identity, known))
    return (fault for fault in found if _identity(fault) not in old)


def _identity(fault: FarmError) -> tuple[str, object]:
    """A fault without a finding is the kernel's, and is known by the interface or the address that it is about."""
    return (fault.finding, fault.values) if fault.finding else (fault.code, fault.subject)


def host_faults(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """What `apply` and `reload` test on each server for a change from `now`. Call it in a thread."""
    yield from setup.vip_faults(config).values()
    yield from mirrored_by_hand(config)
    yield from (one.as_error() for one in two_databases(config))
    yield from unknown_services(config, now)
    yield from unsafe_moves(config, now)
    yield from address_faults(config)
    yield from taken_port(config, now)
    yield from proxy_faults(config, now)
    yield from [*routed_nodes(config, now)] or lacking_flood(config, now)
    yield from silent_gateway(config, now)


def silent_gateway(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error if profile `available` gets a new gateway that does not answer. Call it in a thread.

    A server that is alone would lose its lease by that change, and without a lease no undo comes into force.
    """
    if config.profile is not Profile.AVAILABLE or config.gateway is None or config.gateway == now.gateway:
        return
    link, me = interfaces.facts(interfaces.for_clients(config))[0], config.me
    with suppress(OSError):  # This server lacks the means to ask, which says nothing about the gateway.
        if not asyncio.run(gateway_answers(config, link, _GATEWAY_S)):
            yield GATEWAY_DOES_NOT_ANSWER.error(gateway=config.gateway, interface=link.name, me=me.name)


def taken_port(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error if another program has the new heartbeat port. A port that our engine may have is not tested."""
    is_new = config.port != now.port and config.port not in ConfigStore(now.state_dir).ports(now)
    if is_new and is_taken(config.me.addresses, config.port):
        yield PORT_TAKEN.error(port=config.port, me=config.me.name)


def taken_vips(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error for each VIP that `now` lacks, and for which a host outside of the farm answers. Takes seconds."""
    new = tuple(vip for vip in config.vips if vip not in now.vips)
    if not (new and config.filters):
        return
    with suppress(KernelError):  # If the network cannot be asked now, `farmctl status` reports a rival later.
        links = interfaces.facts(interfaces.for_clients(config))
        for vip, macs in claims.rivals(replace(config, vips=new), links).items():
            if others := macs - peer_macs(now):  # Nodes that have reloaded earlier may serve the VIP already.
                yield VIP_TAKEN.error(vip=vip, macs=", ".join(mac.hex(":") for mac in sorted(others)))


def address_faults(config: FarmConfig) -> Iterator[FarmError]:
    """An error for each address that does not fit this server.

    These are: a member address that it lacks; a reserved VIP; a VIP whose network is only on cards without the filter;
    a virtual MAC that one of its cards has.
    """
    there = addresses.places()
    for address in (one for one in config.me.addresses if one not in there):
        yield ADDRESS_MISSING.error(address=address, me=config.me.name)
    reserved = founding.reserved_addresses()
    for vip in config.vips if config.filters else ():
        if cause := reserved.get(vip):
            yield VIP_INVALID.error(vip=vip, cause=cause)
    yield from unfiltered.unfiltered(config).values()
    for link in interfaces.every() if config.delivery is Delivery.FLOOD else ():
        if link.mac in (config.virtual_mac, config.spare_mac):
            yield VIRTUAL_MAC_IN_USE.error(
                mac=config.virtual_mac.hex(":"), interface=link.name, me=config.me.name, own_mac=link.mac.hex(":")
            )


def refuse_wrong_card(edited: FarmConfig, now: FarmConfig) -> None:
    """Refused if the `interfaces` of `edited` miss a VIP's network, and those of `now` do not."""
    if edited.interfaces == now.interfaces:
        return
    with suppress(KernelError):
        interfaces.facts(interfaces.for_clients(now))  # farmd must not go back to a card that is gone.
        known = unfiltered.unfiltered(replace(edited, interfaces=now.interfaces))
        for vip, fault in unfiltered.unfiltered(edited).items():
            if vip not in known:
                raise INTERFACE_UNUSABLE.error(subject=fault.subject, cause=fault.cause, remedy=fault.next_step)


def mirrored_by_hand(config: FarmConfig) -> Iterator[FarmError]:
    """An error for each directory of a module that overlaps one of a mirror that a person has made on this server."""
    pairs = [one.pair for one in config.modules if one.pair and config.me.name in one.pair.nodes]
    state = config.state_dir / "mirrors"
    for name in reader.mirror_names(state) if pairs else ():
        try:
            mirror = reader.load_or_recall(state / name)
        except FarmError:
            continue  # A file that cannot be read names no directory.
        if mirror.has_module(state / name):
            continue
        for path in (path for pair in pairs for path in pair.directories):
            for theirs in mirror.directories:
                if how := reader.overlap(theirs.path, os.path.realpath(path)):
                    cause = f"mirror {mirror.name} replicates it on {config.me.name} already"
                    if path != theirs.path:
                        cause = f"it {how} {theirs.path}, which mirror {mirror.name} replicates on {config.me.name}"
                    yield ALREADY_MIRRORED.error(path=path, cause=cause, mirror=mirror.name)


def refuse_former_mirrors(state_dir: Path, server: str, new: Iterable[str]) -> None:
    """Refused if this `server` still has a mirror with the name of a `new` one: its old replica would count as
    newer."""
    for name in new:
        if has_generation(state_dir / "mirrors" / name):
            raise FORMER_MIRROR_EXISTS.error(module=name, server=server)


def unsafe_moves(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error for each module whose standby moves, unless it runs on the node that stays and is stopped on the other.

    The node that leaves ends its mirror, so it must not have, or get, a commit that the other one lacks.
    """
    for name, move in standby_moves(now, config).items():
        was = memory.load(config.state_dir / "modules" / name)
        runs = was.boot == boot_id() and was.settled
        if config.me.name == move.stays and not runs:
            yield STANDBY_MOVE_NEEDS_PRIMARY.error(module=name, stays=move.stays)
        if config.me.name == move.leaves and (runs or was.wanted):
            yield STANDBY_MAY_TAKE_OVER.error(module=name, leaves=move.leaves)


def routed_nodes(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error if `config` leaves delivery external, although a router is between this node and the others.

    If clients come by another interface than heartbeats, the routes to the other nodes prove nothing.
    """
    own = config.me.addresses[0]
    if now.delivery is not Delivery.EXTERNAL or not config.filters:
        return
    if config.interfaces and addresses.interface_of(own) not in config.interfaces:
        return
    far = (one.name for one in config.nodes if one != config.me and network.is_behind_router(one.addresses[0]))
    causes = [f"a router is between {config.me.name} and {name}" for name in far]
    if cause := next(iter(causes), network.why_routed(own)):
        yield DELIVERY_CROSSES_ROUTER.error(delivery=config.delivery, cause=cause)


def lacking_flood(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error if `config` has a virtual MAC that `now` does not use, and the switch does not bring its frames here.

    This is the test of `farmctl init`. It takes up to 2 s, and finds nothing if no neighbour answers over IPv4.
    """
    is_new = (config.delivery, config.virtual_mac) != (now.delivery, now.virtual_mac)
    if not (is_new and config.filters and config.shared_mac is not None):
        return
    floods = config.delivery is Delivery.FLOOD
    # Many routers ignore ARP that names a group address, so with multicast the test asks only another node.
    known = [config.gateway if floods else None, *(node.addresses[0] for node in config.nodes if node != config.me)]
    neighbour = next((one for one in known if one is not None and one.version == 4), None)
    link = interfaces.facts(interfaces.for_clients(config))[0]
    if not frames.floods_to(link, neighbour, config.virtual_mac):
        what = "unknown unicast" if floods else f"frames for {config.virtual_mac.hex(':')}"
        yield SWITCH_DOES_NOT_FLOOD.error(delivery=config.delivery, me=config.me.name, frames=what)


def unknown_services(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """An error for each service that `config` adds to a module of `now`, if this server needs the unit and lacks it.

    It finds nothing if systemd does not answer. Call it in a thread.
    """
    me = config.me.name
    had = {one.name: one.services if one.pair is None or now.me.name in one.pair.nodes else () for one in now.modules}
    if config.me not in config.nodes or not systemd.present():
        return
    mine = [one for one in config.modules if one.name in had and (one.pair is None or me in one.pair.nodes)]
    with suppress(FarmError, TimeoutError):
        for module in mine:
            for unit in (one for one in module.services if one not in had[module.name]):
                if asyncio.run(asyncio.wait_for(systemd.show(unit), _SYSTEMD_S)).load == "not-found":
                    yield NO_SUCH_SERVICE.error(module=module.name, me=me, unit=unit, source=module.source)


def check_node_table(edited: FarmConfig, now: FarmConfig) -> None:
    """Raises ConfigError if `edited` gives this server an interface or address that it lacks, or another's name.

    An error that `now` has, too, is ignored. A farm.toml that was copied from another server has these errors.
    Raises KernelError for an address that this server lacks, or that is unusable in its network.
    Refused if the edit takes the filter off the card with a VIP's network.
    """
    there = [link.name for link in interfaces.every()]
    step = f"There are: {', '.join(sorted(there)) or 'none'}."
    wrong = [
        ValidationError(("node", "interfaces", place), f'this node has no interface "{name}"', step)
        for place, name in enumerate(edited.interfaces)
        if name not in (*there, *now.interfaces)
    ]
    if edited.me.id != now.me.id and addresses.places().keys().isdisjoint(edited.me.addresses):
        cause = f"this node is {now.me.name}, and has no address of {edited.me.name}"
        wrong.append(ValidationError(("node", "name"), cause, f'Write name = "{now.me.name}".'))
    if wrong:
        raise config_error(wrong, read_text(edited.path), edited.path)
    refuse_wrong_card(edited, now)
    for fault in new_faults(address_faults(edited), address_faults(now)):
        raise fault


def check_attachment(edited: FarmConfig, now: FarmConfig) -> None:
    """Raises ConfigError if `edited` changes a setting of `[node]` that no revision may bring in.

    With another value, farmd would attach a new filter or start a new engine, which ends this server's connections.
    """
    cause = "its value is not the one that farmd runs with, and a change of it ends this node's connections"
    step = "Write the old value again. To change it, run `farmctl node leave` here, edit the file, then restart farmd."
    keys = [key for key in ("attach_mode", "pin_dir", "engine_socket") if getattr(edited, key) != getattr(now, key)]
    if wrong := [ValidationError(("node", key), f'"{key}" in [node]: {cause}', step) for key in keys]:
        raise config_error(wrong, read_text(edited.path), edited.path)
