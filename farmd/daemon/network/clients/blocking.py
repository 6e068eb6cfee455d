# SPDX-License-Identifier: Apache-2.0
"""Takes `farmctl block`, and keeps this node's list equal to the others': the shell around `farmd.cluster.blocking`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from itertools import cycle

from starlette.requests import Request

from farmd.base.clock import CLOCK_SET
from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue import blocking
from farmd.base.phrases import listed
from farmd.cluster.blocking.command import BlockBody, BlockCommand, block_plan, carry_out, checked
from farmd.cluster.blocking.replica import BlockReplica, ChangesPage, addresses_in
from farmd.cluster.filter.meter import TrafficMeter
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.host.net import addresses, sockets
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.networks import host_network, pack_network
from farmd.model.refusals import BlockList, BlockResult, SourceKind
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import EventType

_ROUND_S = 30.0
"""After each such time one more peer is asked, in case a node has died between telling two of them."""
_RETRY_S = 1.0
_PEER_S = 10.0
_DISK_S = 5.0


class ClientBlocks(Controller):
    """Answers the API for blocked clients, and exchanges the block list with the other nodes.

    A node fetches from a peer when that peer announces a change, after either was down, and now and then.
    """

    name = "blocks"
    wakes_on = (EventType.VIEW_STARTED, CLOCK_SET)
    tolerates = (FarmError, OSError, RuntimeError)  # Out of descriptors or threads.

    def __init__(
        self,
        config: FarmConfig,
        hash_key: bytes,
        nodes: ClusterNodes,
        clients: ClientSockets,
        heard: Callable[[], Awaitable[Collection[NodeId]]],
        interfaces: Callable[[], Sequence[InterfaceFacts]],
    ) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/blocks", "BlockList", self._list),
            ChangeRoute("/v1/blocks", "BlockResult", self._change, "POST", AccessRole.CONTROL),
            ApiRoute("/v1/blocks/changes", "BlockChanges", self._page),
            ApiRoute("/v1/blocks/news", "Operation", self._take_news, "POST", is_command=False),
        )
        self.replica = BlockReplica(config)
        self.on_addresses: Callable[[str, Collection[str]], None] = lambda *_: None
        """Gets a peer's name and its addresses on the clients' networks, after each exchange with that peer."""
        self._config = config
        self._hash_key = hash_key
        self._nodes = nodes
        self._clients = clients
        self._heard = heard
        self._interfaces = interfaces
        self._unasked = set(nodes.others)
        self._untold: set[str] = set()
        self._turns = cycle(nodes.others)
        self._round_s = 0.0
        self._retry_s = _RETRY_S

    async def step(self) -> StepResult:
        """Drop expired blocks, exchange changes with the peers that are due, cut off new blocked clients, and save."""
        self._note_own_addresses()
        findings = []
        try:
            await asyncio.to_thread(self.replica.expire)
            self._retry_s = _RETRY_S if await self._exchange() else min(1.5 * self._retry_s, _ROUND_S)
            if self.replica.has_new_blocks:
                self.replica.has_new_blocks = False
                await asyncio.to_thread(self._end_connections)
            await asyncio.to_thread(self.replica.save)
            pause_s = await asyncio.to_thread(self.replica.expire)
        except (FarmError, OSError) as error:
            pause_s = _RETRY_S
            if self.replica.has_changes:
                cause = error.cause if isinstance(error, FarmError) else reason(error)
                findings.append(blocking.BLOCKS_NOT_KEPT(cause=cause, folder=self._config.state_dir))
        return StepResult(findings, again_s=min(pause_s, self._retry_s if self._unasked or self._untold else _ROUND_S))

    def _note_own_addresses(self) -> None:
        serving = {facts.ifindex for facts in self._interfaces()}
        own = addresses.with_networks()
        self.replica.own_addresses = frozenset(host_network(address.ip) for address, index in own if index in serving)
        self.replica.own_networks = frozenset(
            pack_network(str(address)) for address, _ in own if address.network.prefixlen
        )

    async def _exchange(self) -> bool:
        """Fetch the block list's changes from the peers that are due, and notify those that lack this node's.

        Returns whether only peers that send no heartbeats are still due.
        """
        now_s = asyncio.get_running_loop().time()
        if self._nodes.others and now_s >= self._round_s:
            self._round_s = now_s + _ROUND_S
            self._unasked.add(next(self._turns))
        away = await self._silent_peers()
        self._unasked |= away
        if self.replica.has_changes:
            self._untold |= away
        await asyncio.gather(*map(self._try_fetch, self._unasked - away), *map(self._notify_peer, self._untold - away))
        return self._unasked | self._untold <= away

    async def _silent_peers(self) -> set[str]:
        """Return the names of the other nodes that send no heartbeats; none while the engine restarts."""
        heard = await self._heard()  # Nobody, while the engine restarts.
        silent = {member.name for member in self._config.members if heard and member.id not in heard}
        return silent.intersection(self._nodes.others)

    async def _fetch(self, peer: str) -> None:
        """Fetch and merge all changes of the block list that `peer` has and this node has not read.
        Raises FarmError.
        """
        while True:
            serial = await asyncio.to_thread(self.replica.serial_of, peer)
            page = (await self._nodes.call(peer, "GET", f"/v1/blocks/changes?after={serial}", within_s=_PEER_S)).data
            await asyncio.to_thread(self.replica.merge, peer, page)
            if not page["has_more"]:
                self.on_addresses(peer, addresses_in(page))
                return

    async def _try_fetch(self, peer: str) -> None:
        """Fetch the block list's changes from `peer`. A failure is ignored, and a later step tries again."""
        with suppress(FarmError):
            await self._fetch(peer)
            self._unasked.discard(peer)

    async def _notify_peer(self, peer: str) -> None:
        """Notify `peer` that the block list has changed, so that it fetches it. A later step repeats a failed call."""
        self._untold.discard(peer)
        try:
            await self._nodes.call(peer, "POST", "/v1/blocks/news", {"node": self._config.me.name}, within_s=_PEER_S)
        except FarmError:
            self._untold.add(peer)

    def _end_connections(self) -> None:
        """Reset the connections of blocked clients, which would hold the application's workers until they time out."""
        is_blocked = cache(lambda client: self.replica.block_of(host_network(client)))
        ended = []
        with closing(TrafficMeter(self._config.pin_dir)) as meter:
            for socket in self._clients.sockets(range(len(self._config.groups))):
                if is_blocked(socket.connection.client):
                    meter.forget(self._hash_key, socket.ends)
                    ended.append(socket.connection)
        sockets.end(ended)

    # -- the API ----------------------------------------------------------------------------------------------------

    async def _list(self, request: Request) -> BlockList:
        """Return all blocks that this node knows, and the networks that pass in spite of them."""
        Query(request, set())
        holds = await asyncio.to_thread(self.replica.blocks)
        return BlockList(
            blocks=[hold for hold in holds if hold["source"] is not SourceKind.ALLOWED],
            allowed=[hold for hold in holds if hold["source"] is SourceKind.ALLOWED],
        )

    async def _change(self, request: Request, body: BlockBody) -> Prepared:
        """Block or unblock networks, and answer when the reachable nodes have done so."""
        if self._config.delivery is Delivery.EXTERNAL and not body.remove:
            raise blocking.BLOCKS_NEED_FILTER.error()
        if body.file_entries:
            self._note_own_addresses()
        command = await asyncio.to_thread(checked, body, request.state.caller.name, self._config, self.replica)
        trial = None if body.remove else partial(asyncio.to_thread, self.replica.check_block, command.order)
        return Prepared(block_plan(command), partial(self._carry_out, command), trial)

    async def _carry_out(self, command: BlockCommand) -> BlockResult:
        try:
            result = await asyncio.to_thread(carry_out, command, self.replica)
            self._untold |= (away := await self._silent_peers())
            await asyncio.gather(self._try_save(), *map(self._notify_peer, set(self._nodes.others) - away))
        finally:
            self.wake()
        if pending := sorted(self._untold):
            result["text"] += f". Not reached yet: {listed(pending)}. farmd keeps trying"
        result["pending_nodes"] = pending
        return result

    async def _try_save(self) -> None:
        with suppress(OSError):  # A full disk must not keep a block from acting. The next step reports it.
            await asyncio.wait_for(asyncio.to_thread(self.replica.save), _DISK_S)

    async def _page(self, request: Request) -> ChangesPage:
        """Return for another node the changes of the block list since the serial `after`."""
        return await asyncio.to_thread(self.replica.page_after, Query(request, {"after"}).number("after", int, 0))

    async def _take_news(self, *, node: str) -> Operation:
        """Fetch the block list from a peer that has announced a change."""
        await self._fetch(node)
        self.wake()
        return Operation(accepted=True, text=f"{self._config.me.name} has the blocks of {node}")
