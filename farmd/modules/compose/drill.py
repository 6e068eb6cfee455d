# SPDX-License-Identifier: Apache-2.0
"""The drill program (`farmd.base.drill_program`) of a stack: starts its containers on a clone of the standby's replica.

They are a Compose project of their own, so a takeover neither sees them nor waits for them. `drill_config` has what
they get, and `drill_network` cuts them off. Its functions raise OSError.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from urllib.parse import quote

from farmd.base import drill_program, programs
from farmd.base.drill_program import NodeDrill, NodeVerdict
from farmd.base.errors import reason_and_file
from farmd.base.phrases import counted, duration
from farmd.config import stacks
from farmd.host import cgroups
from farmd.modules.compose import binds, data, drill_config, drill_network, node_files, override
from farmd.modules.compose.drill_config import Config
from farmd.modules.compose.engine import PROJECT_LABEL, ContainerEngine, Described, service_of
from farmd.modules.compose.images import lacking_images
from farmd.modules.compose.node_files import StackSettings
from farmd.modules.compose.output import last_lines
from farmd.modules.compose.runner import StackRunner, compose_failure
from farmd.modules.compose.stack import Stack

_ASK_S = 60.0
_POLL_S = 0.5
_STAYS_S = 10.0
"""The containers are watched at least so long. Without a port or a health check, nothing else tells of their start."""
_LATE_S = 3.0
"""The engine goes on making a container for a Compose that was killed."""
_STARTING = "starting"
"""This file is in the drill's scratch folder while Compose runs."""
_SET_PROPERTIES = Path("/run/systemd/system.control")


class _Late(Exception):
    """The drill's time is over."""


class _CutShort(Exception):
    """The drill cannot go on, by no fault of the stack's."""


def examine(drill: NodeDrill) -> str:
    """Return why the stack of `drill` cannot be isolated, or ""."""
    name = drill.module
    config = real_config(drill, *_load(name))
    mirrored = str(stacks.data_folder(name))
    return hindrance(config, NodeDrill(name, drill.within_s, {mirrored: mirrored}))


def run(drill: NodeDrill) -> NodeVerdict:
    """Start the stack on the clone of `drill`, and judge its containers as the stack's unit would."""
    name = drill.module
    stack, settings = _load(name)
    config = real_config(drill, stack, settings)
    if cause := hindrance(config, drill):
        return NodeVerdict(good=False, hindrance=cause)
    engine = ContainerEngine(settings.compose.engine)
    engine.start()
    if lacking := lacking_images(engine, name, stack):
        raise OSError(f"this node still lacks the image {stack.images[lacking[0]].name}")
    for share in stack.shares:
        if not binds.is_share(Path(share)):
            return NodeVerdict(good=False, message=f"no file server is mounted at {share}")
    data.make_mount_points(name, stack)
    for service, path in drill_config.bound_paths(config):
        if not os.path.exists(drill.in_clone(path) or path):  # The engine would put an empty folder in its place.
            if drill.in_clone(path):
                raise OSError(f"the primary has not made {path} yet")
            return NodeVerdict(good=False, message=f"{service} mounts {path}, which this node lacks")
    reserved = _reserved_subnets()
    networks = drill_network.make(engine, name, drill_config.networks_of(config), reserved)
    _limit_memory(name)
    verdict = _DrillRunner(drill, stack, settings).try_out(drill_config.isolated(config, drill, networks))
    if verdict.good:
        return verdict
    if _has_lacked_memory(name):
        raise OSError("it ran out of memory. Raise MemoryMax with `systemctl edit farm-trial@.service`")
    if drill_network.has_called_in_vain(name):
        return replace(verdict, doubt="it tried to reach another service, and a drill has no network")
    if reserved or drill_config.has_own_addresses(config):
        return replace(verdict, doubt=verdict.doubt or "its containers have other addresses in a drill")
    return verdict


