# SPDX-License-Identifier: Apache-2.0
"""Talks to root's Docker or Podman. Both answer Docker's API on a socket, and both run Docker Compose."""

from __future__ import annotations

import http.client
import json
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.net.blocking_http import UnixHttpConnection
from farmd.config import stacks

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
FOLDER_LABEL = f"{PROJECT_LABEL}.working_dir"
HASH_LABEL = "com.docker.compose.config-hash"
STACK_LABEL = "farmd.stack"
"""On farmd's containers and networks: the name of their module."""
DISPOSABLE_LABEL = "farmd.disposable"
"""On farmd's containers: a JSON list of the paths in them whose data may be lost."""
ONE_OFF_LABEL = "com.docker.compose.oneoff"
_NUMBER_LABEL = "com.docker.compose.container-number"
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"
_SOCKETS = {"docker": "/run/docker.sock", "podman": "/run/podman/podman.sock"}
_UNITS = {"docker": "docker.service", "podman": "podman.socket"}
_SERVERS = {"docker": "dockerd", "podman": "podman"}
_ANSWER_S = 20.0
_LONG_S = 1800.0
"""An engine is silent while it packs or unpacks a large image."""
_PIECE_BYTES = 1 << 18

Described = Mapping[str, Any]
"""A container, an image or a volume, as the engine's API describes it."""


class EngineError(OSError):
    """The engine has refused a request with the HTTP `status`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class ContainerEngine:
    """One engine on this node. Its methods block, and raise OSError."""

    def __init__(self, name: str, answer_s: float = _ANSWER_S) -> None:
        self.name = name
        self._answer_s = answer_s

    @property
    def is_installed(self) -> bool:
        """Whether the engine's server is on this node. Its client alone does not count."""
        return shutil.which(_SERVERS[self.name], path=_PATH) is not None

    @property
    def compose_argv(self) -> list[str]:
        """The command line that runs Docker Compose against this engine, with `environment`."""
        return [shutil.which(self.name, path=_PATH) or self.name, "compose", "--ansi=never"]

    @property
    def environment(self) -> dict[str, str]:
        """The variables for Compose. A person's own are left out: the other nodes would lack them."""
        proxies = {key: value for key, value in os.environ.items() if key.lower().endswith("_proxy")}
        host = f"unix://{_SOCKETS[self.name]}"
        return {"PATH": _PATH, "HOME": "/root", "DOCKER_HOST": host, "PODMAN_COMPOSE_WARNING_LOGS": "false", **proxies}

    def start(self) -> None:
        """Have systemd start the engine, unless it answers."""
        try:
            self.ask("/version")
        except OSError:
            programs.run(["systemctl", "start", _UNITS[self.name]]).checked()

    def ask(self, path: str, method: str = "GET", **query: object) -> Any:
        """Make a request, and return its JSON answer; None if it has none."""
        with self.stream(path, method, query, timeout_s=self._answer_s) as answer:
            body = answer.read()
        return json.loads(body) if body.strip() else None

    def find(self, kind: str, name: str) -> Described | None:
        """Describe the one of the `containers`, `images`, `networks` or `volumes` called `name`; None without one."""
        try:
            described: Described = self.ask(
                f"/{kind}/{quote(name)}" + ("" if kind in ("networks", "volumes") else "/json")
            )
        except EngineError as error:
            if error.status == http.client.NOT_FOUND:
                return None
            raise
        return described

    def containers(self, label: str = "", value: str = "") -> list[Described]:
        """Describe all containers, also stopped ones: those with `label` if it is given, and with that `value`."""
        return self._described({"label": [f"{label}={value}" if value else label]} if label else {})

    def containers_of(self, name: str) -> list[Described]:
        """Describe the containers that farmd has made for the stack `name`."""
        both = (*self.containers(STACK_LABEL, name), *self.containers(PROJECT_LABEL, stacks.project(name)))
        return list({container["Id"]: container for container in both}.values())

    def containers_on(self, network: str) -> list[Described]:
        """Describe the running containers that are on `network`."""
        running = self._described({"status": ["running"]})
        return [item for item in running if network in (item["NetworkSettings"].get("Networks") or {})]

    def _described(self, filters: Mapping[str, list[str]]) -> list[Described]:
        listed = self.ask("/containers/json", all=1, filters=json.dumps(filters))
        return [container for item in listed if (container := self.find("containers", item["Id"]))]

    def remove(self, container: Described, *, with_volumes: bool = False) -> None:
        """Kill and remove `container`, unless it is gone. `with_volumes`: also its anonymous volumes."""
        delete = partial(self.ask, f"/containers/{container['Id']}", "DELETE", force=1, v=int(with_volumes))
        try:
            delete()
        except EngineError:
            # If a container's monitor was killed with it, Podman only notes its end at the first request.
            if self.find("containers", container["Id"]):
                delete()

    def remove_networks(self, label: str, value: str) -> None:
        """Remove the networks whose `label` has `value`, and that no container uses."""
        for network in self.ask("/networks", filters=json.dumps({"label": [f"{label}={value}"]})):
            with suppress(EngineError):
                self.ask(f"/networks/{network['Id']}", "DELETE")

    def tag(self, image: str, name: str) -> None:
        """Give `image` the `name`, with which it stays on this node."""
        repository, tag = split_image_name(name)
        self.ask(f"/images/{quote(image)}/tag", "POST", repo=repository, tag=tag or "latest")

    def download(self, path: str, /, **query: object) -> Iterator[bytes]:
        """Yield the pieces of the archive at `path`."""
        with self.stream(path, "GET", query) as answer:
            yield from iter(partial(answer.read, _PIECE_BYTES), b"")

    def load(self, archive: Iterable[bytes]) -> None:
        """Load the images in the pieces of `archive`, with their names."""
        with self.stream("/images/load", "POST", {"quiet": 1}, body=archive) as answer:
            for line in answer:
                if line.strip() and (failure := json.loads(line).get("error")):
                    raise OSError(failure)

    @contextmanager
    def stream(
        self,
        path: str,
        method: str,
        query: Mapping[str, object],
        *,
        body: Iterable[bytes] | bytes | None = None,
        timeout_s: float | None = _LONG_S,
    ) -> Iterator[http.client.HTTPResponse]:
        """Make a request, and yield its answer unread. A `body` of bytes is JSON, and any other is an archive."""
        headers = {"Content-Type": "application/json" if isinstance(body, bytes) else "application/x-tar"}
        with closing(UnixHttpConnection(_SOCKETS[self.name], timeout_s)) as connection:
            try:
                self._connect(connection)
                connection.request(method, f"{path}?{urlencode(query, doseq=True)}", body, headers if body else {})
                answer = connection.getresponse()
                if answer.status >= http.client.BAD_REQUEST:
                    raise EngineError(answer.status, _message(answer.read()))
                yield answer
            except (http.client.HTTPException, json.JSONDecodeError) as error:
                raise OSError(f"{self.name} has broken off its answer") from error

    def _connect(self, connection: UnixHttpConnection) -> None:
        """Open `connection`. Podman has no daemon, so its socket is started if need be."""
        try:
            if self.name == "podman" and not Path(_SOCKETS[self.name]).exists():
                programs.run(["systemctl", "start", _UNITS[self.name]], self._answer_s)
            connection.connect()
        except OSError as error:
            raise OSError(f"{_SOCKETS[self.name]}: {reason(error)}") from error


