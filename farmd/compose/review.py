# SPDX-License-Identifier: Apache-2.0
"""Says what in a Compose file cannot work in a cluster, what its owner should know, and what gives root. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from pathlib import PurePath
from typing import Any

from farmd.base.phrases import listed
from farmd.compose.stack import DataMount, Stack, is_loopback
from farmd.model.database_ports import DATABASE_PORTS

_ANY_ADDRESS = ("", "0.0.0.0", "::")
_ROOT_KEYS = ("privileged", "cap_add", "devices", "device_cgroup_rules", "security_opt", "volumes_from")
_HOST_KEYS = ("pid", "ipc", "uts", "cgroup", "network_mode", "userns_mode")
_HARMLESS_FILES = ("/etc/localtime", "/etc/timezone")


def obstacles(
    stack: Stack, vips: Collection[str], elsewhere: Collection[str], accepted: Collection[str] = ()
) -> list[str]:
    """Return a sentence for each thing that keeps a module at `vips` from running `stack`, with its way out.

    `elsewhere` are the file's services that other modules run. `accepted` is for `spread_obstacles`.
    """
    sentences = []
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


def _network_obstacles(stack: Stack, name: str, service: Mapping[str, Any], vips: Collection[str]) -> Iterator[str]:
    """Yield what is wrong with the networks and the ports of the `service` called `name`."""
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
    if service.get("network_mode", "").startswith("container:") or service.get("external_links"):
        yield f"{name} needs a container that is not in the file: add that as a service"


def _volume_obstacles(stack: Stack, name: str) -> Iterator[str]:
    """Yield what is wrong with the named volumes of the service `name`."""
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


def _split_obstacles(stack: Stack, name: str, service: Mapping[str, Any], elsewhere: Collection[str]) -> Iterator[str]:
    """Yield what ties the `service` called `name` to a service that its module does not run."""
    for other in stack.other_services:
        need = service.get("depends_on", {}).get(other)
        is_joined = f"service:{other}" in map(service.get, _HOST_KEYS) or other in service.get("volumes_from", ())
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

    They are by the names that `uploads` and `disposable` know: that of a volume, a path that is relative if it lies in
    the project's folder, and SERVICE:PATH for an anonymous volume. Those that are `accepted` are left out.
    """
    titles = {}
    folders = [name for name in accepted if name.startswith("/")]
    for service in () if stack.is_mirrored else stack.images:
        for mount in stack.mounts(service):
            source = mount.get("source", "")
            if mount.get("read_only") or mount["type"] not in ("volume", "bind"):
                continue
            if not source:
                name = f"{service}:{PurePath(mount['target'])}"
            elif mount["type"] == "volume" and not stack.is_remote_volume(source):
                name = source
            elif source in stack.data_binds:
                name = str(stack.in_folder(source) or source)
            else:
                continue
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


def root_grant(stack: Stack, service: str) -> str:
    """Return the setting by which an image of `service` could become root on its node; "" if it has none."""
    settings = stack.services[service]
    keys = [key for key in _ROOT_KEYS if settings.get(key)]
    if settings.get("security_opt") in (["no-new-privileges"], ["no-new-privileges:true"]):
        keys.remove("security_opt")
    keys += [key for key in _HOST_KEYS if settings.get(key, "").partition(":")[0] in ("host", "service", "container")]
    if keys:
        return listed([f"`{key}`" for key in keys])
    bound = {mount["source"] for name in stack.images for mount in stack.mounts(name) if mount["type"] == "bind"}
    bound.update(stack.given_paths())
    for mount in stack.mounts(service):
        source = mount.get("source", "")
        if (
            mount["type"] == "volume"
            and source
            and stack.config["volumes"][source].get("driver_opts", {}).get("device")
        ):
            if not (stack.is_mirrored or stack.is_remote_volume(source)):
                return f"the volume {source}"
        elif mount.get("volume", {}).get("subpath") and stack.is_mirrored:
            return f"a part of the volume {source}"
        elif mount["type"] == "bind" and not (source in _HARMLESS_FILES and mount.get("read_only")):
            is_nodes = stack.in_folder(source) is None and not (stack.is_mirrored and source in stack.data_binds)
            # The container could put a link in the place of the inner mount.
            has_inner = not mount.get("read_only") and any(PurePath(source) in PurePath(path).parents for path in bound)
            if is_nodes or has_inner:
                return f"the mount of {source}"
    return ""
