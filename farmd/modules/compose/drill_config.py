# SPDX-License-Identifier: Apache-2.0
"""Turns the configuration with which a node runs a stack into that of its standby drill, or says why there is none.

Both are as `compose config` prints them. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, ip_network
from pathlib import PurePath
from typing import Any

from farmd.base.drill_program import NodeDrill
from farmd.modules.compose.keys import KeyKind, key_kind
from farmd.modules.compose.stack import ServiceMount

Config = Mapping[str, Any]

_LEFT_OUT = (
    *("build", "develop", "profiles", "container_name", "ports", "networks", "dns", "external_links"),
    # A proxy or an updater on the node would find the containers by them.
    *("labels", "label_file"),
    *("oom_kill_disable", "cpu_rt_period", "cpu_rt_runtime"),
)
_CONFINED_VALUES = {
    **dict.fromkeys(("annotations", "cgroup", "runtime", "security_opt", "sysctls", "ulimits"), r".*"),
    **dict.fromkeys(("userns_mode", "uts"), r".*"),
    "cap_add": (
        r"(?i)(CAP_)?(AUDIT_WRITE|CHOWN|DAC_OVERRIDE|DAC_READ_SEARCH|FOWNER|FSETID|IPC_LOCK|IPC_OWNER|KILL|MKNOD"
        r"|NET_(ADMIN|BIND_SERVICE|BROADCAST|RAW)|SET(FCAP|GID|PCAP|UID)|SYS_(CHROOT|NICE|PTRACE|RESOURCE))"
    ),
    "ipc": r"none|private|shareable|service:.*",
    "pid": r"private|service:.*",
    "network_mode": r"none|service:.*",
    "volumes_from": r"(?!container:).*",
}
"""The keys beside the harmless ones, and their values, with which a well-meaning program stays in its container."""
_UNWRITTEN_FILES = ("/etc/localtime", "/etc/timezone", "/dev/null", "/dev/random", "/dev/urandom")
"""Many Compose files mount these without `:ro`, and no container keeps anything there."""


@dataclass(frozen=True, slots=True)
class DrillNetwork:
    """A network that the drill has made in place of one of the stack's."""

    name: str
    dead_resolver: str
    """An address at which a container's queries for the names of other hosts are counted and refused."""


def project(name: str) -> str:
    """Return the Compose project of the drill of the stack `name`. No module's name has an underscore."""
    return f"farm_drill_{name}"


def control_group(name: str) -> str:
    """Return the control group of the drill's containers. A dash would put the slice below another."""
    return f"{project(name).replace('-', '.')}.slice"


def hindrances(config: Config, drill: NodeDrill) -> Iterator[str]:
    """Yield each setting by which a container would reach beyond the clones of `drill` and the drill's networks."""
    for name, service in config["services"].items():
        for key, value in service.items():
            if value and key not in _LEFT_OUT and key_kind(f"services.{key}") is not KeyKind.HARMLESS:
                yield from (f"{name} has `{setting}`" for setting in _unconfined(key, value))
        if service.get("deploy", {}).get("resources", {}).get("reservations", {}).get("devices"):
            yield f"{name} reserves a device"
        if any(hook.get("privileged") for key in ("post_start", "pre_stop") for hook in service.get(key, ())):
            yield f"{name} has a privileged hook"
        for mount in service.get("volumes", ()):
            if mount["type"] == "bind" and _is_written(mount) and drill.in_clone(mount["source"]) is None:
                yield f"{name} can write to {mount['source']}"
            elif mount["type"] == "volume" and mount.get("source") and not _is_scratch(config, mount["source"]):
                yield f"{name} mounts the shared volume {mount['source']}"


def bound_paths(config: Config) -> Iterator[tuple[str, str]]:
    """Yield each path of the node that a container mounts, after the name of its service."""
    for name, service in config["services"].items():
        yield from ((name, mount["source"]) for mount in service.get("volumes", ()) if mount["type"] == "bind")


def networks_of(config: Config) -> list[str]:
    """Return the networks that the drill must make."""
    return sorted({network for service in config["services"].values() for network in _memberships(service)})


