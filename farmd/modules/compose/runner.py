# SPDX-License-Identifier: Apache-2.0
"""The main process of the unit `farm-compose@NAME`: starts a stack's containers, watches them, and stops them.

The containers exist only while it runs. Its functions raise OSError.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.privacy import private
from farmd.base.service_manager import notify_systemd
from farmd.config import stacks
from farmd.modules.compose import binds, data, layers, node_files, override
from farmd.modules.compose.engine import (
    FOLDER_LABEL,
    PROJECT_LABEL,
    STACK_LABEL,
    ContainerEngine,
    Described,
    host_ports,
    is_farmds,
    service_of,
)
from farmd.modules.compose.images import lacking_images
from farmd.modules.compose.node_files import StackSettings, StackState
from farmd.modules.compose.output import ContainerOutput
from farmd.modules.compose.stack import Stack
from farmd.modules.compose.watch import ContainerSeen, StackWatch

_SOON_S, _BUSY_S, _CALM_S = 0.1, 0.5, 10.0
_EAGER_S = 10.0
"""For so long after a change, a container that is awaited is looked at every `_SOON_S`."""
_KNOCK_S = 0.2
_LAST_WORDS_S = 0.3
_EVENTS = ("create", "die", "died", "start", "destroy", "remove", "health_status")


class _Stop(BaseException):
    """systemd has asked the unit to stop."""


class StackRunner:
    """Runs the live release of the stack `name`."""

    def __init__(self, name: str, stack: Stack, settings: StackSettings) -> None:
        self._name = name
        self._stack = stack
        self._settings = settings
        self._engine = ContainerEngine(settings.compose.engine)
        self._watch = StackWatch(stack)
        self._state = StackState(stack.made_ns, awaited="its containers are starting")
        self._news = threading.Event()
        self._has_engine_restarted = False
        self._awaits_recovery = False
        """Compose has given up on a service that others depend on, and is to start those when it is healthy."""
        self._was_replaced = False
        self._listening: set[tuple[str, str]] = set()
        """The runs of containers that have taken a connection."""
        self._output = ContainerOutput(self._engine)
        folder = stacks.run_folder(name)
        self._files = (folder / "compose.json", folder / "override.yaml")

    def run(self) -> None:
        """Run the containers until SIGTERM comes, and stop them in order. Raises OSError if they do not come up."""

        def stop(*_: object) -> None:
            """Leave whatever the runner is doing."""
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            raise _Stop

        node_files.save(self._state, node_files.state_file(self._name))
        self._files[0].write_text(override.config_text(self._stack))
        self._files[1].write_text(override.override_text(self._name, self._stack, self._settings))
        try:
            signal.signal(signal.SIGTERM, stop)
            self._prepare()
            self._start_containers()
            notify_systemd("READY=1")
            threading.Thread(target=self._follow_events, daemon=True).start()
            self._keep_watching()
        except _Stop:
            self._compose("stop")
        finally:  # The containers are about to be removed.
            with suppress(OSError):
                self._output.follow(self._containers())
            self._output.wait(_LAST_WORDS_S)

    def _prepare(self) -> None:
        """Clear the node of earlier and of stray containers, and make what the containers mount."""
        self._engine.start()
        if lacking := lacking_images(self._engine, self._name, self._stack):
            raise OSError(f"this node lacks the image {self._stack.images[lacking[0]].name}")
        for share in self._stack.shares:
            if not binds.is_share(Path(share)):
                raise OSError(f"no file server is mounted at {share}")
        remove_containers(self._engine, self._name)
        strays = stray_containers(self._engine, self._name, self._stack, self._settings.compose)
        self._remove_strays(strays, grace_s=1 if self._stack.is_mirrored else 10)
        if strays or self._stack.keeps_names:
            self._engine.remove_networks(PROJECT_LABEL, self._settings.compose.project)
        for network in self._stack.config.get("networks", {}).values() if self._stack.keeps_names else ():
            if self._engine.find("networks", network["name"]):  # Compose might use it, and no fence would.
                raise OSError(f"something else on this node has the network {network['name']}")
        data.make_missing(self._engine, self._name, self._stack)
        data.make_upload_folders(self._engine, self._name, self._stack, self._settings.uploads)
        data.make_mount_points(self._name, self._stack)

    def _remove_strays(self, strays: Sequence[Described], grace_s: int) -> None:
        """Remove `strays`, which have the ports and the names. Their volumes stay."""
        for container in strays:
            with suppress(OSError):
                self._engine.ask(f"/containers/{container['Id']}/stop", "POST", t=grace_s)
        _tell_of_kept(layers.remove_keeping(self._engine, self._name, strays))

    def _start_containers(self) -> None:
        self._awaits_recovery = False
        if failure := self._compose("up", "--detach", "--no-build", *self._stack.services):
            seen = map(self._seen, self._containers())
            if not any(item.health == "unhealthy" and self._watch.is_recovering(item) for item in seen):
                raise OSError(failure)
            self._awaits_recovery = True

    def _keep_watching(self) -> None:
        """Keep the state file true, and restart containers. Raises OSError if they fail before they have settled."""
        has_settled = False
        changed_s = time.monotonic()
        while True:
            self._news.clear()
            before = self._state
            with suppress(OSError):  # An engine that does not answer says nothing about the containers.
                self._look()
            if self._state != before:
                changed_s = time.monotonic()
                node_files.save(self._state, node_files.state_file(self._name))
            if self._state.failure and not has_settled:
                raise OSError(self._state.failure)
            has_settled |= self._state.is_settled
            is_eager = self._state.awaited and time.monotonic() - changed_s < _EAGER_S
            is_calm = self._state.is_settled and self._watch.is_calm and not self._state.awaited
            self._news.wait(_SOON_S if is_eager else _CALM_S if is_calm else _BUSY_S)

    def _look(self) -> None:
        """Judge the containers as they are now, and start those whose restart is due."""
        containers = self._containers()
        self._output.follow(containers)
        if self._has_engine_restarted:
            self._has_engine_restarted = False
            if not any(container["State"]["Running"] for container in containers):
                self._start_containers()
                self._news.set()
                return
        seen = list(map(self._seen, containers))
        if self._awaits_recovery and not any(map(self._watch.is_recovering, seen)):
            self._start_containers()
            self._news.set()
            return
        if self._awaits_recovery:
            seen = [container for container in seen if container.is_running]
        self._state, to_start = self._watch.poll(time.monotonic(), seen)
        if self._was_replaced:
            self._state = replace(self._state, failure="somebody has run `compose up` in its folder", answers=False)
        for container_id in to_start:
            self._engine.ask(f"/containers/{container_id}/start", "POST")

    def _containers(self) -> list[Described]:
        """Describe the containers of the stack's services. Those that a person has made meanwhile are removed.

        Compose makes a container before it stops the one that it replaces, so one with the stale volumes hardly starts.
        """
        in_project = self._engine.containers(PROJECT_LABEL, self._stack.project(self._name))
        containers = [container for container in in_project if service_of(container) in self._stack.images]
        if strays := [container for container in containers if not is_farmds(container)]:
            self._was_replaced = True
            self._remove_strays(strays, grace_s=0)
        return list(filter(is_farmds, containers))

    def _seen(self, container: Described) -> ContainerSeen:
        state, service = container["State"], service_of(container)
        health = state.get("Health") or {}
        probes = health.get("Log") or [{"Output": ""}]
        ports = override.open_ports(self._stack, self._settings)
        targets = [port.target for port in ports if (port.service, port.protocol) == (service, "tcp")]
        run = (container["Id"], state["StartedAt"])
        if targets and state["Running"] and run not in self._listening and _listens(container, targets):
            self._listening.add(run)
        return ContainerSeen(
            id=container["Id"],
            service=service,
            started=state["StartedAt"],
            is_running=state["Running"],
            exit_code=state["ExitCode"],
            health=health.get("Status", ""),
            health_output=private(probes[-1]["Output"].strip()[-200:]),
            listens=(state["Running"] and run in self._listening) if targets else None,
        )

    def _follow_events(self) -> None:
        """Wake the watch at each of the engine's events about the containers, and when the engine has gone."""
        label = f"{PROJECT_LABEL}={self._stack.project(self._name)}"
        filters = json.dumps({"type": ["container"], "label": [label], "event": _EVENTS})
        while True:
            with (
                suppress(OSError),
                self._engine.stream("/events", "GET", {"filters": filters}, timeout_s=None) as lines,
            ):
                self._news.set()
                for _ in lines:
                    self._news.set()
            self._has_engine_restarted = True
            self._news.set()
            time.sleep(1)

    def _argv(self, *words: str) -> list[str]:
        folder = stacks.release_folder(self._name) / stacks.PROJECT_FOLDER
        options = [f"--project-name={self._stack.project(self._name)}", f"--project-directory={folder}"]
        return [*self._engine.compose_argv, *options, *(f"--file={file}" for file in self._files), *words]

    def _compose(self, *words: str) -> str:
        pipe = subprocess.PIPE
        argv, environment = self._argv(*words), self._stack.variables | self._engine.environment
        with subprocess.Popen(argv, env=environment, stderr=pipe, start_new_session=True) as process:
            try:
                errors = process.communicate()[1].decode(errors="replace")
            except _Stop:
                os.killpg(process.pid, signal.SIGKILL)  # The engine's client has started Compose as a child.
                raise
        return compose_failure(errors) if process.returncode else ""


