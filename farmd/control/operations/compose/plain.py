# SPDX-License-Identifier: Apache-2.0
"""Takes a stack's data over from a plain Compose on this node, and gives them back. The originals are never deleted."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.base.phrases import in_bytes
from farmd.config import stacks
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.control.operations.progress import Progress, Steps, slow_call
from farmd.modules.compose import data, reading
from farmd.modules.compose.engine import service_of
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import Stack

_SPARE_BYTES = 256 << 20


def plain_project(compose: stacks.ComposeSettings, stack: Stack) -> PlainProject:
    """Return the user's own project, from which `stack` was first made. `compose` are its module's settings."""
    return PlainProject.of_module(compose, Path(stack.home))


def running_services(project: PlainProject, stack: Stack) -> list[str]:
    """Return the services of `stack` that the plain `project` runs now. Raises OSError."""
    containers = project.containers(stack.images)
    return sorted({service_of(container) for container in containers if container["State"]["Running"]})


def take_data(name: str, project: PlainProject, stack: Stack) -> Steps[None]:
    """Stop the plain `project`'s services of `stack`, and copy their data for the module `name`. Raises OSError."""
    places = data.plain_places(project.engine, stack, project.containers(stack.images))
    needed_bytes = yield from slow_call(partial(data.size_bytes, places.values()), "the size of the data")
    stacks.top_folder(name).mkdir(0o700, parents=True, exist_ok=True)
    if shutil.disk_usage(stacks.top_folder(name)).free < needed_bytes + _SPARE_BYTES:
        raise OSError(f"{stacks.ROOT} has no room for {in_bytes(needed_bytes)}")
    if (folder := stacks.data_folder(name)).exists():
        kept = folder.rename(_aside(name))
        yield Progress("kept", f"the data of an earlier module {name} have moved to {kept}", kind="remark")
    yield Progress("stop", "stopping the stack")
    yield from slow_call(partial(project.compose, "stop", *stack.images), "the containers to stop")
    yield Progress("copy", f"copying {in_bytes(needed_bytes)}")
    yield from slow_call(partial(data.copy_in, name, places), "the copy of the data")


def prepare_return(name: str, project: PlainProject, stack: Stack) -> Path | None:
    """Give the plain `project` a folder, and the images that the module `name` has run. Raises OSError.

    A folder with other files than the release stays as it is. Then the result is a copy of the release's folder.
    """
    released = stacks.release_folder(name) / stacks.PROJECT_FOLDER
    if not project.has_files:
        data.copy(released, project.folder)
    for service, image in stack.images.items():
        if "@" not in image.name:  # An older image under that name might not read the data.
            project.engine.tag(stack.pinned_name(name, service), image.name)
    if reading.has_same_files(project.folder, released):
        return None
    kept = _aside(name)
    data.copy(released, kept)
    return kept


def give_data_back(name: str, project: PlainProject, stack: Stack, *, only_anonymous: bool = False) -> Steps[Path]:
    """Copy the data of the former module `name` to where the plain `project` has them, and start nothing.

    Return the folder that keeps what was there. Raises OSError.
    """
    project.compose("stop", *stack.images)
    project.compose("up", "--no-start", "--no-deps", *stack.images)
    places = data.plain_places(project.engine, stack, project.containers(stack.images))
    if only_anonymous:
        anonymous = {mount.place for mount in stack.data_mounts() if mount.is_anonymous}
        places = {place: path for place, path in places.items() if place in anonymous}
    aside = _aside(name)
    yield from slow_call(partial(data.copy_out, stacks.data_folder(name), places, aside), "the copy of the data")
    return aside


def give_uploads_back(name: str, project: PlainProject, stack: Stack, uploads: Sequence[str]) -> Steps[Path]:
    """Copy the `uploads` of the former module `name` to where the plain `project` has them, and start nothing.

    Return the folder that keeps what was there. Raises OSError.
    """
    project.compose("up", "--no-start", "--no-deps", *stack.images)
    places, aside = data.plain_upload_places(project.engine, stack, uploads), _aside(name)
    yield from slow_call(partial(data.copy_out, STACK_UPLOADS / name, places, aside), "the copy of the uploads")
    return aside


def start_again(project: PlainProject, services: Sequence[str]) -> None:
    """Start these `services` of the plain `project`. Raises OSError."""
    project.compose("up", "--detach", "--no-recreate", *services)


def _aside(name: str) -> Path:
    """Return a new path for data that the module `name` sets aside."""
    return stacks.top_folder(name) / f"set-aside-{utc_text().replace(':', '')}"
