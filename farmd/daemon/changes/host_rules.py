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
from farmd.base.files.upload_names import find_database
from farmd.base.findings.catalogue.changes import (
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
from farmd.base.findings.catalogue.founding import DELIVERY_CROSSES_ROUTER
from farmd.base.findings.catalogue.mirror_changes import STANDBY_MAY_TAKE_OVER, STANDBY_MOVE_NEEDS_PRIMARY
from farmd.base.findings.catalogue.upload_folders import SYNCTHING_MISSING, UPLOADS_WITH_DATABASE
from farmd.base.packages import install_advice
from farmd.base.terminal import printable_line
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.net.transport import is_taken
from farmd.cluster.filter.routes import peer_macs
from farmd.config.farm.values import Delivery, FarmConfig, Profile
from farmd.config.mirror import reader
from farmd.config.module.pair import standby_moves
from farmd.config.positions import ValidationError
from farmd.config.toml_text import config_error, read_text
from farmd.control.joining import founding, frames, network
from farmd.daemon.changes.former_ports import two_databases
from farmd.files.upload_folders import syncthing
from farmd.host import systemd
from farmd.host.frames import claims
from farmd.host.frames.gateway import gateway_answers
from farmd.host.net import addresses, interfaces
from farmd.host.vips import setup, unfiltered
from farmd.mirror.datapath.replica_state import has_generation
from farmd.modules import memory
from farmd.modules.proxy.plan import proxy_faults

_SYSTEMD_S = 2.0
"""How long a change waits for systemd to say whether it knows a unit."""
_GATEWAY_S = 1.0
"""How long a change waits for a new gateway to answer."""


def new_faults(faults: Iterable[FarmError], known: Iterable[FarmError]) -> Iterator[FarmError]:
    """Return those of `faults` that are not in `known`, the faults of the present configuration.

    A fault that exists already must not block every change.
    """
    old = list(map(_fault_key, known))
    return (fault for fault in faults if _fault_key(fault) not in old)


def _fault_key(fault: FarmError) -> tuple[str, object]:
    """Return a key by which two faults are compared.

    A fault without a finding comes from the kernel, and is identified by its interface or address.
    """
    return (fault.finding, fault.values) if fault.finding else (fault.code, fault.subject)


def host_faults(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield the reasons why this host cannot change from the configuration `now` to `config`.

    `apply` and `reload` test this on each node. Blocks, so call it in a thread.
    """
    yield from setup.vip_faults(config).values()
    yield from mirrored_by_hand(config)
    yield from (finding.as_error() for finding in two_databases(config))
    yield from unknown_services(config, now)
    yield from unsafe_moves(config, now)
    yield from address_faults(config)
    yield from taken_port(config, now)
    yield from proxy_faults(config, now)
    yield from upload_faults(config, now)
    yield from [*routed_nodes(config, now)] or lacking_flood(config, now)
    yield from silent_gateway(config, now)


def upload_faults(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each upload folder that `config` adds to `now`, if it lacks Syncthing or holds a database.

    farmd cannot look into every folder, so the folder's agent looks again.
    """
    known = {folder.path for folder in now.uploads}
    for folder in config.uploads if config.me in config.nodes else ():
        about = {"module": folder.module, "me": config.me.name}
        if folder.path not in known and not syncthing.is_installed():
            yield SYNCTHING_MISSING.error(**about, advice=install_advice("syncthing"))
        elif folder.path not in known and (database := find_database(folder.path)):
            yield UPLOADS_WITH_DATABASE.error(**about, path=folder.path, file=printable_line(database))


def silent_gateway(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error if `config` has profile `available`, and a gateway that is silent and not that of `now`.

    `now` is the present configuration. Blocks for a second. A server that is alone would lose its lease by that change,
    and without a lease no undo comes into force.
    """
    if config.profile is not Profile.AVAILABLE or config.gateway is None or config.gateway == now.gateway:
        return
    link, me = interfaces.facts(interfaces.for_clients(config))[0], config.me
    with suppress(OSError):  # This server lacks the means to ask, which says nothing about the gateway.
        if not asyncio.run(gateway_answers(config, link, _GATEWAY_S)):
            yield GATEWAY_DOES_NOT_ANSWER.error(gateway=config.gateway, interface=link.name, me=me.name)


def taken_port(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error if `config` moves the heartbeats to a port that another program on this node has.

    `now` is the present configuration. A port that farmd's own engine may hold is not tested.
    """
    is_new = config.port != now.port and config.port not in ConfigStore(now.state_dir).ports(now)
    if is_new and is_taken(config.me.addresses, config.port):
        yield PORT_TAKEN.error(port=config.port, me=config.me.name)


def taken_vips(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each VIP that `config` adds to the present configuration `now`, if another host has it.

    Asks the network, which takes seconds. Answers from the cluster's own nodes do not count.
    """
    new_vips = tuple(vip for vip in config.vips if vip not in now.vips)
    if not (new_vips and config.filters):
        return
    with suppress(KernelError):  # If the network cannot be asked now, `farmctl status` reports a rival later.
        links = interfaces.facts(interfaces.for_clients(config))
        for vip, macs in claims.rivals(replace(config, vips=new_vips), links).items():
            if others := macs - peer_macs(now):  # Nodes that have reloaded earlier may serve the VIP already.
                yield VIP_TAKEN.error(vip=vip, macs=", ".join(mac.hex(":") for mac in sorted(others)))


def address_faults(config: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each address in `config` that does not fit this server.

    These are: a member address that it lacks; a reserved VIP; a VIP whose network is only on cards without the filter;
    a virtual MAC that one of its cards has.
    """
    local_addresses = addresses.places()
    for address in (configured for configured in config.me.addresses if configured not in local_addresses):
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
    """Raise FarmError if `edited` changes `interfaces` so that the filter leaves the card of a VIP's network.

    `now` is the running configuration. The edit passes if a card that `now` uses is gone.
    """
    if edited.interfaces == now.interfaces:
        return
    with suppress(KernelError):
        interfaces.facts(interfaces.for_clients(now))  # farmd must not go back to a card that is gone.
        already_unfiltered = unfiltered.unfiltered(replace(edited, interfaces=now.interfaces))
        for vip, fault in unfiltered.unfiltered(edited).items():
            if vip not in already_unfiltered:
                raise INTERFACE_UNUSABLE.error(subject=fault.subject, cause=fault.cause, remedy=fault.next_step)


def mirrored_by_hand(config: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each mirrored directory of a module that overlaps a hand-made mirror on this server."""
    pairs = [module.pair for module in config.modules if module.pair and config.me.name in module.pair.nodes]
    state = config.state_dir / "mirrors"
    for name in reader.mirror_names(state) if pairs else ():
        try:
            mirror = reader.load_or_recall(state / name)
        except FarmError:
            continue  # A file that cannot be read names no directory.
        if mirror.has_module(state / name):
            continue
        for path in (path for pair in pairs for path in pair.directories):
            for directory in mirror.directories:
                if relation := reader.overlap(directory.path, os.path.realpath(path)):
                    cause = f"mirror {mirror.name} replicates it on {config.me.name} already"
                    if path != directory.path:
                        cause = (
                            f"it {relation} {directory.path}, which mirror {mirror.name} replicates on {config.me.name}"
                        )
                    yield ALREADY_MIRRORED.error(path=path, cause=cause, mirror=mirror.name)


def refuse_former_mirrors(state_dir: Path, server: str, new: Iterable[str]) -> None:
    """Raise Refused if this node, named `server`, has an old replica in `state_dir` of a mirror named in `new`.

    `new` names the mirrors that a change would create. The old replica would count as the newer one.
    """
    for name in new:
        if has_generation(state_dir / "mirrors" / name):
            raise FORMER_MIRROR_EXISTS.error(module=name, server=server)


def unsafe_moves(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each mirror module whose standby `config` moves to another node, if that is unsafe here.

    `now` is the present configuration.

    The module must run on the node that stays, and be stopped on the node that leaves. That node ends its mirror, so it
    must not have, or get, a commit that the other one lacks.
    """
    for name, move in standby_moves(now, config).items():
        remembered = memory.load(config.state_dir / "modules" / name)
        runs = remembered.boot == boot_id() and remembered.settled
        if config.me.name == move.stays and not runs:
            yield STANDBY_MOVE_NEEDS_PRIMARY.error(module=name, stays=move.stays)
        if config.me.name == move.leaves and (runs or remembered.wanted):
            yield STANDBY_MAY_TAKE_OVER.error(module=name, leaves=move.leaves)


def routed_nodes(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error if `config` gives up external delivery although a router is between this node and the others.

    `now` is the present configuration. If clients come by another interface than heartbeats, the routes to the other
    nodes prove nothing, and no error is yielded.
    """
    own_address = config.me.addresses[0]
    if now.delivery is not Delivery.EXTERNAL or not config.filters:
        return
    if config.interfaces and addresses.interface_of(own_address) not in config.interfaces:
        return
    routed = (node.name for node in config.nodes if node != config.me and network.is_behind_router(node.addresses[0]))
    causes = [f"a router is between {config.me.name} and {name}" for name in routed]
    if cause := next(iter(causes), network.why_routed(own_address)):
        yield DELIVERY_CROSSES_ROUTER.error(delivery=config.delivery, cause=cause)


def lacking_flood(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error if the switch does not bring frames for the virtual MAC of `config` to this node.

    Tested only if that MAC or the delivery mode differs from the present configuration `now`. This is the test of
    `farmctl init`. It takes up to 2 s, and finds nothing if no neighbour answers over IPv4.
    """
    is_new = (config.delivery, config.virtual_mac) != (now.delivery, now.virtual_mac)
    if not (is_new and config.filters and config.shared_mac is not None):
        return
    floods = config.delivery is Delivery.FLOOD
    # Many routers ignore ARP that names a group address, so with multicast the test asks only another node.
    candidates = [
        config.gateway if floods else None,
        *(node.addresses[0] for node in config.nodes if node != config.me),
    ]
    neighbour = next((address for address in candidates if address is not None and address.version == 4), None)
    link = interfaces.facts(interfaces.for_clients(config))[0]
    if not frames.floods_to(link, neighbour, config.virtual_mac):
        frame_kind = "unknown unicast" if floods else f"frames for {config.virtual_mac.hex(':')}"
        yield SWITCH_DOES_NOT_FLOOD.error(delivery=config.delivery, me=config.me.name, frames=frame_kind)


def unknown_services(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each systemd unit that `config` adds to an existing module, if this node needs and lacks it.

    `now` is the present configuration. Finds nothing if systemd does not answer. Call it in a thread.
    """
    me = config.me.name
    old_services = {
        module.name: module.services if module.pair is None or now.me.name in module.pair.nodes else ()
        for module in now.modules
    }
    if config.me not in config.nodes or not systemd.present():
        return
    local_modules = [
        module
        for module in config.modules
        if module.name in old_services and (module.pair is None or me in module.pair.nodes)
    ]
    with suppress(FarmError, TimeoutError):
        for module in local_modules:
            for unit in (service for service in module.services if service not in old_services[module.name]):
                if asyncio.run(asyncio.wait_for(systemd.show(unit), _SYSTEMD_S)).load == "not-found":
                    yield NO_SUCH_SERVICE.error(module=module.name, me=me, unit=unit, source=module.source)


def check_node_table(edited: FarmConfig, now: FarmConfig) -> None:
    """Raise FarmError if the `[node]` table of `edited` does not fit this server, unless `now` has that error too.

    `now` is the running configuration. ConfigError means a missing interface or another node's name, as in a farm.toml
    copied from another server. KernelError means an address that this server lacks, or that is unusable in its network.
    Refused means that the edit takes the filter off the card with a VIP's network.
    """
    link_names = [link.name for link in interfaces.every()]
    remedy = f"There are: {', '.join(sorted(link_names)) or 'none'}."
    errors = [
        ValidationError(("node", "interfaces", place), f'this node has no interface "{name}"', remedy)
        for place, name in enumerate(edited.interfaces)
        if name not in (*link_names, *now.interfaces)
    ]
    if edited.me.id != now.me.id and addresses.places().keys().isdisjoint(edited.me.addresses):
        cause = f"this node is {now.me.name}, and has no address of {edited.me.name}"
        errors.append(ValidationError(("node", "name"), cause, f'Write name = "{now.me.name}".'))
    if errors:
        raise config_error(errors, read_text(edited.path), edited.path)
    refuse_wrong_card(edited, now)
    for fault in new_faults(address_faults(edited), address_faults(now)):
        raise fault


def check_attachment(edited: FarmConfig, now: FarmConfig) -> None:
    """Raise ConfigError if `edited` has another `attach_mode`, `pin_dir` or `engine_socket` than the running `now`.

    With another value, farmd would attach a new filter or start a new engine, which ends this server's connections.
    """
    cause = "its value is not the one that farmd runs with, and a change of it ends this node's connections"
    remedy = (
        "Write the old value again. To change it, run `farmctl node leave` here, edit the file, then restart farmd."
    )
    keys = [key for key in ("attach_mode", "pin_dir", "engine_socket") if getattr(edited, key) != getattr(now, key)]
    if errors := [ValidationError(("node", key), f'"{key}" in [node]: {cause}', remedy) for key in keys]:
        raise config_error(errors, read_text(edited.path), edited.path)
