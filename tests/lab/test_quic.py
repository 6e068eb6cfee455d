# SPDX-License-Identifier: Apache-2.0
"""QUIC sessions through planned moves, with a real server on every node and real clients; a UDP server that dies."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP, VIP6
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import PATIENCE_S
from tests.support.lab.rules import held

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]
SESSIONS = 24
"""By each of the two VIPs."""
JIFFY_OVER_S = 0.06
"""By then a jiffy has ended, even at 100 Hz and with five late ticks."""
RULES = "".join(
    f'\n[[rule]]\nname = "h3-{vip.version}"\nvip = "{vip}"\nprotocol = "udp"\nport = 443\naffinity = "client-ip-port"\n'
    for vip in (VIP, VIP6)
)
SERVER = """
import asyncio, sys
from aioquic.asyncio import serve
from aioquic.quic.configuration import QuicConfiguration
node, certificate, key, *vips = sys.argv[1:]

def answer(reader, writer):
    async def work():
        await reader.read()
        writer.write(node.encode())
        writer.write_eof()
    tasks.add(task := asyncio.ensure_future(work()))
    task.add_done_callback(tasks.discard)

async def main():
    settings = QuicConfiguration(is_client=False, alpn_protocols=["who"])
    settings.load_cert_chain(certificate, key)
    for vip in vips:
        await serve(vip, 443, configuration=settings, stream_handler=answer)
    print("ready", flush=True)
    await asyncio.Event().wait()

tasks = set()
asyncio.run(main())
"""
CLIENT = """
import asyncio, json, ssl, sys, time
from aioquic.asyncio import connect
from aioquic.quic.configuration import QuicConfiguration
count, *vips = sys.argv[1:]

async def live(vip, stop, ready):
    seen = {"nodes": [], "longest_ms": 0, "error": ""}
    settings = QuicConfiguration(is_client=True, alpn_protocols=["who"], verify_mode=ssl.CERT_NONE, idle_timeout=20)
    try:
        async with connect(vip, 443, configuration=settings) as session:
            while not stop.is_set():
                began = time.monotonic()
                reader, writer = await session.create_stream()
                writer.write_eof()
                seen["nodes"].append((await asyncio.wait_for(reader.read(), 10)).decode())
                seen["longest_ms"] = max(seen["longest_ms"], round((time.monotonic() - began) * 1000))
                if len(seen["nodes"]) == 1:
                    ready.release()
                await asyncio.sleep(0.2)
    except Exception as error:
        seen["error"] = repr(error)
        ready.release()
    return seen

async def main():
    stop, ready = asyncio.Event(), asyncio.Semaphore(0)
    lives = [asyncio.ensure_future(live(vip, stop, ready)) for vip in vips for _ in range(int(count))]
    for _ in lives:
        await ready.acquire()
    print("ready", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    stop.set()
    print(json.dumps(await asyncio.gather(*lives)))

asyncio.run(main())
"""

FAR_CLIENT = """
import asyncio, json, ssl, sys
from aioquic.asyncio import QuicConnectionProtocol, connect
from aioquic.quic.configuration import QuicConfiguration

class Far(QuicConnectionProtocol):
    def datagram_received(self, data, address):
        asyncio.get_running_loop().call_later(0.1, super().datagram_received, data, address)

async def greet():
    settings = QuicConfiguration(is_client=True, alpn_protocols=["who"], verify_mode=ssl.CERT_NONE)
    settings.initial_rtt = 0.333  # As RFC 9002 says: else a busy server is asked twice.
    try:
        async with asyncio.timeout(30):
            async with connect(sys.argv[1], 443, configuration=settings, create_protocol=Far) as session:
                await session.ping()
    except Exception as error:
        return repr(error)

async def main():
    print("ready", flush=True)
    greetings = []
    for _ in range(80):
        greetings.append(asyncio.ensure_future(greet()))
        await asyncio.sleep(0.01)
    print(json.dumps(await asyncio.gather(*greetings)))

asyncio.run(main())
"""

UDP_SERVER = """
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[2], 53))
print("ready", flush=True)
while True:
    server.sendto(sys.argv[1].encode(), server.recvfrom(99)[1])
