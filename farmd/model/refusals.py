# SPDX-License-Identifier: Apache-2.0
"""Clients that the filter refuses: limits for each client, and the API's answers about limits and blocks."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import NotRequired, TypedDict

MAX_BLOCKED = 250_000
MAX_EXEMPT = 1000


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """What one client may use of a module or rule on each node. 0 means any number."""

    connections: int = 0
    connections_per_second: int = 0
    exempt: tuple[str, ...] = ()
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class LimitedRules:
    """Rules whose connections count together."""

    name: str
    """That of the module, or `rule NAME` for a rule of farm.toml."""
    rules: tuple[int, ...]
    limits: ConnectionLimits


class ClientLimitsData(TypedDict):
    """The limits that concern one client."""

    connections: int
    connections_per_second: int
    dry_run: bool
    is_exempt: bool


class LimitedClientData(TypedDict):
    """A client that has tried to exceed a limit on this node."""

    client: str
    connections: int
    attempts: int


class LimitData(TypedDict):
    """How often clients have tried to exceed the limits of a module or rule on this node."""

    name: str
    dry_run: bool
    over_connections: int
    over_connections_per_second: int
    clients: list[LimitedClientData]
    """The ten with the most attempts."""


class SourceKind(StrEnum):
    """What holds a network."""

    PERSON = "person"
    JAIL = "jail"
    LIST = "list"
    ALLOWED = "allowed"
    """No block: the network passes in spite of all blocks."""


class SparedKind(StrEnum):
    """Why no file can block a network."""

    PRIVATE = "private"
    RESERVED = "reserved"
    NODES = "nodes"
    TRUSTED_PROXY = "trusted-proxy"
    EXEMPT = "exempt"


class BlockData(TypedDict):
    """The networks that one command has blocked, or allowed."""

    networks: list[str]
    by: str
    at: str
    until: str | None
    source: NotRequired[SourceKind]
    name: NotRequired[str]
    """That of the person, jail or list."""
    node: NotRequired[str]
    """The node that took the command."""


class BlockList(TypedDict):
    """kind BlockList."""

    blocks: list[BlockData]
    allowed: NotRequired[list[BlockData]]


class LeftOutData(TypedDict):
    """An entry of a file that lies within a spared network, or from which one was cut out."""

    entry: str
    spared: str
    reason: SparedKind


class BlockResult(TypedDict):
    """kind BlockResult."""

    text: str
    count: int
    """How many networks were blocked or unblocked."""
    total: int
    pending_nodes: list[str]
    """They get the change when they can be reached."""
    dropped: NotRequired[int]
    """How many entries of a list's earlier version the new one lacks."""
    left_out: NotRequired[list[LeftOutData]]
    """The first 1,000."""


def source_text(block: BlockData) -> str:
    """Name the source of a block for people: `the jail sshd on node2`, `the list drop`, or the person."""
    match block.get("source"):
        case SourceKind.JAIL:
            return f"the jail {block['name']} on {block['node']}"
        case SourceKind.LIST:
            return f"the list {block['name']}"
        case _:
            return block["by"]
