# SPDX-License-Identifier: Apache-2.0
"""The leases that a rolling operation holds on all nodes, and its calls to nodes that may die meanwhile."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.rolling import ROLL_LAPSED
from farmd.client import Answer, Client
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import UNREACHED, is_unreached, retry
from farmd.model.answers import FarmStatus
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.rolling import ROLL_RENEW_S, RollData

T = TypeVar("T")

_ANSWER_S = 20.0
"""For a farmd that restarts, or whose server is overloaded. A call is sent again only after it has failed."""
_AGAIN_S = 0.3
_DOUBT_S = 1.0
"""After each such time without an answer, the operation looks whether the node is still in the cluster."""


class NodeGone(Exception):
    """The node has dropped out of the cluster, or has been restarted."""


class RollLeases:
    """Takes, renews and ends the leases of one operation."""

    def __init__(self, cluster: Clients, inherits: str = "") -> None:
        """Create an operation that has no leases yet.

        `inherits` names a dead operation, of which only this node's lease is taken over.
        """
        self._cluster = cluster.on(None)
        self._asked: list[str] = []
        self._end_renewals: list[Callable[[], None]] = []
        self._is_inherited = bool(inherits)
        self.ident = inherits or secrets.token_hex(8)
        self.me = ""
        self.held: dict[str, RollData] = {}
        """The state of each leased node at the start."""
        self.away: list[str] = []

    def take(self, what: str, **subject: Any) -> None:
        """Take a lease on each node for the operation called `what`, and start threads that renew the leases.

        Nodes are asked in the order of their names, so that of two competing operations one gets all leases; the other
        gets Refused. Absent nodes are listed in `away`. `subject` is what `Client.begin_roll` takes.
        """
        status = self._cluster.client().status()
        self.me = status.node
        present = _present(status.data)
        nodes = sorted(member["name"] for member in status.data["members"] if member["role"] == Role.NODE)
        for node in [self.me] if self._is_inherited else nodes:
            try:
                if node not in present:
                    raise NodeGone
                self._asked.append(node)  # Before the call, which Ctrl-C may cut short.
                self.held[node] = self.ask(node, lambda client: client.begin_roll(self.ident, what, **subject)).data
                renew = partial(self._client(node).steer_roll, self.ident, "renew")  # The next call notices a lapse.
                self._end_renewals.append(clock.repeat(renew, ROLL_RENEW_S))
            except NodeGone:
                self.away.append(node)

    def narrow(self, what: str, paths: Sequence[str]) -> None:
        """Tell the leased nodes which shared `paths` the operation called `what` has turned out to change."""
        for node in self.held:
            with suppress(NodeGone):
                self.held[node] = self.ask(node, lambda client: client.begin_roll(self.ident, what, paths=paths)).data

    def end(self) -> None:
        """Give all nodes' leases back. The leases of nodes that do not answer lapse."""
        for end_renewal in self._end_renewals:
            end_renewal()
        for node in reversed(self._asked):
            with suppress(FarmError):
                self._client(node).steer_roll(self.ident, "end")

    def state(self, node: str) -> RollData:
        """Fetch the current state of `node` in this rolling operation. Raises NodeGone."""
        return self.ask(node, lambda client: client.roll(self.ident)).data

    def steer(self, node: str, command: str, **wanted: Any) -> None:
        """Send `command` for this rolling operation to `node`; see `Client.steer_roll`. Raises NodeGone."""
        self.ask(node, lambda client: client.steer_roll(self.ident, command, **wanted))

    def ask(self, node: str, call: Callable[[Client], Answer[T]]) -> Answer[T]:
        """Run `call` with an API client for `node`, and wait for a slow farmd. Raises NodeGone if it drops out."""

        def attempt() -> Answer[T]:
            """Make the call in a thread, and raise NodeGone if the node leaves the cluster before it answers."""
            worker, result = clock.in_thread(lambda: call(self._client(node, _ANSWER_S)))
            while True:
                worker.join(_DOUBT_S)
                if result.done() and result.exception() is None:
                    return result.result()
                if self._has_dropped_out(node):
                    raise NodeGone
                if result.done():
                    return result.result()

        try:
            return retry(attempt, _ANSWER_S, is_unreached, _AGAIN_S)
        except FarmError as error:
            if ROLL_LAPSED.matches(error) and node != self.me and self.me in self.held:
                self.state(self.me)  # If this lease has lapsed, too, the operation itself has stood still.
                raise NodeGone from error
            raise

    def _has_dropped_out(self, node: str) -> bool:
        """Return whether the local farmd says that `node` is gone. Its silence says nothing."""
        with suppress(*UNREACHED):
            return node not in _present(self._client(self.me).status().data)
        return False

    def _client(self, node: str, within_s: float = 0.0) -> Client:
        return self._cluster.on(None if node == self.me else node).patient(within_s).client()


def _present(status: FarmStatus) -> set[str]:
    """Return the names of the node that answered with `status`, and of the view's members whose farmd runs."""
    members = status["members"]
    outside = {member["name"] for member in members if member["state"] in (MemberState.JOINING, MemberState.UNFIT)}
    return set(nodes_to_ask(status)) - outside | {member["name"] for member in members if member["self"]}
