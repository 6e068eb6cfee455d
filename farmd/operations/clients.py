# SPDX-License-Identifier: Apache-2.0
"""How an operation reaches the nodes: through the socket of the local farmd."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from farmd.client import Client

DEFAULT_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Clients:
    """A factory of API clients for one node, reached through the local farmd's socket."""

    socket: Path
    node: str | None = None
    """The node that is to answer, if not the farmd behind `socket`."""
    timeout_s: float = DEFAULT_TIMEOUT_S

    def client(self) -> Client:
        """Return an API client for this socket, node and timeout."""
        from farmd.client import Client

        return Client(self.socket, self.timeout_s, self.node)

    def on(self, node: str | None) -> Self:
        """Return a copy whose clients address `node`; None is the local node."""
        return replace(self, node=node)

    def patient(self, timeout_s: float) -> Self:
        """Return a copy whose clients have a timeout of at least `timeout_s`."""
        return replace(self, timeout_s=max(self.timeout_s, timeout_s))
