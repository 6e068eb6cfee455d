# SPDX-License-Identifier: Apache-2.0
"""A block holds for a client behind a trusted CDN: the real list and controller, and a real HAProxy."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address

from farmd.cluster.blocking.changes import ALLOWED, BlockSource
from farmd.cluster.blocking.orders import BlockOrder
from farmd.cluster.blocking.replica import BlockReplica
from farmd.config.farm.values import Delivery
from farmd.daemon.network.proxying.proxy_blocks import ProxyBlocks
from farmd.model.network.networks import pack_network
from farmd.model.refusals import MAX_BLOCKED, SourceKind
from farmd.modules.proxy import runtime
from farmd.modules.proxy.template import ProxySite
from tests.unit.modules.proxy.rig import NETWORK, proxy_config, proxy_rig

TRUSTED = 'trusted_proxies = ["127.0.0.1"]'
PERSON = BlockSource(SourceKind.PERSON)


class BlockingNode:
    """One life of farmd's blocks beside the rig's HAProxy. The test takes the controller's steps."""

    def __init__(self, rig, state="state"):
        self.rig = rig
        config = replace(proxy_config(rig.folder, TRUSTED), state_dir=rig.folder / state)
        self.site = ProxySite.of(config, config.modules[0])
        self.replica = BlockReplica(replace(config, delivery=Delivery.EXTERNAL))  # Loopback has no filter to write.
        self.controller = ProxyBlocks(config, self.replica)

    async def step(self):
        assert (await self.controller.step()).findings == []

    async def block(self, *networks, for_s=None, source=PERSON):
        self.replica.block(BlockOrder(source, "root", set(map(pack_network, networks)), for_s))
        await self.step()

    async def unblock(self, *networks):
        self.replica.unblock(BlockOrder(PERSON, "root", set(map(pack_network, networks))))
        await self.step()

    async def statuses(self, *visitors):
        return [(await self.rig.ask("GET", "/page", f"X-Forwarded-For: {visitor}")).status for visitor in visitors]

    async def reload(self):
        before = (await runtime.read(self.site)).pid
        await self.rig.reload()
        async with asyncio.timeout(60):
            while await self._pid() in (before, None):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _pid(self):
        try:
            return (await runtime.read(self.site)).pid
        except OSError:
            return None


@asynccontextmanager
async def blocking_node():
    async with proxy_rig() as rig, rig.farmd(TRUSTED):
        yield BlockingNode(rig)


async def test_a_blocked_visitor_of_the_cdn_gets_403_until_the_block_is_removed_or_ends():
    visitors = ("203.0.113.7", "203.0.113.8", "2001:db8:7::1", "2001:db8:8::1")
    async with blocking_node() as node:
        await node.block("203.0.113.7", "2001:db8:7::/48")
        assert await node.statuses(*visitors) == [403, 200, 403, 200]
        assert node.rig.seen("GET", "/page").total() == 2
        assert await node.statuses("198.51.100.1, 203.0.113.7", "203.0.113.7, 198.51.100.1") == [403, 200]

        await node.unblock("203.0.113.7", "2001:db8:7::/48")
        await node.block("203.0.113.8", for_s=2)
        assert await node.statuses(*visitors) == [200, 403, 200, 200]

        async with asyncio.timeout(60):
            while node.replica.count:  # noqa: ASYNC110
                await asyncio.sleep(min(0.5, node.replica.expire()))
        await node.step()
        assert await node.statuses(*visitors) == [200] * 4


async def test_as_in_the_filter_a_node_passes_and_an_ipv6_network_blocks_no_ipv4_client():
    async with blocking_node() as node:
        await node.block(f"{NETWORK}.0/24", f"{NETWORK}.2", "::/8")
        assert await node.statuses(f"{NETWORK}.2", f"{NETWORK}.50", "203.0.113.7", "::5") == [200, 403, 200, 403]


async def test_an_allowed_network_passes_though_an_address_in_it_is_blocked():
    async with blocking_node() as node:
        await node.block("203.0.113.7", "198.51.100.7")
        await node.block("203.0.113.0/24", source=ALLOWED)
        assert await node.statuses("203.0.113.7", "198.51.100.7") == [200, 403]


async def test_the_longest_list_holds_from_the_first_request_after_a_reload_and_can_be_removed():
    addresses = [str(ip_address("100.64.0.0") + 2 * number) for number in range(MAX_BLOCKED)]
    visitors = (addresses[0], addresses[-1], "100.64.0.1")
    async with blocking_node() as node:
        await node.step()
        await node.block(*addresses)
        assert await node.statuses(*visitors) == [403, 403, 200]
        assert node.rig.reloads == 0

        await node.reload()
        assert await node.statuses(*visitors) == [403, 403, 200]

        await node.unblock(*addresses[1:])
        assert await node.statuses(*visitors) == [403, 200, 200]


async def test_a_node_that_joins_later_gives_its_proxy_the_blocks_of_a_peer():
    async with proxy_rig() as rig:
        peer, node = BlockingNode(rig, "peer"), BlockingNode(rig)
        peer.replica.block(BlockOrder(PERSON, "root", {pack_network("203.0.113.7")}))
        node.replica.merge("node2", peer.replica.page_after(0))
        await node.step()  # HAProxy does not run yet.
        async with rig.farmd(TRUSTED):
            assert await node.statuses("203.0.113.7", "203.0.113.8") == [403, 200]


async def test_a_new_farmd_ends_the_blocks_that_have_ended_while_none_ran():
    async with blocking_node() as node:
        await node.block("203.0.113.7")
        await BlockingNode(node.rig, "without blocks").step()
        assert await node.statuses("203.0.113.7") == [200]
