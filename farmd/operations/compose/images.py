# SPDX-License-Identifier: Apache-2.0
"""Makes a release that differs from a stack's live one only in images. A token may do no more than that."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.compose import data, node_files
from farmd.compose.engine import ContainerEngine, split_image_name
from farmd.compose.images import stack_image
from farmd.compose.keys import root_grant
from farmd.compose.stack import Stack, StackImage
from farmd.config import stacks
from farmd.findings.catalogue import stacks as findings
from farmd.findings.catalogue.applications import STACK_NOT_PERMITTED
from farmd.model.containers import IMAGES_FILE, is_image_name
from farmd.operations import archive
from farmd.operations.progress import Progress, Steps, slow_call

_MOST_BYTES = 1 << 16
_PULL_S = 3600.0


def uploaded_images(name: str, upload: Path) -> dict[str, str]:
    """Return the images, by service, that the archive `upload` names for the stack `name`. Raises FarmError."""
    try:
        with upload.open("rb") as stream:
            file = archive.unpack(stream, upload.parent)[0] / IMAGES_FILE
        images = json.loads(file.read_bytes()) if not file.is_symlink() and file.stat().st_size < _MOST_BYTES else None
    except (OSError, ValueError, RecursionError):
        images = None
    if not (images and isinstance(images, dict) and all(isinstance(image, str) for image in images.values())):
        raise STACK_NOT_PERMITTED.error(application=name, cause="an upload may change only the images of a stack")
    return images


def refuse_unfit(name: str, stack: Stack, images: Mapping[str, str], *, is_restricted: bool) -> None:
    """Raise FarmError unless the services of `stack` may get these `images`.

    A caller who `is_restricted` may change only tag and digest, and nothing of a service that could become root.
    """
    for service, image in images.items():
        if service not in stack.images or not is_image_name(image):
            cause = printable(f"{name} runs no service {service[:60]}, or {image[:100]} names no image")
            step = f"Write SERVICE=IMAGE, for {listed(list(stack.images))}"
            raise findings.STACK_USAGE.error(subject="--image", cause=cause, step=step)
        repository = split_image_name(stack.images[service].name)[0]
        if is_restricted and split_image_name(image)[0] != repository:
            raise STACK_NOT_PERMITTED.error(application=name, cause=f"a token may give {service} only {repository}")
        if is_restricted and (grant := root_grant(stack, service)):
            raise STACK_NOT_PERMITTED.error(application=name, cause=f"{service} could become root by {grant}")


def release_with(
    name: str, engine: ContainerEngine, stack: Stack, images: Mapping[str, str]
) -> Steps[tuple[Stack, str]]:
    """Pull `images`, and return the live `stack` of the module `name` with them, and the folder of that release.

    The folder is for `archive.remove_unpacked`. Raises FarmError.
    """
    pinned = dict(stack.images)
    for service, image in images.items():
        pinned[service] = yield from _pull(engine, service, image)
    stack = replace(stack, images=pinned, made_ns=time.time_ns())
    target = archive.make_private_folder() / "files"
    try:
        data.copy(stacks.release_folder(name), target)
        node_files.save(stack, target / stacks.STACK_FILE)
    except OSError as error:
        archive.remove_unpacked(str(target))
        values = {"doing": "the copy of its release", "cause": reason_and_file(error), "step": "Make room in /var/tmp"}
        raise findings.STACK_FAILED.error(module=name, **values) from error
    return stack, str(target)


def _pull(engine: ContainerEngine, service: str, name: str) -> Steps[StackImage]:
    """Pull the image `name` for `service`. If that fails, one of that name on this node is taken, with a warning."""
    yield Progress("pull", f"pulling {name}")
    pull = partial(programs.run, [engine.compose_argv[0], "pull", "--", name], _PULL_S, environment=engine.environment)
    try:
        failure = printable((yield from slow_call(pull, f"the image of {service}")).failure[-300:])
        if (image := engine.find("images", name)) is None:
            raise OSError(failure)
    except OSError as error:
        raise findings.STACK_IMAGE_UNAVAILABLE.error(service=service, cause=reason_and_file(error)) from error
    if failure:
        yield Progress("pull", f"{name} cannot be pulled, so {service} gets this node's: {failure}", kind="warning")
    return stack_image(name, image)


def refuse_other_ports(name: str, old: Stack, new: Stack) -> None:
    """Raise Refused if the images of the release `new` would give the module `name` a port that `old` lacks."""
    if added := sorted({port.port for port in new.private_ports()} - {port.port for port in old.private_ports()}):
        raise STACK_NOT_PERMITTED.error(application=name, cause=f"the image would take port {added[0]} of the VIP")