"""


@contextmanager
def running(farm: Farm, host: str, program: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """A program on a host of the lab, once it is ready."""
    argv = farm.lab.command(host, [sys.executable, "-c", program, *arguments])
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


@contextmanager
def servers(farm: Farm, folder: Path) -> Iterator[None]:
    """A QUIC server on every node, and rules that lead to it."""
    certificate, key = str(folder / "certificate.pem"), str(folder / "key.pem")
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=farm"
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    add_rules(farm, RULES)
    with ExitStack() as stack:
        for node in NODES:
            stack.enter_context(running(farm, node, SERVER, node, certificate, key, str(VIP), str(VIP6)))
        farm.wait_serving(NODES, seconds=60)  # A node whose server came last may have given its clients away.
        yield


def add_rules(farm: Farm, rules: str) -> None:
    """One of them is called h3-6."""
    for node in NODES:
        file = farm.lab.plan.home(farm.lab.plan.host(node)) / "farm.toml"
        file.write_text(file.read_text() + rules)
        farm.lab.api(node).reload()
    farm.wait("all nodes know the rules", lambda: all(knows(farm, node) for node in NODES), seconds=PATIENCE_S)
    farm.wait_serving(NODES, seconds=60)


def knows(farm: Farm, node: str) -> bool:
    return "h3-6" in {rule["name"] for rule in farm.status(node)["rules"]}


def ask(farm: Farm, count: int) -> Counter[str]:
    """Who answers so many clients; `refused` by an ICMP error, or `silence`.

    Each asks again, as a resolver does: a datagram is lost while a bucket moves, or comes to a server that has to wait
    for a processor.
    """

    def one() -> str:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(0.3)
            client.connect((str(VIP), 53))
            for _ in range(5):
                client.send(b"who are you, please?")
                try:
                    return client.recv(99).decode()
                except ConnectionRefusedError:
                    return "refused"
                except TimeoutError:
                    continue
        return "silence"

    return netns.in_namespace(farm.lab.plan.host("client1").namespace, lambda: Counter(one() for _ in range(count)))


@pytest.mark.rotates(1, group="variants")
def test_a_udp_server_that_dies_keeps_no_clients(make_farm: MakeFarm) -> None:
    farm = make_farm()
    rule = f'\n[[rule]]\nname = "h3-6"\nvip = "{VIP}"\nprotocol = "udp"\nport = 53\naffinity = "client-ip-port"\n'
    add_rules(farm, rule)
    with ExitStack() as stack:
        processes = {node: stack.enter_context(running(farm, node, UDP_SERVER, node, str(VIP))) for node in NODES}
        farm.wait("all answer", lambda: set(ask(farm, 60)) == set(NODES))
        processes["node2"].kill()
        processes["node2"].wait()
        time.sleep(JIFFY_OVER_S)  # Within the jiffy in which it has last seen the server, the filter does not look.
        first = ask(farm, 20)
        farm.wait("node2's clients are given away", lambda: farm.buckets("node1")["node2"] == 0)
        then = ask(farm, 60)
        why = "node2 cannot serve new clients of service default"
        farm.wait("node1 says so", lambda: any(one["text"].startswith(why) for one in farm.status("node1")["problems"]))
        stack.enter_context(running(farm, "node2", UDP_SERVER, "node2", str(VIP)))
        farm.wait_serving(NODES)
    assert first["refused"] == 0
    assert first["silence"] <= 3
    assert set(then) == {"node1", "node3"}


def end(process: subprocess.Popen[str]) -> list[Any]:
    """Let clients finish; what each session has seen."""
    out, _ = process.communicate(timeout=60)
    found: list[Any] = json.loads(out)
    return found


@pytest.mark.rotates(1, group="variants")
def test_a_handshake_ends_where_it_began(make_farm: MakeFarm, tmp_path: Path) -> None:
    """Clients are far away, so there are always ten that have had one answer and wait for the next."""
    farm = make_farm()
    api = farm.lab.api("node1")
    with servers(farm, tmp_path), running(farm, "client1", FAR_CLIENT, str(VIP)) as clients:
        time.sleep(0.4)
        api.drain("node2")
        assert [error for error in end(clients) if error] == []


@pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.MULTICAST, Delivery.DIRECTED])
@pytest.mark.rotates(1)
def test_sessions_stay_through_a_drain_and_a_return(make_farm: MakeFarm, tmp_path: Path, delivery: Delivery) -> None:
    farm = make_farm(delivery=delivery)
    api = farm.lab.api("node1")
    with servers(farm, tmp_path), running(farm, "client1", CLIENT, str(SESSIONS), str(VIP), str(VIP6)) as older:
        api.drain("node2")
        farm.wait("node2 is drained", lambda: farm.buckets("node1")["node2"] == 0)
        with running(farm, "client1", CLIENT, "8", str(VIP), str(VIP6)) as newer:
            time.sleep(1.5)  # by now each session has been heard
            counted = held(farm, "node2")
            api.ready("node2")
            farm.wait_serving(NODES)
            time.sleep(1.5)
            began_in_the_drain = end(newer)
        seen = end(older)
    assert [one["error"] for one in (*seen, *began_in_the_drain) if one["error"]] == []
    assert [one["nodes"] for one in (*seen, *began_in_the_drain) if len(set(one["nodes"])) != 1] == []
    by_node = Counter(one["nodes"][0] for one in seen)
    assert set(by_node) == set(NODES)
    assert counted == by_node["node2"]
    assert "node2" not in {one["nodes"][0] for one in began_in_the_drain}
