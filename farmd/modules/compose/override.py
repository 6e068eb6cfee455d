# SPDX-License-Identifier: Apache-2.0
"""Writes the two files that Compose gets: the release's configuration, and the override with farmd's changes. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from farmd.config import stacks
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.modules.compose.engine import DISPOSABLE_LABEL, STACK_LABEL
from farmd.modules.compose.node_files import StackSettings
from farmd.modules.compose.stack import PublishedPort, ServiceMount, Stack, paths_of

HTTP_PORT = 80
_OWN_BRIDGE = "farmd-bridge"
"""The network in place of the engine's default one, which no fence knows."""


@dataclass(frozen=True, slots=True)
class _Replacing:
    """A value that takes the place of the file's own. Compose would merge the two."""

    value: object


def config_text(stack: Stack) -> str:
    """Return the configuration of `stack` as Compose has printed it, in a form that it reads again on any node."""

    def with_keys(table: Mapping[str, Any]) -> dict[str, Any]:
        networks = {_network_key(stack, network): value for network, value in table.get("networks", {}).items()}
        return {**table, "networks": networks} if networks else dict(table)

    services = {name: with_keys(_portable(stack, name)) for name in stack.config["services"]}
    return _json(with_keys({**stack.config, "services": services, "networks": _networks(stack)}))


def _portable(stack: Stack, service: str) -> dict[str, Any]:
    """Return the printed settings of `service` without those that lead out of the printed configuration."""
    known = stack.config["services"]
    # Compose has merged these files, whose paths only one node has.
    settings = {key: value for key, value in known[service].items() if key not in ("env_file", "label_file")}
    if needs := settings.get("depends_on"):  # An optional one may be in a profile that is off.
        settings["depends_on"] = {other: need for other, need in needs.items() if other in known}
    if _needs_own_bridge(stack, service):
        del settings["network_mode"]
        settings["networks"] = {_OWN_BRIDGE: None}
    return settings


def _needs_own_bridge(stack: Stack, service: str) -> bool:
    return stack.is_mirrored and stack.config["services"][service].get("network_mode") in ("bridge", "default")


def _networks(stack: Stack) -> dict[str, Any]:
    needs_bridge = any(_needs_own_bridge(stack, service) for service in stack.config["services"])
    return {**stack.config.get("networks", {}), **({_OWN_BRIDGE: {}} if needs_bridge else {})}


def _network_key(stack: Stack, network: str) -> str:
    """Return the key under which farmd's files have the file's `network`.

    Compose before 5.4 refuses a network that was made under another key. So a `compose up` by hand ends with this
    text, and replaces no container by one with the stale volumes. The runner guards against later versions.
    """
    return f"{network}.is-run-by-farmd" if stack.keeps_names else network


def override_text(name: str, stack: Stack, settings: StackSettings) -> str:
    """Return the override file with which the module `name` runs `stack`."""
    changes: dict[str, Any] = {
        "services": {service: _service_changes(name, stack, settings, service) for service in stack.services}
    }
    if networks := _networks(stack):
        changes["networks"] = {_network_key(stack, key): _network_changes(name, stack, key) for key in networks}
    for kind in ("secrets", "configs"):
        for key, declared in stack.config.get(kind, {}).items():
            if "file" in declared:
                changes.setdefault(kind, {})[key] = {"file": _released(name, stack, declared["file"])}
    return "\n".join([*_yaml_lines(changes), ""])


def open_ports(stack: Stack, settings: StackSettings) -> list[PublishedPort]:
    """Return the published ports of `stack`, and those private ones that farmd guards on this node."""
    guarded = [port for port in stack.private_ports() if port.port in settings.compose.private_ports]
    return [*stack.published_ports(), *guarded]


def _service_changes(name: str, stack: Stack, settings: StackSettings, service: str) -> dict[str, object]:
    own = stack.services[service]
    changes: dict[str, object] = {
        "image": stack.pinned_name(name, service),
        "pull_policy": "never",
        "restart": "no",
        "cgroup_parent": stacks.control_group(name),
        "labels": {STACK_LABEL: name, DISPOSABLE_LABEL: json.dumps(paths_of(service, settings.disposable))},
    }
    if "restart_policy" in own.get("deploy", {}):
        changes["deploy"] = {"restart_policy": {"condition": "none"}}
    if mounts := list(_moved_mounts(name, stack, settings, service)):
        changes["volumes"] = mounts
    if (ports := list(_ports(stack, settings, service))) != own.get("ports", []):
        changes["ports"] = _Replacing(ports)
    if not stack.other_services:
        return changes
    needs = own.get("depends_on", {})
    changes["depends_on"] = _Replacing({other: need for other, need in needs.items() if other in stack.images})
    if links := own.get("links"):
        changes["links"] = _Replacing([link for link in links if link.partition(":")[0] in stack.images])
    if not own.get("network_mode", "").startswith("service:"):
        changes["extra_hosts"] = list(_other_hosts(stack, settings, service))
    return changes