def split_image_name(name: str) -> tuple[str, str]:
    """Split an image's `name` into its repository and its tag, which may be "". A digest is left out."""
    name = name.partition("@")[0]
    repository, _, tag = name.rpartition(":")
    return (repository, tag) if repository and "/" not in tag else (name, "")


def service_of(container: Described) -> str:
    """Return the Compose service of `container`; "" for one that `compose run` or `docker run` has made.

    An image that Compose has built gives each of its containers the labels of project and service.
    """
    labels = container["Config"]["Labels"]
    is_composed = _NUMBER_LABEL in labels and labels.get(ONE_OFF_LABEL) != "True"
    return str(labels.get(SERVICE_LABEL, "")) if is_composed else ""


def is_farmds(container: Described) -> bool:
    """Return whether farmd has made `container` for a stack."""
    return STACK_LABEL in (container["Config"]["Labels"] or {})


def host_ports(container: Described) -> set[int]:
    """Return the fixed ports of the node that `container` publishes."""
    bindings = (container["HostConfig"].get("PortBindings") or {}).values()
    return {int(item["HostPort"]) for items in bindings for item in items or () if item["HostPort"].isdecimal()}


def name_of(container: Described) -> str:
    """Return the name of `container`, without Docker's leading slash."""
    return str(container["Name"]).removeprefix("/")


def _message(body: bytes) -> str:
    with suppress(ValueError, KeyError, TypeError):
        return str(json.loads(body)["message"])
    return body.decode(errors="replace").strip()[:200]