def compose_failure(errors: str) -> str:
    """Return the cause in what a failed Compose has written to stderr. `podman compose` adds a line of its own."""
    lines = [line.strip() for line in errors.splitlines() if line.strip() and not line.startswith("Error: executing ")]
    return private(lines[-1]) if lines else "Compose has failed"


def stray_containers(
    engine: ContainerEngine, name: str, stack: Stack, compose: stacks.ComposeSettings
) -> list[Described]:
    """Return the containers that a person's Compose has made for the services of the stack `name`.

    Its folder may run as another project, too. A container of that counts only if it has one of the stack's ports.
    """
    ports = {port.port for port in stack.published_ports()}
    at_home = engine.containers(FOLDER_LABEL, stack.home) if stack.home else []
    folder = stacks.release_folder(name) / stacks.PROJECT_FOLDER
    strays = {}
    for container in (
        *engine.containers(PROJECT_LABEL, compose.project),
        *engine.containers(FOLDER_LABEL, str(folder)),
        *(container for container in at_home if ports & host_ports(container)),
    ):
        is_own = is_farmds(container) or container["Config"]["Labels"][PROJECT_LABEL] == stacks.project(name)
        service = service_of(container)
        if service and not is_own and (service in compose.services or not compose.services):
            strays[container["Id"]] = container
    return list(strays.values())


def remove_containers(engine: ContainerEngine, name: str) -> None:
    """Remove the containers and networks of the stack `name`. Data in them that are not disposable are kept."""
    _tell_of_kept(layers.remove_keeping(engine, name, engine.containers_of(name)))
    engine.remove_networks(STACK_LABEL, name)
    engine.remove_networks(PROJECT_LABEL, stacks.project(name))


def _tell_of_kept(images: Iterable[str]) -> None:
    for image in images:
        sys.stdout.write(f"a removed container had written outside its volumes; the image {image} keeps that\n")
    sys.stdout.flush()


def _listens(container: Described, ports: Iterable[int]) -> bool:
    """Return whether `container` takes a connection at one of `ports`; True if it has no address of its own.

    The node's port would not tell: the engine's proxy accepts there for a container that does not.
    """
    networks = (container["NetworkSettings"].get("Networks") or {}).values()
    if not (address := next((network["IPAddress"] for network in networks if network.get("IPAddress")), "")):
        return True
    for port in ports:
        with suppress(OSError), socket.create_connection((address, port), _KNOCK_S):
            return True
    return False
