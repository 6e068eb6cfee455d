# SPDX-License-Identifier: Apache-2.0
"""Says what in a Compose file cannot work in a cluster, and what its owner should know. Pure."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import product
from pathlib import PurePath
from typing import Any

from farmd.base.phrases import listed, some_of
from farmd.model.database_ports import DATABASE_PORTS
from farmd.modules.compose.keys import unknown_keys
from farmd.modules.compose.stack import DataMount, Stack, has_fixed_number, is_loopback

_ANY_ADDRESS = ("", "0.0.0.0", "::")
_HOST_KEYS = ("pid", "ipc", "uts", "cgroup", "network_mode", "userns_mode")


def obstacles(
    stack: Stack, vips: Collection[str], elsewhere: Collection[str], accepted: Collection[str] = ()
) -> list[str]:
    """Return a sentence for each thing that keeps a module at `vips` from running `stack`, with its way out.

    `elsewhere` are the file's services that other modules run. `accepted` is for `spread_obstacles`.
    """
    sentences = unknown_keys(stack)
    for name, service in stack.services.items():
        if name in elsewhere:
            sentences.append(f"another module runs {name} already: name the others with --service")
        sentences += _network_obstacles(stack, name, service, vips)
        sentences += _volume_obstacles(stack, name)
        sentences += _split_obstacles(stack, name, service, elsewhere)
    for port, count in Counter(port.port for port in stack.private_ports()).items():
        if count > 1:
            sentences.append(f"two of its services have port {port}, at one VIP: give each a module and a VIP")
    sentences += spread_obstacles(stack, accepted)
    return list(dict.fromkeys(sentences))


def clashes(stack: Stack, others: Mapping[str, Stack]) -> Iterator[str]:
    """Yield a sentence for each network that `stack` cannot have on a node beside the stacks `others`, by module."""
    for module, other in others.items():
        if stack.keeps_names and other.keeps_names:
            for name in sorted(_network_names(stack) & _network_names(other)):
                yield f"the module {module} has a network {name}, too: give this one another `name`"
        for ours, theirs in product(_subnets(stack), _subnets(other)):
            if ours.version == theirs.version and ours.overlaps(theirs):
                yield f"the module {module} has the subnet {theirs}, too: change or delete `subnet: {ours}`"


def _network_names(stack: Stack) -> set[str]:
    return {network["name"] for network in stack.config.get("networks", {}).values()}


def _subnets(stack: Stack) -> list[IPv4Network | IPv6Network]:
    used = {network for service in stack.services.values() for network in service.get("networks", ())}
    pools = [pool for key in sorted(used) for pool in stack.config["networks"][key].get("ipam", {}).get("config", ())]
    subnets = []
    for pool in pools:
        with suppress(ValueError):  # The engine names a bad one.
            subnets.append(ip_network(pool.get("subnet", ""), strict=False))
    return subnets


def warnings(stack: Stack) -> Iterator[str]:
    """Yield what the owner of `stack` may expect of a cluster, and does not get."""
    for name, service in stack.services.items():
        if service.get("network_mode") == "host":
            yield f"{name} has the node's network, so farmd does not know its ports: the VIP serves those of --port"
        public = [port for port in service.get("ports", ()) if not is_loopback(port.get("host_ip", ""))]
        if targets := [str(port["target"]) for port in public if not has_fixed_number(port)]:
            yield f"the engine chooses the node's port for {some_of(targets)} of {name}, so the VIP does not serve it"
        if not stack.keeps_names and (names := _changed_names(stack, service)):
            yield f"the settings of {name} name {listed(names)}, but a part of a project gets names of its own"
    for network, declared in stack.config.get("networks", {}).items():
        if interface := declared.get("driver_opts", {}).get("com.docker.network.bridge.name"):
            yield f"the fence needs its own name for the bridge of {network}, so no firewall rule for {interface} holds"
    for socket in stack.engine_sockets():
        yield f"containers that the stack starts through {socket} do not fail over, and their data are not mirrored"


def _changed_names(stack: Stack, service: Mapping[str, Any]) -> list[str]:
    text = json.dumps([service.get(key) for key in ("labels", "environment", "command")])
    names = [name for name in sorted(_network_names(stack)) if re.search(rf'[."=]{re.escape(name)}["\\:]', text)]
    return [*(f"the network {name}" for name in names), *(["the project"] if "compose.project" in text else [])]


def _network_obstacles(stack: Stack, name: str, service: Mapping[str, Any], vips: Collection[str]) -> Iterator[str]:
    for network in service.get("networks", ()):
        declared = stack.config["networks"][network]
        if declared.get("external"):
            yield f"the network {network} is external, so the other nodes lack it: let the file declare it"
        elif (driver := declared.get("driver", "bridge")) != "bridge":
            yield f"the network {network} has the driver {driver}, so its clients pass no VIP: publish ports instead"
    for port in service.get("ports", ()):
        address = port.get("host_ip", "")
        if not (address in _ANY_ADDRESS or is_loopback(address) or address in vips):
            yield f"{name} publishes a port at {address}, which is not the VIP: leave the address out"
        elif is_loopback(address):
            continue
        elif port["protocol"] not in ("tcp", "udp"):
            yield f"{name} publishes a port for {port['protocol']}, which no VIP serves: leave it out"
        elif "-" in str(port.get("published", "")):
            yield f"the engine chooses one of {port['published']} for {name}, and a VIP needs a fixed port: name one"
    joined = [*(service.get(key, "") for key in _HOST_KEYS), *service.get("volumes_from", ())]
    if any(other.startswith("container:") for other in joined) or service.get("external_links"):
        yield f"{name} needs a container that is not in the file: add that as a service"


def _volume_obstacles(stack: Stack, name: str) -> Iterator[str]:
    for mount in stack.mounts(name):
        volume = mount.get("source")
        if mount["type"] != "volume" or not volume or stack.is_remote_volume(volume):
            continue
        declared = stack.config["volumes"][volume]
        if declared.get("external"):
            way_out = f"write `name: {declared['name']}` in place of `external`, which keeps its data"
            yield f"the volume {volume} is external, so other programs may use it: {way_out}"
        elif stack.is_mirrored and (driver := declared.get("driver", "local")) != "local":
            yield f"the volume {volume} has the driver {driver}, whose files cannot be mirrored: use a plain volume"
        elif (options := declared.get("driver_opts", {})).get("device") and "bind" not in options.get("o", ""):
            way_out = "mount that on the node, and bind its folder"
            yield f"the volume {volume} is on {options['device']}, which the other nodes lack: {way_out}"


def _split_obstacles(stack: Stack, name: str, service: Mapping[str, Any], elsewhere: Collection[str]) -> Iterator[str]:
    """Yield what ties the `service` called `name` to a service that its module does not run."""
    lenders = [entry.partition(":")[0] for entry in service.get("volumes_from", ())]
    for other in stack.other_services:
        need = service.get("depends_on", {}).get(other)
        is_joined = f"service:{other}" in map(service.get, _HOST_KEYS) or other in lenders
        if is_joined or (need and need.get("condition") == "service_completed_successfully"):
            yield f"{name} cannot run apart from {other}: give both to one module"
        elif need and other not in elsewhere:
            yield f"{name} depends on {other}, which no module runs: add its module first, or name it with --service"
        theirs = _sources(stack, other)
        for source, is_written in _sources(stack, name).items():
            if source in theirs and (is_written or theirs[source]) and not _is_same_everywhere(stack, source):
                yield f"{name} and {other} share {source}, which two modules cannot: give both to one module"


def _sources(stack: Stack, service: str) -> dict[str, bool]:
    """Return the named volumes and the bound paths of `service`, each with whether it may write there."""
    mounts = (mount for mount in stack.mounts(service) if mount.get("source"))
    return {mount["source"]: not mount.get("read_only") for mount in mounts}


def _is_same_everywhere(stack: Stack, source: str) -> bool:
    """Return whether two modules that mount the volume or path `source` lose nothing by being apart."""
    if not source.startswith("/"):
        return stack.is_remote_volume(source)
    return stack.in_folder(source) is None and source not in stack.data_binds


def spread_obstacles(stack: Stack, accepted: Collection[str]) -> Iterator[str]:
    """Yield a sentence for the data and each database of which all nodes of `stack` would have their own.

    `accepted` are the names of those that may be so.
    """
    for name, title in _unshared_titles(stack, accepted).items():
        uploads = "" if ":" in name else f"for uploaded files --uploads {name}, "
        yield (
            f"each node would keep {title} for itself: for a database give --with NODE, {uploads}"
            f"and for a cache --disposable {name}"
        )
    for name, title in _databases(stack).items():
        if name not in accepted:
            yield (
                f"each node would have its own {title} at port {name}: give --with NODE, for a cache "
                f"--disposable {name}, and if all nodes serve the same data --replicated {name}"
            )


def spread_names(stack: Stack) -> set[str]:
    """Return the names of the data and the databases of which each node of `stack` has its own."""
    return {*_unshared_titles(stack), *_databases(stack)}


def unshared_data(stack: Stack, accepted: Collection[str] = ()) -> list[str]:
    """Return the titles of the data that each node of `stack` keeps for itself, except those named in `accepted`."""
    return list(_unshared_titles(stack, accepted).values())


def _unshared_titles(stack: Stack, accepted: Collection[str] = ()) -> dict[str, str]:
    """Return the titles of the volumes and folders that `stack` can write, if each node has its own.

    They are by their `Stack.data_name`. Those that are `accepted` are left out.
    """
    titles = {}
    folders = [name for name in accepted if name.startswith("/")]
    for service in () if stack.is_mirrored else stack.images:
        for mount in stack.mounts(service):
            source = mount.get("source", "")
            if mount.get("read_only") or mount["type"] not in ("volume", "bind"):
                continue
            if source and (
                stack.is_remote_volume(source) if mount["type"] == "volume" else source not in stack.data_binds
            ):
                continue
            name = stack.data_name(service, mount)
            if name not in accepted and not any(map(PurePath(name).is_relative_to, folders)):
                titles[name] = DataMount(service, mount, name).title
    return titles


def _databases(stack: Stack) -> dict[str, str]:
    """Return the kind of each database that `stack` serves at the VIP from all nodes, by its port there."""
    kinds = {}
    for port in () if stack.is_mirrored else (*stack.published_ports(), *stack.private_ports()):
        if port.protocol == "tcp" and (kind := DATABASE_PORTS.get(port.target) or DATABASE_PORTS.get(port.port)):
            kinds[str(port.port)] = kind
    return kinds