def clean(drill: NodeDrill) -> None:
    """Remove all that a drill of the stack has made."""
    name = drill.module
    group = drill_config.control_group(name)
    cgroups.end_all_in(cgroups.mount() / group)  # Also if the engine hangs.
    settings = node_files.load_settings(name)  # After a boot farmd may not have written them yet.
    engines = [ContainerEngine(settings.compose.engine)] if settings else map(ContainerEngine, stacks.ENGINES)
    for engine in (engine for engine in engines if engine.is_installed):
        engine.start()
        remove_containers(engine, name)
        if (drill.scratch / _STARTING).exists():
            time.sleep(_LATE_S)
            remove_containers(engine, name)
    drill_network.remove_table(name)
    programs.run(["systemctl", "stop", "--", group], _ASK_S)
    shutil.rmtree(_SET_PROPERTIES / f"{group}.d", ignore_errors=True)


def remove_containers(engine: ContainerEngine, name: str) -> None:
    """Remove the containers of a drill of the stack `name`, with their volumes and networks."""
    project = drill_config.project(name)
    for container in engine.containers(PROJECT_LABEL, project):
        engine.remove(container, with_volumes=True)
    for volume in (
        engine.ask("/volumes", filters=json.dumps({"label": [f"{PROJECT_LABEL}={project}"]}))["Volumes"] or ()
    ):
        engine.ask(f"/volumes/{quote(volume['Name'])}", "DELETE")
    engine.remove_networks(PROJECT_LABEL, project)


def real_config(drill: NodeDrill, stack: Stack, settings: StackSettings) -> dict[str, Any]:
    """Return the configuration with which this node would really run `stack`, with only the module's services."""
    engine = ContainerEngine(settings.compose.engine)
    files = (drill.scratch / "release.json", drill.scratch / "override.yaml")
    files[0].write_text(override.config_text(stack))
    files[1].write_text(override.override_text(drill.module, stack, settings))
    options = [f"--project-name={stack.project(drill.module)}", *(f"--file={file}" for file in files)]
    argv = [*engine.compose_argv, *options, "config", "--format=json", *stack.services]
    end = programs.run(argv, _ASK_S, environment=engine.environment)
    if end.status:
        raise OSError(compose_failure(end.errors))
    config: dict[str, Any] = json.loads(end.output.replace("$$", "$"))
    return {**config, "services": {service: config["services"][service] for service in stack.services}}


def hindrance(config: Config, drill: NodeDrill) -> str:
    """Return the first thing by which a container of `config` would reach beyond `drill`, or ""."""
    return next(_paths_out(config, drill), "") or next(drill_config.hindrances(config, drill), "")


def _paths_out(config: Config, drill: NodeDrill) -> Iterator[str]:
    """Yield each mount that leads to a program of this node, as a socket does also if it is read-only, or to a link."""
    listed = os.fsdecode(Path("/proc/net/unix").read_bytes()).split()
    sockets = sorted({Path(os.path.realpath(word)) for word in listed if word[0] == "/"})
    for service, path in drill_config.bound_paths(config):
        cloned = drill.in_clone(path)
        real = Path(os.path.realpath(cloned or path))
        if cloned and not any(map(real.is_relative_to, map(os.path.realpath, drill.clones.values()))):
            yield f"{service} mounts {path}, which is a link out of the mirror"
        elif real.is_socket() or real.is_fifo():
            yield f"{service} mounts the socket {path}"
        elif not cloned:
            yield from (f"{service} can reach the socket {socket}" for socket in sockets if socket.is_relative_to(real))


