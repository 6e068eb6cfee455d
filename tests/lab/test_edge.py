# SPDX-License-Identifier: Apache-2.0
"""Clients on the Internet: behind delay, loss, a stateful firewall, and a router that keeps its ARP entries."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns, render
from farmd.lab.edge import DISTANT, MOBILE, POOR, ClientLine
from farmd.lab.farm import Farm
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6
from tests.lab.conftest import MakeFarm

pytestmark = [pytest.mark.lab, pytest.mark.long]

NODES = ("node1", "node2", "node3")
DELIVERIES = pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.DIRECTED])


def on_internet(farm: Farm, clients):
    return netns.in_namespace(farm.lab.plan.host("internet").namespace, lambda: asyncio.run(clients))


async def request(line: ClientLine, client: int, path: str = "/"):
    """The node that answers, and the connection. Every third client has IPv6."""
    vip = VIP if client % 3 else VIP6
    source = (str(line.address(client, vip.version)), 0)
    reader, writer = await asyncio.open_connection(str(vip), PORT_BY_CONNECTION, local_addr=source)
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nHost: a.test\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
    except BaseException:
        writer.close()
        raise
    return head.decode().partition("Farm-Node: ")[2].split()[0], reader, writer


async def visits(line: ClientLine, count: int, patience_s: float) -> Counter[str]:
    """A hundred new clients a second: how many each node has served, and how many got each error."""

    async def visit(client: int) -> str:
        await asyncio.sleep(client / 100)
        try:
            node, _, writer = await asyncio.wait_for(request(line, client), patience_s)
        except (OSError, EOFError) as error:
            return type(error).__name__
        writer.close()
        return node

    return Counter(await asyncio.gather(*map(visit, range(count))))


def known_to_router(farm: Farm) -> list[str]:
    """The nodes at whose MAC addresses the router knows the two VIPs."""
    entries = json.loads(farm.lab.exec("router", ["ip", "-json", "neighbour"]).stdout)
    macs = [entry["lladdr"] for entry in entries if entry["dst"] in (str(VIP), str(VIP6))]
    return [farm.lab.plan.node_of_mac(bytes.fromhex(mac.replace(":", ""))) for mac in macs]


def test_a_router_that_has_missed_a_failover_finds_a_living_node(make_farm: MakeFarm) -> None:
    farm = make_farm(edge=True, delivery=Delivery.DIRECTED)
    assert set(on_internet(farm, visits(DISTANT, 60, 10))) == set(NODES)
    victim = known_to_router(farm)[0]
    survivors = set(NODES) - {victim}

    farm.lab.split([NODES, ["router"]])
    farm.lab.link_down(victim)
    farm.wait_serving(survivors)
    time.sleep(30)  # The spanning tree blocks the router's port for so long.
    assert victim in known_to_router(farm)
    netns.nft(farm.lab.plan.switch, render.HEAL_RULES)

    assert set(on_internet(farm, visits(DISTANT, 60, 20))) == survivors


@DELIVERIES
def test_planned_moves_fail_no_client_behind_a_stateful_firewall(make_farm: MakeFarm, delivery: Delivery) -> None:
    farm = make_farm(edge=True, delivery=delivery)
    moves = 0
    with ThreadPoolExecutor() as pool:
        outcomes = pool.submit(on_internet, farm, visits(POOR, 2500, 60))
        for node in NODES * 4:
            for move in (farm.lab.api(node).drain, farm.lab.api(node).ready):
                time.sleep(1)  # Spreads the moves over the visits.
                move(node)
                moves += not outcomes.done()

    assert set(outcomes.result()) == set(NODES), outcomes.result()
    assert moves >= 12


@DELIVERIES
def test_the_downloads_of_a_dead_node_are_reset_and_the_others_go_on(make_farm: MakeFarm, delivery: Delivery) -> None:
    farm = make_farm(edge=True, delivery=delivery)

    async def receive(node, reader, writer) -> tuple[str, str]:
        with closing(writer):
            try:
                await asyncio.wait_for(reader.readexactly(15 * 256), 40)  # nginx sends 256 bytes a second.
            except OSError as error:
                return node, type(error).__name__
        return node, "served"

    async def download() -> tuple[str, list[tuple[str, str]]]:
        streams = await asyncio.gather(*(request(MOBILE, client, "/stream") for client in range(60)))
        await asyncio.gather(*(reader.readexactly(1024) for _, reader, _ in streams))
        victim = max(set(NODES).difference(known_to_router(farm)))
        farm.lab.link_down(victim)
        return victim, await asyncio.gather(*(receive(*stream) for stream in streams))

    victim, outcomes = on_internet(farm, download())

    assert set(outcomes) == {(node, "ConnectionResetError" if node == victim else "served") for node in NODES}
