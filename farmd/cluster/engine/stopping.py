# SPDX-License-Identifier: Apache-2.0
"""An engine that is told to stop, as by `systemctl restart 'farm*'`, drains its node before it leaves the cluster.

farmd may have been stopped already, so a child of the engine watches the connections.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping

from farmd.base.clock import boot_ns
from farmd.cluster.engine.deputy import Deputy
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.engine.socket_counter import PortCounter
from farmd.cluster.engine.unattended import has_data
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.requests import PROMPT_NS, Depart, Leave, Request
from farmd.host.net import conntrack
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.network.rules import ALL_PORTS, Address

DRAIN_NS = 25_000_000_000
"""The longest wait for connections to end: the same as before a reboot."""
_POLL_S = 0.1


class GentleStop:
    """Stops the engine gracefully: drains the node, waits for its connections, and leaves the cluster."""

    def __init__(
        self,
        node: Node,
        me: NodeId,
        configs: Mapping[ConfigId, EngineConfig],
        request: Callable[[Request], None],
        has_daemon: Callable[[], bool],
    ) -> None:
        """Prepare the graceful stop of the node `me`.

        `request` submits a request to the cluster, and `has_daemon` returns whether farmd is connected.
        """
        self._node, self._me, self._configs = node, me, configs
        self._request, self._has_daemon = request, has_daemon
        self._began_ns: int | None = None
        self._watcher: Deputy | None = None

    @property
    def has_begun(self) -> bool:
        """Whether the graceful stop has begun, so that this node is waiting to leave."""
        return self._began_ns is not None

    def begin(self) -> None:
        """Start draining this node in order to leave. Leaves at once on a second call, or if a drain cannot help."""
        if self.has_begun or not self._may_wait():
            self._request(Leave())
            return
        self._began_ns = boot_ns()
        self._request(Depart(self._me))
        self._poll(self._began_ns)

    def _may_wait(self) -> bool:
        """Return whether a drain before leaving could move this node's clients.

        It cannot without another member. Without farmd, a database moves only when this node is gone.
        """
        view = self._node.view
        config = self._configs.get(view.config_id)
        if config is None or self._me not in view.members or len(view.members & config.settings.nodes) < 2:
            return False
        return self._me in config.settings.nodes and (self._has_daemon() or not self._has_data())

    def _has_data(self) -> bool:
        """Return whether this node has the clients of a module with data."""
        return has_data(self._node.view, self._me, self._configs)

    def _poll(self, began_ns: int) -> None:
        """Leave the cluster if the drain that began at `began_ns` is done or overdue; otherwise check again soon.

        Once the node is drained, a child process watches its connections.
        """
        view, waited_ns = self._node.view, boot_ns() - began_ns
        if self._watcher is None and self._me in view.drained and self._may_wait():
            vips = {rule.vip for rule in self._configs[view.config_id].rules}
            self._watcher = Deputy(lambda: _await_no_connections(vips))
            self._watcher.begin()
        is_done = waited_ns > PROMPT_NS if self._watcher is None else self._watcher.has_ended and not self._has_data()
        if is_done or waited_ns > DRAIN_NS or not self._may_wait():
            self._request(Leave())
        else:
            asyncio.get_running_loop().call_later(_POLL_S, self._poll, began_ns)


def _await_no_connections(vips: Collection[Address]) -> None:
    """Block until this host has no TCP connection to `vips`, neither by a socket nor by NAT."""
    sockets = PortCounter(dict.fromkeys(vips, (ALL_PORTS,)))
    while sockets.count() or any(conntrack.all_passed_on(vips).values()):
        time.sleep(5 * _POLL_S)