class _DrillRunner(StackRunner):
    """Starts and judges the containers as the stack's unit does, but those of the drill's project."""

    def __init__(self, drill: NodeDrill, stack: Stack, settings: StackSettings) -> None:
        super().__init__(drill.module, stack, settings)
        self._drill = drill
        self._file = drill.scratch / "compose.json"
        self._until_s = time.monotonic() + drill.within_s

    def try_out(self, config: Config) -> NodeVerdict:
        """Start the containers of `config`, and wait until they have settled and listen, or have failed."""
        self._file.write_text(json.dumps(config, ensure_ascii=False).replace("$", "$$"))
        try:
            self._start_containers()
            earliest_s = min(time.monotonic() + _STAYS_S, self._until_s - _STAYS_S)
            while not self._state.failure:
                if self._state.is_settled and not self._state.awaited and time.monotonic() > earliest_s:
                    break
                self._pause()
                self._look()
        except _Late:
            cause = self._state.excused or self._state.awaited or "its containers have not settled"
            is_sure = self._state.excused and not self._state.is_recovering
            doubt = "" if is_sure else "it may need longer than the module's script_timeout"
            return self._failed(f"after {duration(self._drill.within_s)}, {cause}", doubt)
        except _CutShort as error:
            raise OSError(str(error)) from error
        except OSError as error:  # The unit would have ended with it.
            return self._failed(reason_and_file(error))
        if self._state.failure:
            return self._failed(self._state.failure)
        return NodeVerdict(good=True, message=f"{counted(len(self._containers()), 'container')} came up")

    def _failed(self, message: str, doubt: str = "") -> NodeVerdict:
        containers = self._containers()
        self._output.follow(containers)
        self._output.wait(_POLL_S)
        lines = [line for container in filter(_has_failed, containers) for line in last_lines(self._engine, container)]
        return NodeVerdict(good=False, message=message, doubt=doubt, last_lines=tuple(lines))

    def _containers(self) -> list[Described]:
        return list(filter(service_of, self._engine.containers(PROJECT_LABEL, drill_config.project(self._name))))

    def _compose(self, *words: str) -> str:
        """Run Compose with `words`, and return the cause of its failure, or "". One that is left is killed with us."""
        argv = [*self._engine.compose_argv, f"--file={self._file}", *words]
        errors = self._drill.scratch / _STARTING
        environment = self._stack.variables | self._engine.environment
        with errors.open("w") as output:
            compose = subprocess.Popen(argv, env=environment, stdout=output, stderr=output)
        while compose.poll() is None:
            self._pause()
        failure = compose_failure(errors.read_text(errors="replace")) if compose.returncode else ""
        errors.unlink()
        return failure

    def _pause(self) -> None:
        """Wait a moment. Raises `_Late`, and `_CutShort` if the containers are no longer cut off."""
        try:
            drill_network.has_called_in_vain(self._name)
        except OSError as error:
            raise _CutShort(error) from error
        if time.monotonic() > self._until_s:
            raise _Late
        time.sleep(_POLL_S)


def _load(name: str) -> tuple[Stack, StackSettings]:
    stack, settings = node_files.load_stack(name), node_files.load_settings(name)
    if stack is None or settings is None:
        raise OSError(f"this node has no release of {name} yet")
    return stack, settings


def _reserved_subnets() -> list[IPv4Network]:
    """Return the fixed subnets of all stacks that may start on this node."""
    subnets = []
    for folder in stacks.ROOT.iterdir():
        with suppress(OSError):
            if stack := node_files.load_stack(folder.name):
                subnets += drill_config.fixed_subnets(stack.config)
    return subnets


def _limit_memory(name: str) -> None:
    """Give the drill's containers together the memory that its unit has."""
    show = ["systemctl", "show", "--property=MemoryMax,MemorySwapMax", "--", f"farm-trial@{name}.service"]
    limits = programs.run(show, _ASK_S).checked().split()
    group = drill_config.control_group(name)
    programs.run(["systemctl", "start", "--", group], _ASK_S).checked()
    programs.run(["systemctl", "set-property", "--runtime", "--", group, *limits], _ASK_S).checked()


def _has_lacked_memory(name: str) -> bool:
    """Return whether the drill's own limit has been hit. That of a container does not count."""
    with suppress(OSError):
        events = (cgroups.mount() / drill_config.control_group(name) / "memory.events.local").read_text()
        return dict(line.split() for line in events.splitlines())["oom"] != "0"
    return False


def _has_failed(container: Described) -> bool:
    state = container["State"]
    return bool(state["ExitCode"]) or (state.get("Health") or {}).get("Status") == "unhealthy"


if __name__ == "__main__":
    drill_program.serve(examine, run, clean)