def _network_changes(name: str, stack: Stack, network: str) -> dict[str, object]:
    """Return the settings that give `network` to the module `name`. The fence knows it by its interface."""
    options = {"com.docker.network.bridge.name": stacks.bridge(name, network)}
    changes: dict[str, object] = {"driver_opts": options, "labels": {STACK_LABEL: name}}
    keeps_name = stack.keeps_names and network != _OWN_BRIDGE
    return changes if keeps_name else {"name": f"{stacks.project(name)}_{network}", **changes}


def _moved_mounts(name: str, stack: Stack, settings: StackSettings, service: str) -> Iterator[ServiceMount]:
    """Yield the mounts of `service` whose files are in the mirror, the uploads or the release of the module `name`."""
    moved = [(data, stacks.data_folder(name)) for data in stack.data_mounts()]
    moved += [(data, STACK_UPLOADS / name) for data in stack.upload_mounts(settings.uploads)]
    sources = {data.mount["target"]: str(top / data.place) for data, top in moved if data.service == service}
    for mount in stack.mounts(service):
        if source := sources.get(mount["target"]):
            yield {"type": "bind", "source": source, "target": mount["target"], "read_only": "read_only" in mount}
        elif mount["type"] == "bind" and stack.in_folder(mount["source"]) is not None:
            yield {**mount, "source": _released(name, stack, mount["source"])}


def _released(name: str, stack: Stack, path: str) -> str:
    """Return where the release of the module `name` has the project's `path`; a path outside the project stays."""
    inner = stack.in_folder(path)
    return path if inner is None else str(stacks.release_folder(name) / stacks.PROJECT_FOLDER / inner)


def _ports(stack: Stack, settings: StackSettings, service: str) -> Iterator[Mapping[str, object]]:
    """Yield the `ports` of `service`. Behind the proxy port 80 is HAProxy's, and private ports are only at the VIPs."""
    for port in stack.services[service].get("ports", ()):
        is_proxys = settings.site_port and (port.get("published"), port["protocol"]) == (str(HTTP_PORT), "tcp")
        yield {**port, "published": str(settings.site_port)} if is_proxys else port
    for private in stack.private_ports():
        if private.service == service and private.port in settings.compose.private_ports:
            for vip in settings.vips:
                yield {"host_ip": vip, "published": str(private.port), "target": private.target, "protocol": "tcp"}


def _other_hosts(stack: Stack, settings: StackSettings, service: str) -> Iterator[str]:
    """Yield an item of `extra_hosts` for each name by which `service` knows a service of another module."""
    links = [link.partition(":") for link in stack.services[service].get("links", ())]
    for other, declared in stack.other_services.items():
        if vip := settings.hosts.get(other):
            names = [other, declared.get("container_name"), *(alias for linked, _, alias in links if linked == other)]
            for network in declared.get("networks", {}).values():
                names += (network or {}).get("aliases", ())
            yield from (f"{host}:{vip}" for host in dict.fromkeys(names) if host)


def _yaml_lines(table: Mapping[str, object], indent: str = "") -> Iterator[str]:
    """Yield the nested `table` as lines of YAML. Keys, lists and single values are written as JSON."""
    for key, value in table.items():
        if isinstance(value, _Replacing):
            yield f"{indent}{_json(key)}: !override {_json(value.value)}"
        elif isinstance(value, dict):
            yield f"{indent}{_json(key)}:"
            yield from _yaml_lines(value, f"{indent}  ")
        else:
            yield f"{indent}{_json(key)}: {_json(value)}"


def _json(value: object) -> str:
    """Return `value` as JSON in which Compose finds no variable. YAML cannot read JSON's escape for an emoji."""
    return json.dumps(value, ensure_ascii=False).replace("$", "$$")
