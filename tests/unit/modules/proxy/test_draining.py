# SPDX-License-Identifier: Apache-2.0
"""A drain waits for the requests that a real HAProxy has sent to the node."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

from farmd.daemon.modules.proxied_turn import ProxiedTurn
from tests.unit import farms
from tests.unit.modules.proxy.rig import PORT, VIP, proxy_config, proxy_rig
from tests.unit.waiting import until

SERVING = farms.report(farms.view())
DRAINED = farms.report(farms.view(drained=frozenset(farms.NODES[:1])))


def turn_of(rig, **settings):
    """The rig's proxy stands for those of all nodes."""

    async def call_all(*_, only, **__):
        answer = SimpleNamespace(data=await rig.proxies._list())
        return dict.fromkeys(only.values(), SimpleNamespace(data={"proxies": []})) | {"node2": answer}

    config = replace(proxy_config(rig.folder), **settings)
    return ProxiedTurn(config, rig.proxies, SimpleNamespace(call_all=call_all))


async def test_a_drain_counts_the_nodes_requests_until_they_end_or_its_deadline_has_passed():
    async with proxy_rig() as rig, rig.farmd():
        turn = turn_of(rig)
        slow = [asyncio.create_task(rig.ask("GET", "/slow")) for _ in range(2)]
        await until(lambda: rig.seen("GET", "/slow") == {"node1": 2})
        assert await turn.count_for_drain(SERVING) == 0

        await rig.give((0, 100, 100))
        assert await turn.count_for_drain(DRAINED) == 2
        assert await turn_of(rig, drain_deadline_s=0.0).count_for_drain(DRAINED) == 0

        rig.applications["node1"].slow_may_end.set()
        assert [reply.status for reply in await asyncio.gather(*slow)] == [200, 200]
        assert await turn.count_for_drain(DRAINED) == 0


async def test_a_drain_waits_for_a_download_but_not_for_a_stream_that_no_header_announces():
    async with proxy_rig() as rig, rig.farmd():
        turn = turn_of(rig)
        with ExitStack() as clients:
            for path in ("/endless-stream", "/endless-download"):
                reader, writer = await asyncio.open_connection(VIP, PORT)
                clients.callback(writer.close)
                writer.write(f"GET {path} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
                assert b" 200 " in await reader.readline()
            await rig.give((0, 100, 100))

            async with asyncio.timeout(60):
                while (count := await turn.count_for_drain(DRAINED)) == 2:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert (count, (await rig.of("node1"))["waiting"]) == (1, 2)
