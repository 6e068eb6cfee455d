# SPDX-License-Identifier: Apache-2.0
"""Keeps a stack's images on a node under names that are their IDs, so that no pull and no build changes them.

Its functions raise OSError.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress

from farmd.compose.engine import ContainerEngine, Described, EngineError
from farmd.compose.stack import Stack, StackImage
from farmd.config import stacks


def stack_image(name: str, image: Described) -> StackImage:
    """Return what a release notes of the engine's `image`, which the Compose file calls `name`."""
    config = image.get("Config") or {}
    exposed = (port.removesuffix("/tcp") for port in config.get("ExposedPorts") or ())
    tcp_ports = sorted(int(port) for port in exposed if port.isdecimal())
    return StackImage(name, image["Id"], sorted(config.get("Volumes") or ()), tcp_ports)


def lacking_images(engine: ContainerEngine, name: str, stack: Stack) -> list[str]:
    """Return one service for each image of the stack `name` that this node lacks. Those that it has are pinned."""
    lacking = []
    for pinned, service in {stack.pinned_name(name, service): service for service in stack.images}.items():
        if engine.find("images", pinned):
            continue
        if engine.find("images", stack.images[service].id):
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
