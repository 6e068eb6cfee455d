# SPDX-License-Identifier: Apache-2.0
"""A release of a stack: what `compose config` has printed, and the ID of each image. Pure.

The release's `stack.json` holds it. Nodes never read the user's Compose files, so all run the same.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from farmd.config import stacks

ServiceMount = Mapping[str, Any]
"""An item of a service's `volumes`, in Compose's long form."""

ENGINE_SOCKET = "/var/run/docker.sock"
_ENGINE_SOCKETS = ("docker.sock", "podman.sock", "containerd.sock")
_REMOTE_TYPES = ("nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs")


@dataclass(frozen=True, slots=True)
class StackImage:
    """The image of a service."""

    name: str
    """As the Compose file has it. It may mean another image by now."""
    id: str
    volumes: list[str] = field(default_factory=list)
    tcp_ports: list[int] = field(default_factory=list)
    """`volumes` and `tcp_ports` are those that the image declares."""


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A port of the node that leads to the port `target` of a container."""

    service: str
    port: int
    target: int
    protocol: str = "tcp"


@dataclass(frozen=True, slots=True)
class DataMount:
    """A mount whose files are in the mirror or in an upload folder, at the relative path `place`."""

    service: str
    mount: ServiceMount
    place: str

    @property
    def target(self) -> str:
        """The path in the container."""
        return str(PurePath(self.mount["target"]))

    @property
    def is_anonymous(self) -> bool:
        """Whether it is a volume without a name."""
        return not self.mount.get("source")

    @property
    def title(self) -> str:
        """Its name for people."""
        if self.is_anonymous:
            return f"the anonymous volume {self.target} of {self.service}"
        return f"the volume {self.mount['source']}" if self.mount["type"] == "volume" else str(self.mount["source"])


