# SPDX-License-Identifier: Apache-2.0
"""Keeps a stack's images on a node under names that are their IDs, so that no pull and no build changes them.

An ID is that of the node on which the release was made. Docker's older store takes it from the image's settings, and
containerd's from its manifest, so another node may have the same image under another ID. Only the pinned name is the
same everywhere. The functions raise OSError.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from farmd.base import programs
from farmd.config import stacks
from farmd.modules.compose.engine import ContainerEngine, Described, EngineError
from farmd.modules.compose.stack import Stack, StackImage

_PULL_S = 3600.0
_CONTENT = ("RootFS", "Config", "Os", "Architecture", "Variant")
"""All that a container gets from its image."""


def stack_image(name: str, image: Described) -> StackImage:
    """Return what a release notes of the engine's `image`, which the Compose file calls `name`."""
    config = image.get("Config") or {}
    exposed = (port.removesuffix("/tcp") for port in config.get("ExposedPorts") or ())
    tcp_ports = sorted(int(port) for port in exposed if port.isdecimal())
    return StackImage(name, image["Id"], sorted(config.get("Volumes") or ()), tcp_ports)


def released_image(engine: ContainerEngine, name: str, stack: Stack | None, service: str) -> Described | None:
    """Describe this node's copy of the image that the release `stack` of the module `name` has for `service`."""
    return whole_image(engine, stack.pinned_name(name, service)) if stack and service in stack.images else None


def with_earlier_ids(engine: ContainerEngine, name: str, stack: Stack, earlier: Stack | None) -> Stack:
    """Return `stack` with the IDs of the `earlier` release of the module `name` for the images that have not changed.

    Else a deployment from a node with the other store, or a build that changes nothing, would restart the stack.
    """
    images = dict(stack.images)
    for service, image in stack.images.items():
        old, new = released_image(engine, name, earlier, service), engine.find("images", image.id)
        if earlier and old and new and all(old.get(key) == new.get(key) for key in _CONTENT):
            images[service] = replace(image, id=earlier.images[service].id)
    return replace(stack, images=images)


def whole_image(engine: ContainerEngine, name: str) -> Described | None:
    """Describe the image `name`; None if the engine lacks it, or has loaded only its name and manifest."""
    image = engine.find("images", name)
    return None if image and "RootFS" in image and not image["RootFS"].get("Layers") else image


def pull_image(engine: ContainerEngine, name: str, platform: str = "") -> str:
    """Pull the image `name` with root's credentials, and return the cause of a failure, or ""."""
    argv = [engine.compose_argv[0], "pull", *([f"--platform={platform}"] if platform else []), "--", name]
    return programs.run(argv, _PULL_S, environment=engine.environment).failure[-300:]


def lacking_images(engine: ContainerEngine, name: str, stack: Stack) -> list[str]:
    """Return one service for each image of the stack `name` that this node lacks. Those that it has are pinned."""
    lacking = []
    for pinned, service in {stack.pinned_name(name, service): service for service in stack.images}.items():
        if whole_image(engine, pinned):
            continue
        if whole_image(engine, stack.images[service].id):
            engine.tag(stack.images[service].id, pinned)
        else:
            lacking.append(service)
    return lacking


def prune_images(engine: ContainerEngine, name: str, kept: Iterable[Stack]) -> None:
    """Unpin the images of the stack `name` that none of the `kept` releases has. One without another name goes."""
    needed = {stack.pinned_name(name, service) for stack in kept for service in stack.images}
    repository = stacks.image_repository(name)
    for image in engine.ask("/images/json", filters=json.dumps({"reference": [repository]})):
        for tag in image.get("RepoTags") or ():
            if tag.startswith(f"{repository}:") and tag not in needed:
                with suppress(EngineError):  # A container still uses it.
                    engine.ask(f"/images/{tag}", "DELETE")
