# SPDX-License-Identifier: Apache-2.0
"""What containers need of a node, and the node's answer."""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass, field
from typing import TypedDict

IMAGES_FILE = "farm-images.json"
"""The only file of an upload for a stack: an object with an image's name for each service that is to change."""


def is_image_name(text: str) -> bool:
    """Return whether `text` has only the characters of an image's name, with its tag and digest."""
    return bool(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._:/@-]{0,400}", text)) and ".." not in text


@dataclass(frozen=True, slots=True)
class ContainerNeeds:
    """The `images` of an `engine`, and the `paths` that containers mount. With `compose`, also Docker Compose."""

    engine: str
    images: list[str] = field(default_factory=list)
    paths: list[str] = field(default_factory=list)
    compose: bool = False
    shares: list[str] = field(default_factory=list)
    """Those of the paths that must be on a file server."""

    def as_body(self) -> dict[str, object]:
        """Return them for a request. Release 7227c079 refuses `shares`, also an empty list."""
        return {key: value for key, value in asdict(self).items() if value or key != "shares"}


class LackingData(TypedDict):
    """kind ContainerNeeds: what the answering node lacks for some containers."""

    engine_fault: str
    """Why the engine or its Compose cannot be used; then `images` is not known."""
    images: list[str]
    paths: list[str]
