# SPDX-License-Identifier: Apache-2.0
"""Asks the engine how a plain Compose has started a folder, and where that differs from the folder's files.

Its functions raise OSError.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any

from farmd.base.phrases import listed, some_of
from farmd.modules.compose.engine import (
    FOLDER_LABEL,
    PROJECT_LABEL,
    ContainerEngine,
    Described,
    host_ports,
    is_farmds,
    name_of,
    service_of,
)
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import ServiceMount, Stack

_FILES_LABEL = f"{PROJECT_LABEL}.config_files"
_ENV_FILES_LABEL = f"{PROJECT_LABEL}.environment_file"


def project_in(engine: ContainerEngine, folder: Path, wanted: str = "") -> PlainProject:
    """Return the project in `folder` with the name, files and profiles with which its containers were started.

    If the folder runs as several projects, `wanted` must name one.
    """
    containers = [item for item in engine.containers(FOLDER_LABEL) if _is_from(item, folder)]
    running = [item for item in containers if item["State"]["Running"]]
    names = sorted({_label(item, PROJECT_LABEL) for item in running or containers})
    if len(names) > 1 and wanted not in names:
        raise OSError(f"it runs as the projects {listed(names)}: choose one with --name")
    if not names:
        return PlainProject(engine, folder)
    usual = PlainProject(engine, folder, wanted if wanted in names else names[0])
    own = [item for item in containers if _label(item, PROJECT_LABEL) == usual.name]
    newest = max(own, key=lambda item: item["Created"])  # `compose up` leaves an unchanged container its labels.
    started = replace(usual, files=_paths(newest, _FILES_LABEL), env_files=_paths(newest, _ENV_FILES_LABEL))
    config = started.read_config()[0]
    with suppress(OSError):  # The folder may have no file with a usual name.
        # Then a later override file counts, as it does for Compose.
        if usual.read_config()[0] == config and usual.secret_variables(config) == started.secret_variables(config):
            started = usual
    return _with_profiles(started, config, {service_of(item) for item in own if item["State"]["Running"]})


def _is_from(container: Described, folder: Path) -> bool:
    is_plain = bool(service_of(container)) and not is_farmds(container)
    return is_plain and os.path.realpath(_label(container, FOLDER_LABEL)) == os.path.realpath(folder)


def _label(container: Described, label: str) -> str:
    return str(container["Config"]["Labels"].get(label, ""))


def _paths(container: Described, label: str) -> tuple[str, ...]:
    """Return the paths in the `label` of `container`. Those in its project's folder are relative."""
    folder = _label(container, FOLDER_LABEL)
    paths = map(PurePath, filter(None, _label(container, label).split(",")))
    return tuple(str(path.relative_to(folder) if path.is_relative_to(folder) else path) for path in paths)


def _with_profiles(project: PlainProject, config: Mapping[str, Any], running: set[str]) -> PlainProject:
    """Return `project`, whose `config` this is, with the profiles that its `running` services need."""
    if running <= config["services"].keys():
        return project
    by_service = project.profiles_by_service()

    def idle_services(profile: str) -> int:
        return sum(profile in profiles for name, profiles in by_service.items() if name not in running)

    chosen = {min(profiles, key=idle_services) for name, profiles in by_service.items() if name in running}
    return replace(project, profiles=tuple(sorted(chosen)))


def differences(engine: ContainerEngine, stack: Stack, containers: Sequence[Described]) -> list[str]:
    """Return a sentence for each way in which the project's `containers` differ from `stack`, with its way out."""
    sentences = []
    is_up = any(item["State"]["Running"] and service_of(item) in stack.images for item in containers)
    for container in containers:
        service = service_of(container)
        if service in stack.images:
            image = engine.find("images", container["Image"]) or {}
            inherited = (image.get("Config") or {}).get("Env") or ()
            way_out = "make the files and .env say what runs, or run `compose up -d` first"
            sentences += [f"{service} {what}: {way_out}" for what in _differences(stack, container, inherited)]
        elif service not in stack.config["services"] and not stack.other_services and container["State"]["Running"]:
            sentences.append(f"{name_of(container)} runs, but no file has its service: add that, or stop it")
    for service in stack.images if is_up else ():
        count, wanted = sum(service_of(item) == service for item in containers), stack.scale(service)
        if count == 0 and wanted:
            sentences.append(f"{service} has no container: start it, or name the services that run with --service")
        elif count != wanted:
            sentences.append(f"{service} has {count} containers, and the file says {wanted}: write `scale: {count}`")
    return list(dict.fromkeys(sentences))


