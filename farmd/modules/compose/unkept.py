# SPDX-License-Identifier: Apache-2.0
"""Finds the places in which a stack's containers have data that nothing keeps, and that nobody has declared disposable.

Its functions raise OSError.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path, PurePath

from farmd.base.phrases import some_of
from farmd.modules.compose import binds, layers
from farmd.modules.compose.binds import BindKind
from farmd.modules.compose.engine import HASH_LABEL, ContainerEngine, Described, name_of, service_of
from farmd.modules.compose.node_files import load_stack
from farmd.modules.compose.stack import Stack, paths_of

_AGAIN_S, _OPEN_S = 300.0, 60.0
_MOST_FOLDERS = 5


@dataclass(frozen=True, slots=True)
class UnkeptPlace:
    """A place with such data."""

    name: str
    """By which `disposable` knows it."""
    title: str
    remedy: str
    """What would keep the data."""
    is_certain: bool = False
    """It is there for data, and not only written."""


def node_places(stack: Stack, declared: Collection[str]) -> Iterator[UnkeptPlace]:
    """Yield the paths of the node that `stack` can write and has not accounted for."""
    for path, kind in binds.writable_binds(stack.config, stack.images, Path(stack.folder)).items():
        is_known = stack.in_folder(path) is not None and not Path(path).exists()
        is_known |= any(map(PurePath(path).is_relative_to, (*stack.data_binds, *stack.shares, *declared)))
        if kind in (BindKind.DATA, BindKind.UNKNOWN) and not is_known:
            remedy = "mount only its data, or add `:ro`" if kind is BindKind.UNKNOWN else "deploy the stack again"
            yield UnkeptPlace(path, f"{path} of the node", remedy, is_certain=kind is BindKind.DATA)


def container_places(
    engine: ContainerEngine, stack: Stack, containers: Sequence[Described], declared: Collection[str]
) -> Iterator[UnkeptPlace]:
    """Yield the data in the layers of the `containers` of `stack`, and in containers that those may have started."""
    for container in containers:
        service = service_of(container)
        folders = layers.written_folders(engine, container, [layers.SETTINGS, *paths_of(service, declared)])
        for folder, file in list(folders.items())[:_MOST_FOLDERS]:
            # A plain `cp` would give all files to root.
            copy = f"{engine.name} cp {shlex.quote(f'{name_of(container)}:{folder}')} - | tar -x --numeric-owner"
            title = f"what {service} has written in {folder}, such as {file}"
            yield UnkeptPlace(f"{service}:{folder}", title, f"copy it out with `{copy}`, and mount the copy there")
    for socket in set(stack.engine_sockets()) - set(declared):
        if names := [name_of(item) for item in engine.containers() if _has_own_data(item)]:
            title = f"{some_of(names)}, which the stack may have started through {socket}"
            yield UnkeptPlace(socket, title, "make those containers services of the file")


def _has_own_data(container: Described) -> bool:
    """Return whether no Compose has made `container`, and it has something to write in."""
    is_composed = HASH_LABEL in (container["Config"]["Labels"] or {})
    return not is_composed and any(mount["RW"] for mount in container.get("Mounts") or ())


class UnkeptWatch:
    """Watches the stack `name` on this node. The engine compares each container with its whole image, so rarely."""

    def __init__(self, name: str, engine: str, declared: Collection[str]) -> None:
        self._name, self._engine, self._declared = name, ContainerEngine(engine), declared
        self._places: list[UnkeptPlace] = []
        self._release_ns = 0
        self._due_s = -inf

    def places(self) -> list[UnkeptPlace]:
        """Return the places with unkept data, as they were at most five minutes ago. Blocks."""
        if (stack := load_stack(self._name)) is None:
            return []
        if time.monotonic() >= self._due_s or stack.made_ns != self._release_ns:
            self._release_ns, self._due_s = stack.made_ns, time.monotonic() + _OPEN_S
            containers = [item for item in self._engine.containers_of(self._name) if service_of(item) in stack.images]
            self._places = list(node_places(stack, self._declared))
            if containers:
                self._places += container_places(self._engine, stack, containers, self._declared)
            if containers and not self._places:
                self._due_s = time.monotonic() + _AGAIN_S
        return self._places
