# SPDX-License-Identifier: Apache-2.0
"""What a person says of a ready module when adding it; the rest is found on the server."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ReadyWishes:
    """What the person has chosen. An empty field means: use what is found on the server."""

    vip: str = ""
    service: str = ""
    """Its systemd unit."""
    ports: tuple[str, ...] = ()
    """Such as `80/tcp`."""
    other: str = ""
    """Mode `mirror`: the node with the other copy."""
    directories: tuple[str, ...] = ()
    """Mode `mirror`: what both nodes should have."""
    image: str = ""
    """Mode `mirror`: the size of an image for the first directory, such as `20G`."""