def _differences(stack: Stack, container: Described, image_variables: Sequence[str]) -> Iterator[str]:
    settings = stack.services[service_of(container)]
    yield from _mount_differences(stack, container)
    variables = dict(entry.partition("=")[::2] for entry in container["Config"].get("Env") or ())
    other = []
    for key, value in settings.get("environment", {}).items():
        is_from_shell = key in variables and f"{key}={variables[key]}" not in image_variables
        if is_from_shell if value is None else variables.get(key) != value:
            other.append(key)
    if other:  # The values may be secret.
        yield f"runs with another {some_of(other)} than the file gives"
    if settings.get("command") and settings["command"] != container["Config"].get("Cmd"):
        yield "runs another command than the file has"
    ports = {port.port for port in stack.published_ports() if port.service == service_of(container)}
    if lacking := list(map(str, sorted(ports - host_ports(container)))):
        yield f"does not publish the file's port {some_of(lacking)}"


def _mount_differences(stack: Stack, container: Described) -> Iterator[str]:
    service = service_of(container)
    mounts = [*stack.inherited_mounts(service), *stack.declared_mounts(service)]
    wanted = {PurePath(mount["target"]): mount for mount in mounts if mount["type"] in ("bind", "volume")}
    for real in container.get("Mounts") or ():
        if real["Type"] not in ("bind", "volume"):
            continue
        target, source = PurePath(real["Destination"]), real.get("Name") or real["Source"]
        mount = wanted.pop(target, None)
        is_engines = stack.services[service].get("use_api_socket") and target.name == "docker.sock"
        if mount is None and real["RW"] and not is_engines:
            yield f"has {source} at {target}, and the file has nothing there"
        elif mount is not None and (expected := _source_of(stack, mount)) and not _is_same(source, expected):
            yield f"has {source} at {target}, and the file has {expected}"
        elif mount is not None and real["RW"] and mount.get("read_only"):
            yield f"can write {target}, which is read-only in the file"
    yield from (f"lacks the file's mount at {target}" for target in wanted)


def _source_of(stack: Stack, mount: ServiceMount) -> str:
    """Return the engine's name for the volume of `mount`, or its path; "" for an anonymous volume."""
    source = mount.get("source", "")
    return str(stack.config["volumes"][source]["name"] if mount["type"] == "volume" and source else source)


def _is_same(source: str, other: str) -> bool:
    return source == other or (other.startswith("/") and os.path.realpath(source) == os.path.realpath(other))


def finished_jobs(stack: Stack, containers: Sequence[Described]) -> list[str]:
    """Return the services of `stack` whose `containers` have ended for good, while others run."""
    if not any(item["State"]["Running"] for item in containers):
        return []
    ended = {service_of(item) for item in containers if item["State"]["Status"] == "exited"}
    serving = {port.service for port in stack.published_ports()}
    return sorted(name for name in ended & stack.images.keys() - serving if stack.restart_policy(name) == "no")


def network_obstacles(engine: ContainerEngine, stack: Stack) -> Iterator[str]:
    """Yield a sentence for each network of `stack` that farmd cannot make anew, because others are on it."""
    for declared in stack.config.get("networks", {}).values() if stack.keeps_names else ():
        if declared.get("external"):
            continue
        guests = [
            name_of(item)
            for item in engine.containers_on(declared["name"])
            if not is_farmds(item) and (item["Config"]["Labels"] or {}).get(PROJECT_LABEL) != stack.config["name"]
        ]
        if guests:
            way_out = "add them to the file, or have them use published ports"
            yield f"{some_of(guests)} would not follow the network {declared['name']} to another node: {way_out}"
