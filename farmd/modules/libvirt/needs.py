# SPDX-License-Identifier: Apache-2.0
"""Finds what would stop a guest's failover: in its definition, and on the node that would take it over.

Whether that node can start the guest is for the `drill` to show. This asks only what a drill leaves out: the networks,
the memory for all guests at once, and the processor and media that the guest's saved memory needs.
"""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePath
from xml.etree import ElementTree

from farmd.base.errors import reason
from farmd.base.phrases import in_bytes, listed
from farmd.model.libvirt_needs import GuestNeeds, GuestObstacle
from farmd.modules.libvirt import virsh
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.virsh import Domain

_HOST_BYTES = 512 << 20
"""The memory that a node needs beside its guests."""


def definitions_of(domain: Domain) -> list[str]:
    """Return the XML of `domain` as it runs, and then that for its next boot if that differs."""
    return list(dict.fromkeys((domain.running_definition(), domain.definition())))


def needs_of(definitions: Sequence[str], directories: Sequence[str], neighbours: Sequence[str]) -> GuestNeeds:
    """Return what this node's guest with the `definitions` and the mirrored `directories` needs of its standby."""
    guest = DomainXml(definitions[0])
    processor = guest.processor()
    if guest.has_hosts_processor:
        capabilities = ElementTree.fromstring(virsh.virsh("domcapabilities", *_machine_options(guest)))
        model = capabilities.find("cpu/mode[@name='host-model']")
        if model is not None and model.find("model") is not None:
            model.tag, model.attrib = "cpu", {"mode": "custom", "match": "exact"}
            processor = ElementTree.tostring(model, "unicode")
    return GuestNeeds(list(definitions), processor, list(directories), list(neighbours))


def own_obstacles(definitions: Sequence[str], directories: Sequence[str] = ()) -> list[GuestObstacle]:
    """Return what keeps the guest with the `definitions` from any other node. `directories` are mirrored."""
    obstacles: list[GuestObstacle] = []
    for guest in map(DomainXml, definitions):
        obstacles += guest.obstacles()
        obstacles += guest.unmirrored(directories) if directories else ()
    return _distinct(obstacles)


def own_doubts(definitions: Sequence[str]) -> list[GuestObstacle]:
    """Return what else the guest with the `definitions` has that farmd does not handle."""
    return _distinct(doubt for guest in map(DomainXml, definitions) for doubt in guest.doubts())


def lost_at_boot(definitions: Sequence[str]) -> list[GuestObstacle]:
    """Return what the guest with the `definitions` has as it runs, and would lack after a failover."""
    return list(DomainXml(definitions[0]).lost_at_boot(DomainXml(definitions[-1])))


def node_obstacles(needs: GuestNeeds) -> list[GuestObstacle]:
    """Return why this node could not run the guest that has these `needs`."""
    if not virsh.is_installed():
        return [GuestObstacle(cause="it lacks libvirt", step="Install libvirt and QEMU there")]
    guests = list(map(DomainXml, needs.definitions))
    try:
        known = virsh.domain_names()
        obstacles = [obstacle for guest in guests for obstacle in _lacks(guest, needs.own_paths)]
        obstacles += _processor_obstacles(guests[0], needs.processor)
        obstacles += _memory_obstacles(guests, set(known).intersection(needs.neighbours))
    except OSError as error:
        return [GuestObstacle(cause=f"its libvirt does not answer: {reason(error)}", step="See libvirt's journal")]
    if needs.new_folder:
        obstacles += room_obstacles(needs.new_folder, needs.new_bytes)
        if guests[0].name in known:
            step = "Rename that guest with `virsh domrename`, or undefine it"
            obstacles.append(GuestObstacle(cause=f"it has a guest {guests[0].name} already", step=step))
    return _distinct(obstacles)


def room_obstacles(folder: str, needed_bytes: int) -> list[GuestObstacle]:
    """Return an obstacle if the disk that has `folder`, or would get it, has less than `needed_bytes` free."""
    existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
    if (free_bytes := shutil.disk_usage(existing).free) >= needed_bytes:
        return []
    cause = f"{folder} needs {in_bytes(needed_bytes)}, and its disk has {in_bytes(free_bytes)} free"
    return [GuestObstacle(cause=cause, step="Make room")]


def _lacks(guest: DomainXml, own_paths: Sequence[str]) -> Iterator[GuestObstacle]:
    for path in guest.read_paths():
        if not (os.path.exists(path) or any(map(PurePath(path).is_relative_to, own_paths))):
            yield GuestObstacle(cause=f"it lacks {path}", step="Install or copy that file there, or eject the medium")
    interfaces = {name for _, name in socket.if_nameindex()}
    for source in guest.root.iterfind("devices/interface/source"):
        if network := source.get("network"):
            if network not in virsh.virsh("net-list", "--name").splitlines():
                step = "Define it there, and run `virsh net-start` and `virsh net-autostart`"
                yield GuestObstacle(cause=f"libvirt's network {network} is not active there", step=step)
        elif (bridge := source.get("bridge")) and bridge not in interfaces:
            yield GuestObstacle(cause=f"it lacks the bridge {bridge}", step="Make that bridge there, on the same LAN")
    for name in guest.values("devices/interface/filterref", "filter"):
        if virsh.attempt("nwfilter-dumpxml", "--", name).status:
            yield GuestObstacle(cause=f"it lacks the network filter {name}", step="Define it there with virsh")


def _processor_obstacles(guest: DomainXml, processor: str) -> Iterator[GuestObstacle]:
    words = ["hypervisor-cpu-compare", "/dev/stdin", "--error", *_machine_options(guest)]
    if processor and (end := virsh.attempt(*words, text=processor)).status:
        step = (
            "Install the same QEMU on both nodes, and turn virtualization on in the firmware. For unequal processors, "
            "give the guest a <cpu> from `virsh hypervisor-cpu-baseline`"
        )
        yield GuestObstacle(cause=f"it cannot give the guest its processor: {virsh.cause_of(end)}", step=step)


def _memory_obstacles(guests: Sequence[DomainXml], neighbours: Iterable[str]) -> Iterator[GuestObstacle]:
    """Yield an obstacle unless this node's memory holds the guest, its `neighbours`, and all guests that run here."""
    others = sorted({*neighbours, *virsh.domain_names(only_running=True)} - {guests[0].name})
    needed_bytes = _HOST_BYTES + max(guest.memory_bytes for guest in guests)
    needed_bytes += sum(DomainXml(Domain(name).running_definition()).memory_bytes for name in others)
    if (total_bytes := os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")) < needed_bytes:
        names = listed([guests[0].name, *others])
        cause = f"it has {in_bytes(total_bytes)} of memory, and needs {in_bytes(needed_bytes)} to run {names}"
        yield GuestObstacle(cause=cause, step="Give the guests less memory, or the node more")


def _machine_options(guest: DomainXml) -> list[str]:
    words = [f"--virttype={guest.root.get('type')}"]
    for attribute in ("arch", "machine"):
        words += [f"--{attribute}={value}" for value in guest.values("os/type", attribute)]
    return words


def _distinct(obstacles: Iterable[GuestObstacle]) -> list[GuestObstacle]:
    return list({obstacle["cause"]: obstacle for obstacle in obstacles}.values())