@dataclass(frozen=True, slots=True)
class Stack:
    """A release. Paths in `config` and in the lists of binds are absolute, as they were when `folder` was read."""

    folder: str
    config: dict[str, Any]
    images: dict[str, StackImage]
    """By service. It has only those that the module runs."""
    home: str = ""
    """The folder to which a removal gives the data back."""
    is_mirrored: bool = False
    data_binds: list[str] = field(default_factory=list)
    """The sources of the bind mounts that go into the mirror."""
    files_digest: str = ""
    """Of the files in `folder` that containers get."""
    made_ns: int = 0
    """Tells one release from another."""
    keeps_names: bool = False
    """The project and its networks have the user's names. Two modules of one project cannot share those."""
    shares: list[str] = field(default_factory=list)
    """The sources of the bind mounts that are on a file server."""
    uploads: list[str] = field(default_factory=list)
    """The module's `uploads`. The release has none of their files."""
    jobs: list[str] = field(default_factory=list)
    """The services that had ended in the user's running stack. Their failure is none of the stack's."""
    read_files: list[str] = field(default_factory=list)
    """The files that Compose was told to read."""
    variables: dict[str, str] = field(default_factory=dict)
    """Those from which Compose makes secrets and configs at each start. `config` has only their names."""

    def project(self, module: str) -> str:
        """Return the Compose project as which `module` runs this release."""
        return str(self.config["name"]) if self.keeps_names else stacks.project(module)

    @property
    def services(self) -> dict[str, Any]:
        """The settings of the services that the module runs, by name."""
        return {name: self.config["services"][name] for name in self.images}

    @property
    def other_services(self) -> dict[str, Any]:
        """The settings of the file's other services, by name."""
        return {name: service for name, service in self.config["services"].items() if name not in self.images}

    @property
    def digest(self) -> str:
        """A checksum of all that the containers get. It does not depend on where the folder lay."""
        services = {name: self.settings_text(name) for name in self.services}
        declared = [self.config.get(key) for key in ("networks", "volumes", "secrets", "configs")]
        images = {service: image.id for service, image in self.images.items()}
        places = [self.data_binds, self.shares]
        contents = [self.files_digest, self.variables]
        text = json.dumps([services, declared, images, self.private_ports(), contents, places], default=str)
        return hashlib.sha256(text.replace(json.dumps(self.folder)[:-1], '"').encode()).hexdigest()

    def settings_text(self, service: str) -> str:
        """Return the settings of `service` for a comparison. They do not depend on where the folder lay."""
        return json.dumps({**self.services[service], "build": None}).replace(json.dumps(self.folder)[:-1], '"')

    def scale(self, service: str) -> int:
        """Return how many containers `service` has."""
        settings = self.services[service]
        return int(settings.get("scale", settings.get("deploy", {}).get("replicas", 1)))

    def restart_policy(self, service: str) -> str:
        """Return when the file wants `service` to be restarted: `no`, `on-failure`, or a word for always."""
        settings = self.services[service]
        policy: str = settings.get("restart", "no")
        if "restart_policy" in settings.get("deploy", {}):
            policy = settings["deploy"]["restart_policy"].get("condition", "any")
        return "no" if policy == "none" else policy.partition(":")[0]

    def engine_sockets(self) -> list[str]:
        """Return the sockets through which a service can start containers of its own."""
        sockets = {ENGINE_SOCKET for service in self.services.values() if service.get("use_api_socket")}
        for service in self.services.values():
            sources = (mount.get("source", "") for mount in service.get("volumes", ()))
            sockets.update(source for source in sources if PurePath(source).name in _ENGINE_SOCKETS)
        return sorted(sockets)

    def published_ports(self) -> list[PublishedPort]:
        """Return the ports that the services publish to clients. Those on loopback, or without a number, are not."""
        ports = []
        for name, service in self.services.items():
            for port in service.get("ports", ()):
                if has_fixed_number(port) and not is_loopback(port.get("host_ip", "")):
                    ports.append(PublishedPort(name, int(port["published"]), port["target"], port["protocol"]))
        return list(dict.fromkeys(ports))

    def private_ports(self) -> list[PublishedPort]:
        """Return the unpublished TCP ports at which the file's other services may need the module's."""
        others = self.other_services.values()
        needed = {name for service in others for name in service.get("depends_on", ())}
        published = self.published_ports()
        ports = []
        for name, service in self.services.items():
            # A file need not say who uses its database.
            if name in needed or (others and self.is_mirrored):
                numbers = {*self.images[name].tcp_ports, *_declared_tcp_ports(service)}
                numbers -= {port.port for port in published if port.protocol == "tcp"}
                ports += [PublishedPort(name, number, number) for number in sorted(numbers)]
        return ports

    def mounts(self, service: str) -> list[ServiceMount]:
        """Return the mounts with which farmd runs `service`."""
        return [*self.declared_mounts(service), *self.inner_mounts(service)]

    def declared_mounts(self, service: str) -> list[ServiceMount]:
        """Return the mounts of `service`, with an anonymous volume for each that only its image declares."""
        settings = self.config["services"][service]
        mounts: list[ServiceMount] = list(settings.get("volumes", ()))
        taken = {PurePath(mount["target"]) for mount in (*mounts, *self.inherited_mounts(service))}
        taken.update(PurePath(entry.partition(":")[0]) for entry in settings.get("tmpfs", ()))
        targets = self.images[service].volumes if service in self.images else ()
        return mounts + [{"type": "volume", "target": target} for target in targets if PurePath(target) not in taken]

    def inherited_mounts(self, service: str) -> list[ServiceMount]:
        """Return the mounts that `service` gets from others by `volumes_from`."""
        others = [entry.partition(":")[0] for entry in self.config["services"][service].get("volumes_from", ())]
        known = [other for other in others if other in self.config["services"]]
        mounts = [mount for other in known for mount in (*self.inherited_mounts(other), *self.declared_mounts(other))]
        return [mount for mount in mounts if mount["type"] != "tmpfs"]

    def inner_mounts(self, service: str) -> list[ServiceMount]:
        """Return a mount for each folder with data that `service` sees through the mount of a folder above it.

        farmd moves those data, as into the mirror, and the folder above stays.
        """
        uploads = [source for source in self.data_binds if str(self.in_folder(source)) in self.uploads]
        moved = list(map(PurePath, self.data_binds if self.is_mirrored else uploads))
        declared = self.declared_mounts(service)
        taken = {PurePath(mount["target"]) for mount in declared}
        mounts: list[ServiceMount] = []
        for outer in declared:
            above = PurePath(outer.get("source", ""))
            # A monitor may see the whole node, and with it the mirror.
            if outer["type"] != "bind" or any(map(above.is_relative_to, moved)) or stacks.ROOT.is_relative_to(above):
                continue
            for source in moved:
                if above in source.parents and not any(other in source.parents for other in moved):
                    target = outer["target"] / source.relative_to(above)
                    mounts += [] if target in taken else [{**outer, "source": str(source), "target": str(target)}]
        return mounts

    def data_mounts(self) -> list[DataMount]:
        """Return the mounts whose files are in the mirror; none if the stack runs on all nodes."""
        mounts = []
        for service in self.images if self.is_mirrored else ():
            for mount in self.mounts(service):
                if place := self._place_of(service, mount):
                    mounts.append(DataMount(service, mount, place))
        return mounts

    def upload_mounts(self, names: Collection[str]) -> list[DataMount]:
        """Return the mounts of the volumes and of the project's folders with these `names`, each with that name as its
        place.
        """
        mounts = []
        for service in self.images:
            for mount in self.mounts(service):
                source = mount.get("source", "")
                is_whole_volume = mount["type"] == "volume" and not mount.get("volume", {}).get("subpath")
                name = source if is_whole_volume else str(self.in_folder(source)) if mount["type"] == "bind" else ""
                if name in names:
                    mounts.append(DataMount(service, mount, name))
        return mounts

    def _place_of(self, service: str, mount: ServiceMount) -> str:
        """Return where below the mirror's folder `mount` of `service` has its files; "" if they are not mirrored."""
        source = mount.get("source", "")
        if mount["type"] == "volume" and not source:
            return f"anonymous/{service}/{str(PurePath(mount['target'])).strip('/').replace('/', '-')}"
        if mount["type"] == "volume" and not self.is_remote_volume(source):
            return str(PurePath("volumes", source, mount.get("volume", {}).get("subpath", "")))
        is_in_data = any(map(PurePath(source).is_relative_to, self.data_binds))
        if mount["type"] == "bind" and is_in_data and source not in self.shares:
            inner = self.in_folder(source)
            return f"host{source}" if inner is None else str(stacks.PROJECT_FOLDER / inner)
        return ""

    def is_remote_volume(self, name: str) -> bool:
        """Return whether the volume `name` is on a file server or in memory, and so on no node's disk."""
        return self.config["volumes"][name].get("driver_opts", {}).get("type") in _REMOTE_TYPES

    def in_folder(self, path: str) -> PurePath | None:
        """Return `path` relative to the project's folder; None if it lies outside, or on a file server."""
        if path in self.shares or not PurePath(path).is_relative_to(self.folder):
            return None
        return PurePath(path).relative_to(self.folder)

    def data_name(self, service: str, mount: ServiceMount) -> str:
        """Return the name by which `uploads` and `disposable` know the volume or bind `mount` of `service`.

        It is that of a volume, a path that is relative if it lies in the project's folder, or SERVICE:PATH.
        """
        if not (source := mount.get("source")):
            return f"{service}:{PurePath(mount['target'])}"
        return str(source if mount["type"] == "volume" else self.in_folder(source) or source)

    def given_paths(self) -> Iterator[str]:
        """Yield the node's paths that the containers get outside the mirror: bind mounts, secrets and configs."""
        for name, service in self.services.items():
            for mount in self.mounts(name):
                is_upload = mount["type"] == "bind" and self.data_name(name, mount) in self.uploads
                if mount["type"] == "bind" and not (is_upload or self._place_of(name, mount)):
                    yield mount["source"]
            for kind in ("secrets", "configs"):
                for use in service.get(kind, ()):
                    if file := self.config[kind][use["source"]].get("file"):
                        yield file

    def pinned_name(self, module: str, service: str) -> str:
        """Return the name under which each node of `module` keeps the image of `service`."""
        return f"{stacks.image_repository(module)}:{self.images[service].id.removeprefix('sha256:')}"


def paths_of(service: str, names: Collection[str]) -> list[str]:
    """Return the paths in the containers of `service` that `names` has as SERVICE:PATH."""
    return [name.partition(":")[2] for name in names if name.startswith(f"{service}:/")]


def has_fixed_number(port: Mapping[str, Any]) -> bool:
    """Return whether an item of `ports` has a port of the node that the engine does not choose."""
    published = str(port.get("published", ""))
    return published.isdecimal() and int(published) > 0


def is_loopback(address: str) -> bool:
    """Return whether the `host_ip` of a port is one that only its node reaches."""
    return address.startswith("127.") or address == "::1"


def _declared_tcp_ports(service: Mapping[str, Any]) -> Iterator[int]:
    for entry in service.get("expose", ()):
        if (number := str(entry).removesuffix("/tcp")).isdecimal():
            yield int(number)
    yield from (port["target"] for port in service.get("ports", ()) if port["protocol"] == "tcp")
