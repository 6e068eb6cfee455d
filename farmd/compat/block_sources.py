# SPDX-License-Identifier: Apache-2.0
"""Blocks through a farmd of release 43bfc5d9, which knows no sources and runs on for a moment in an upgrade."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from farmd.base.errors import BadRequest

T = TypeVar("T")

_KNOWN_FIELDS = ("networks", "for_seconds", "remove")


def send_block(send: Callable[[dict[str, Any]], T], body: dict[str, Any]) -> T:
    """Send the request `body` about blocked clients with `send`, and return the answer.

    If an older farmd refuses the newer fields, sends it again with only those that it knows. A body with `name` or
    `allow` has no older form, so its BadRequest is raised.
    """
    try:
        return send(body)
    except BadRequest as error:
        from farmd.findings.catalogue.api import NO_SUCH_FIELD

        if not NO_SUCH_FIELD.matches(error) or "name" in body or "allow" in body:
            raise
    older = {key: value for key, value in body.items() if key in _KNOWN_FIELDS}
    return send(older | {"networks": [*body["networks"], *body.get("file_entries", ())]})
