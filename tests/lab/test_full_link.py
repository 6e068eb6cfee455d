# SPDX-License-Identifier: Apache-2.0
"""Clients send more than the nodes' links carry. The cluster must not make that worse."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from functools import partial

import pytest

from farmd.host.net import ethtool
from farmd.lab import netns
from farmd.lab.plan import PORT_BY_CONNECTION, VIP
from farmd.model.runtime.events import EventType
from tests.lab.conftest import MakeFarm

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.real_time]

NODES = ("node1", "node2", "node3")
MBIT = 20
LOAD_S = 20
VISITORS = 300
"""At the VIP, and as many at the nodes' own addresses. With fewer, chance would decide the comparison."""


async def uploads() -> None:
    async def upload() -> None:
        _, writer = await asyncio.open_connection(str(VIP), PORT_BY_CONNECTION)
        try:
            writer.write(b"POST / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 999999999\r\n\r\n")
            while True:
                writer.write(bytes(65536))
                await writer.drain()
        finally:
            writer.transport.abort()

    await asyncio.gather(*(asyncio.wait_for(upload(), LOAD_S) for _ in range(100)), return_exceptions=True)


async def four_times_the_rate() -> None:
    rate = 4 * MBIT * 1e6 / 8 / 1442
    draw, due_s = random.Random(1), time.monotonic()
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for _ in range(int(LOAD_S * rate)):
            due_s += draw.expovariate(rate)
            if (pause_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(pause_s)
            sender.sendto(bytes(1400), (str(VIP), 514))


async def pages(connection, pace: random.Random) -> int:
    """How many pages a visitor gets while the load lasts. A reset fails the test."""
    reader, writer = connection
    served = 0
    with closing(writer), suppress(TimeoutError):
        async with asyncio.timeout(LOAD_S):
            while True:
                await asyncio.sleep(pace.uniform(2, 6))
                writer.write(b"HEAD / HTTP/1.1\r\nHost: a.test\r\n\r\n")
                await reader.readuntil(b"\r\n\r\n")
                served += 1
    return served


@pytest.mark.parametrize("load", [uploads, four_times_the_rate])
def test_the_vip_serves_as_well_as_the_nodes_own_addresses(make_farm: MakeFarm, load) -> None:
    farm = make_farm()
    plan = farm.lab.plan
    sender = plan.host("client2").namespace
    # That also ends its large segments, which a queue would count as one packet.
    netns.in_namespace(sender, partial(ethtool.switch, "eth0", ethtool.TX_CHECKSUM, False))
    for host in plan.serving:
        add = f"qdisc add dev {host.links[0].port}"
        queue = f"{add} root handle 1: tbf rate {MBIT}mbit burst 3000 limit 1m\n{add} parent 1:1 pfifo limit 50\n"
        netns.tool(["tc", "-n", plan.switch, "-batch", "-"], subject=host.name, text=queue)
    began = {node: farm.last_event(node) for node in NODES}

    async def visit() -> list[int]:
        addresses = [VIP] * VISITORS + [host.addresses[0].ip for host in plan.serving] * (VISITORS // len(NODES))
        connections = [await asyncio.open_connection(str(address), PORT_BY_CONNECTION) for address in addresses]
        sending = asyncio.to_thread(netns.in_namespace, sender, lambda: asyncio.run(load()))
        visitors = (pages(each, random.Random(number % VISITORS)) for number, each in enumerate(connections))
        return (await asyncio.gather(sending, *visitors))[1:]

    codes = set()
    with ThreadPoolExecutor() as pool:
        visiting = pool.submit(netns.in_namespace, plan.host("client1").namespace, lambda: asyncio.run(visit()))
        while not wait([visiting], timeout=2).done:
            codes.update(*map(farm.problems, NODES))
    at_vip, at_own = sum(visiting.result()[:VISITORS]), sum(visiting.result()[VISITORS:])
    print(f"pages: {at_vip} at the VIP, {at_own} at own addresses; {codes}")

    events = {event["type"] for node in NODES for event in farm.events(node, after=began[node])}
    assert EventType.MEMBER_FAILED not in events
    assert at_vip >= 0.85 * at_own > VISITORS
    assert codes - {"packets-lost"} == {"link-full"}
    farm.wait("the warning ends", lambda: "link-full" not in farm.problems("node1"))