def fixed_subnets(config: Config) -> list[IPv4Network]:
    """Return the IPv4 subnets that the networks of `config` ask for."""
    pools = (pool for network in config.get("networks", {}).values() for pool in _pools(network))
    subnets = (ip_network(pool["subnet"], strict=False) for pool in pools if "subnet" in pool)
    return [subnet for subnet in subnets if isinstance(subnet, IPv4Network)]


def has_own_addresses(config: Config) -> bool:
    """Return whether a container may count on an address that it lacks in the drill."""
    networks = config.get("networks", {}).values()
    return any(_pools(network) or network.get("enable_ipv6") or network.get("external") for network in networks)


def isolated(config: Config, drill: NodeDrill, networks: Mapping[str, DrillNetwork]) -> dict[str, Any]:
    """Return the configuration of `drill` for a `config` without `hindrances`. `networks` has its `networks_of`."""
    services = {name: _service(config, name, drill, networks) for name in config["services"]}
    mounted = {mount.get("source") for service in services.values() for mount in service["volumes"]}
    result: dict[str, Any] = {
        "name": project(drill.module),
        "services": services,
        "networks": {key: {"name": network.name, "external": True} for key, network in networks.items()},
        "volumes": {
            key: {"driver_opts": volume.get("driver_opts", {})}
            for key, volume in config.get("volumes", {}).items()
            if key in mounted
        },
    }
    for kind in ("secrets", "configs"):
        result[kind] = {key: _with_cloned(declared, "file", drill) for key, declared in config.get(kind, {}).items()}
    return result


def _service(config: Config, name: str, drill: NodeDrill, networks: Mapping[str, DrillNetwork]) -> dict[str, Any]:
    real = config["services"][name]
    service = {key: value for key, value in real.items() if key not in _LEFT_OUT}
    service["volumes"] = [_mount(mount, drill) for mount in real.get("volumes", ())]
    service["cgroup_parent"] = control_group(drill.module)
    service["oom_score_adj"] = 1000
    service["logging"] = {"driver": "json-file"}  # Another driver may send the lines to a server.
    if memberships := _memberships(real):
        # The others may know the container by the name that it really has.
        real_name = real.get("container_name") or f"{config['name']}-{name}-1"
        service["networks"] = {key: {"aliases": sorted({real_name, *aliases})} for key, aliases in memberships.items()}
        service["dns"] = [networks[next(iter(memberships))].dead_resolver]
    return service


def _memberships(service: Config) -> dict[str, list[str]]:
    if service.get("network_mode"):
        return {}
    networks = service.get("networks") or {"default": None}
    return {key: (membership or {}).get("aliases", []) for key, membership in networks.items()}


def _mount(mount: ServiceMount, drill: NodeDrill) -> ServiceMount:
    if mount["type"] != "bind":
        return mount
    return {**_with_cloned(mount, "source", drill), "read_only": not _is_written(mount)}


def _with_cloned(table: Config, key: str, drill: NodeDrill) -> Config:
    """Return `table` with its path under `key` in the clone, if that is mirrored."""
    cloned = drill.in_clone(table[key]) if key in table else None
    return {**table, key: cloned} if cloned else table


def _unconfined(key: str, value: object) -> list[str]:
    """Return the service's `key` as a Compose file has it, with each part of `value` that the drill cannot confine."""
    if key not in _CONFINED_VALUES:
        return [key]
    words = map(str, value) if isinstance(value, list | dict) else [str(value)]
    return [f"{key}: {word}" for word in words if not re.fullmatch(_CONFINED_VALUES[key], word)]


def _is_written(mount: ServiceMount) -> bool:
    return not mount.get("read_only") and str(PurePath(mount["source"])) not in _UNWRITTEN_FILES


def _is_scratch(config: Config, volume: str) -> bool:
    """Return whether a new volume with the settings of `volume` is empty, and nobody else's."""
    declared = config["volumes"][volume]
    options = declared.get("driver_opts", {})
    is_local = declared.get("driver", "local") == "local" and not declared.get("external")
    return is_local and (not options or options.get("type") == "tmpfs")


def _pools(network: Config) -> list[Config]:
    pools: list[Config] = network.get("ipam", {}).get("config", [])
    return pools
