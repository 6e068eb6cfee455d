# SPDX-License-Identifier: Apache-2.0
"""Makes a release that differs from a stack's live one only in images. A token may do no more than that."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

from farmd.base.errors import reason_and_file
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.findings.catalogue.applications import STACK_NOT_PERMITTED
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.control.operations.deploying import archive
from farmd.control.operations.progress import Progress, Steps, slow_call
from farmd.model.containers import IMAGES_FILE, is_image_name
from farmd.modules.compose import data, node_files
from farmd.modules.compose.engine import ContainerEngine, Described, split_image_name
from farmd.modules.compose.images import pull_image, released_image, stack_image, with_earlier_ids
from farmd.modules.compose.keys import root_grant
from farmd.modules.compose.stack import Stack

_MOST_BYTES = 1 << 16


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

    A caller who `is_restricted` may change only tag and digest, and only of a service whose settings are harmless.
    """
    for service, image in images.items():
        if service not in stack.images or not is_image_name(image):
            cause = printable(f"{name} runs no service {service[:60]}, or {image[:100]} names no image")
            step = f"Write SERVICE=IMAGE, for {listed(list(stack.images))}"
            raise findings.STACK_USAGE.error(subject="--image", cause=cause, step=step)
        repository = split_image_name(stack.images[service].name)[0]
        if is_restricted and split_image_name(image)[0] != repository:
            raise STACK_NOT_PERMITTED.error(application=name, cause=f"a token may give {service} only {repository}")
        if is_restricted and (grant := root_grant(stack, service) or _link_to_node(name, stack, service)):
            cause = printable(f"{service} could become root by {grant}")
            raise STACK_NOT_PERMITTED.error(application=name, cause=cause)


def _link_to_node(name: str, stack: Stack, service: str) -> str:
    """Return the title of a path in the project's folder that `service` gets and that leads out of it, or ""."""
    project = (stacks.release_folder(name) / stacks.PROJECT_FOLDER).resolve()
    for path in replace(stack, images={service: stack.images[service]}).given_paths():
        inner = stack.in_folder(path)
        if inner is not None and not Path(os.path.realpath(project / inner)).is_relative_to(project):
            return f"the link {inner}"
    return ""


def release_with(
    name: str, engine: ContainerEngine, stack: Stack, images: Mapping[str, str]
) -> Steps[tuple[Stack, str]]:
    """Pull `images`, and return the live `stack` of the module `name` with them, and the folder of that release.

    The folder is for `archive.remove_unpacked`. Raises FarmError.
    """
    for service, image in images.items():
        stack = yield from _with_pulled(name, engine, stack, service, image)
    stack = replace(stack, made_ns=time.time_ns())
    target = archive.make_private_folder() / "files"
    try:
        data.copy(stacks.release_folder(name), target)
        node_files.save(stack, target / stacks.STACK_FILE)
    except OSError as error:
        archive.remove_unpacked(str(target))
        values = {"doing": "the copy of its release", "cause": reason_and_file(error), "step": "Make room in /var/tmp"}
        raise findings.STACK_FAILED.error(module=name, **values) from error
    return stack, str(target)


def _with_pulled(name: str, engine: ContainerEngine, stack: Stack, service: str, wanted: str) -> Steps[Stack]:
    """Pull the image `wanted`, and return the `stack` of the module `name` with it for `service`.

    If the pull fails, an image of that name on this node is taken, with a warning.
    """
    yield Progress("pull", f"pulling {wanted}")
    pull = partial(pull_image, engine, wanted, stack.services[service].get("platform", ""))
    try:
        failure = printable((yield from slow_call(pull, f"the image of {service}")))
        if (image := engine.find("images", wanted)) is None:
            raise OSError(failure)
        # The live tag is named because it has moved. What this node has under it may be from any earlier pull.
        is_moved_tag = wanted == stack.images[service].name and "@" not in wanted
        if failure and is_moved_tag and not _is_newer(image, released_image(engine, name, stack, service)):
            raise OSError(failure)
        new = replace(stack, images={**stack.images, service: stack_image(wanted, image)})
        new = with_earlier_ids(engine, name, new, stack)
    except OSError as error:
        raise findings.STACK_IMAGE_UNAVAILABLE.error(service=service, cause=reason_and_file(error)) from error
    if failure:
        yield Progress("pull", f"{wanted} cannot be pulled, so {service} gets this node's: {failure}", kind="warning")
    return new


def _is_newer(image: Described, other: Described | None) -> bool:
    if not (other and other.get("Created") and image.get("Created")):
        return False
    return datetime.fromisoformat(image["Created"]) > datetime.fromisoformat(other["Created"])


def refuse_other_ports(name: str, old: Stack, new: Stack) -> None:
    """Raise Refused if the images of the release `new` would give the module `name` a port that `old` lacks."""
    if added := sorted({port.port for port in new.private_ports()} - {port.port for port in old.private_ports()}):
        raise STACK_NOT_PERMITTED.error(application=name, cause=f"the image would take port {added[0]} of the VIP")
