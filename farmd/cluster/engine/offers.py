# SPDX-License-Identifier: Apache-2.0
"""Gives farmd's configurations to the sockets and to the core. One with another heartbeat port is on *trial* first.

During the trial the core knows the new configuration, but asks for the one that it uses. The engine challenges the
other members on the new port. An answer proves that datagrams pass there in both directions.

A member that is away must answer, too. If it came back behind a blocked port it would hear nobody, and with the profile
`available` it would serve beside the other node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.engine import NEW_PORT_IN_USE, NEW_PORT_SILENT
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.net.wire import Channel
from farmd.cluster.engine.settings.engine_config import Endpoints, EngineConfig
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.commands import Command
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId

_ASK_S = 0.05
"""Between two challenges. Each uses a sequence number up, and a flooded peer admits only the next few numbers."""


@dataclass(slots=True)
class _Trial:
    """The test of a new heartbeat port, which lasts until the other members have answered on it."""

    known: Sequence[EngineConfig]
    """The configurations that farmd has offered. The first has the new port."""
    silent: list[NodeId]
    """The members that have not answered. The first is challenged next."""
    is_undo: bool
    old_port: int


class Offers:
    """The configurations of one engine, and the trial of a new port."""

    def __init__(
        self,
        node: Node,
        configs: dict[ConfigId, EngineConfig],
        transport: Transport,
        channel: Channel,
        begin: Callable[[], int],
        execute: Callable[[list[Command]], None],
    ) -> None:
        """Open the sockets for `configs` and set their peers. Raises KernelError.

        `offer` adds to the dictionary `configs`. `node` is the membership core. When the test of a new heartbeat port
        ends, `begin` gives the current time for the core, and `execute` gets the core's commands.
        """
        self._node, self._configs = node, configs
        self._begin, self._execute = begin, execute
        self._transport, self._channel = transport, channel
        self._trial: _Trial | None = None
        self._unbound: dict[ConfigId, Finding] = {}
        """The warning for an offered configuration whose new port could not be opened."""
        self._update_peers()

    def offer(self, now_ns: int, known: Sequence[EngineConfig], *, is_undo: bool = False) -> list[Command]:
        """Offer the configurations `known`, newest first, to the membership core, and return its commands.

        One with a new heartbeat port waits until the other members have answered on that port. With `is_undo` a
        majority of the voters is enough, because the unconfirmed change may have broken a server. Raises KernelError if
        a port or address cannot be bound; then nothing has changed.
        """
        self._bind(known)
        self._configs.update((config.settings.config_id, config) for config in known)
        new, used = known[0], self._configs.get(self._node.config_status.tables, known[-1])
        others = (new.settings.everyone & used.settings.everyone) - {new.settings.me}
        self._trial = None
        if others and new.endpoints.port != used.endpoints.port:
            self._trial = _Trial(known, sorted(others), is_undo, used.endpoints.port)
            asyncio.get_running_loop().call_soon(self._advance_port_test, self._trial)
            known = [used, *known]
        commands = self._node.offer(now_ns, *(config.settings for config in known))
        self._update_peers()
        return commands

    def withdraw(self, now_ns: int) -> list[Command]:
        """Withdraw the offered configuration from the core, and return its commands.

        This also ends the test of a new port, because farmd overwrites the tables of that configuration.
        """
        self._trial = None
        self._unbound.clear()
        return self._node.withdraw(now_ns)

    def answered(self, node: NodeId, port: int) -> None:
        """Record that `node` has answered a challenge from `port`, which counts if that port is being tested."""
        if (trial := self._trial) is not None and port == trial.known[0].endpoints.port and node in trial.silent:
            trial.silent.remove(node)

    def warnings(self) -> tuple[Finding, ...]:
        """Return the warnings about a new heartbeat port: that members do not answer on it, or that it is in use."""
        if self._trial is None or not self._trial.silent:
            return tuple(self._unbound.values())
        settings, port = self._trial.known[0].settings, self._trial.known[0].endpoints.port
        me, silent = settings.name(settings.me), [settings.name(node) for node in sorted(self._trial.silent)]
        return (NEW_PORT_SILENT(me=me, silent=silent, port=port, old_port=self._trial.old_port),)

    def _bind(self, known: Sequence[EngineConfig]) -> None:
        """Open the sockets for the configurations `known`, newest first, beside those in use.

        Raises KernelError, and keeps a warning if a new port is the cause. farmd then offers only the configuration in
        force.
        """
        new, port, old_port = known[0].settings, known[0].endpoints.port, known[-1].endpoints.port
        try:
            self._transport.bind([*(config.endpoints for config in known), *self._endpoints()])
        except KernelError as error:
            if port != old_port:
                self._unbound[new.config_id] = NEW_PORT_IN_USE(
                    me=new.name(new.me), port=port, cause=error.cause, old_port=old_port
                )
            raise
        self._unbound.pop(new.config_id, None)

    def _advance_port_test(self, trial: _Trial) -> None:
        """Take the next step in testing a new port: challenge the next silent member, or offer the configuration.

        The test ends when it has succeeded, or when a view has put the configuration in force already.
        """
        if trial is not self._trial:
            return
        new, status = trial.known[0], self._node.config_status
        is_enough = trial.is_undo and self._node.view.voter_set.quorum(status.voters.difference(trial.silent))
        if not trial.silent or is_enough or status.tables == new.settings.config_id:
            self._trial = None
            self._execute(self._node.offer(self._begin(), *(config.settings for config in trial.known)))
            return
        trial.silent.append(node := trial.silent.pop(0))
        if datagram := self._channel.probe(node):
            self._transport.send_at(datagram, node, new.endpoints.port)
        asyncio.get_running_loop().call_later(_ASK_S, self._advance_port_test, trial)

    def _update_peers(self) -> None:
        """Bind the sockets and set the peers according to the configurations that this node could use.

        Voters that these do not name stay peers. Raw Ethernet frames are switched on if a node may serve alone without
        a tiebreaker, and off otherwise.
        """
        self._transport.bind(now := self._endpoints())
        earlier = tuple(config.endpoints for config in self._configs.values())
        self._transport.set_peers(now, earlier, self._node.config_status.voters)
        self._channel.listen_to(self._transport.members)
        usable = (
            config.settings for key, config in self._configs.items() if key in self._node.config_status.config_ids
        )
        self._transport.segment.switch(
            is_on=any(settings.may_be_alone and not settings.tiebreaker for settings in usable)
        )

    def _endpoints(self) -> list[Endpoints]:
        """Return the heartbeat endpoints of the configurations that this node could use."""
        return [config.endpoints for key, config in self._configs.items() if key in self._node.config_status.config_ids]
