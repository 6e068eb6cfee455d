# SPDX-License-Identifier: Apache-2.0
"""The options that a person gives when adding or changing a module. The rest is detected on the server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypedDict


@dataclass(frozen=True, slots=True)
class ReadyOptions:
    """The options for adding a module from a template. An empty field means: use what is found on the server."""

    vip: str = ""
    service: str = ""
    """Its systemd unit."""
    ports: tuple[str, ...] = ()
    """Such as `80/tcp`."""
    other: str = ""
    """Mode `mirror`: the node with the other replica."""
    directories: tuple[str, ...] = ()
    """Mode `mirror`: what both nodes should have."""
    image: str = ""
    """Mode `mirror`: the size of an image for the first directory, such as `20G`."""
    to: str = ""
    """A proxy: the application's module and port, such as `shop:8000`."""
    to_is_new: bool = False
    """A proxy: the same change adds the application, so nothing has to listen on its port yet."""
    hosts: tuple[str, ...] = ()
    """A proxy: `to` gets only the requests for these host names, as a site."""
    allow_from: tuple[str, ...] = ()
    """Who reaches its ports beside the nodes: addresses and networks, or `nodes`, or `everybody`."""
    is_vip_outside: bool = False
    """Only a balancer outside has the VIP. The daemon says so; no person does."""


@dataclass(frozen=True, slots=True)
class MirrorOptions:
    """The changes that a person wants in a module's mirror. An empty field changes nothing."""

    add: tuple[str, ...] = ()
    """Directories to mirror from now on."""
    drop: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    include: tuple[str, ...] = ()
    """Patterns that are no longer excluded."""
    image: str = ""
    """The image's new size, such as `200G`."""
    other: str = ""
    """The new standby."""


class KeptServicesData(TypedDict):
    """kind KeptServices: what the removal of a module would leave running on the answering node."""

    kept: dict[str, list[str]]
    """By module, the units that would run on; for a mirror, if this node is its primary."""
    down: list[str]
    """Those of the units in the request that do not run."""
    modules: list[str]
    """The names of the cluster's modules, by the newest revision."""
    farm_toml: str
    """The path of this node's farm.toml."""


class ModuleOrderedData(TypedDict):
    """kind ModuleOrdered: the `nodes` that have got a command for a module, and those that could not be told."""

    accepted: bool
    text: str
    nodes: list[str]
    away: list[str]
