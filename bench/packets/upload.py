# SPDX-License-Identifier: Apache-2.0
"""What a TCP upload loses by the filter, beside the same upload to a server without farmd.

    sudo .venv/bin/python -m bench.packets.upload [--rounds 40] [--modes tc generic]

One connection, sender and receiver on a core each. Every round sends to each place once, in another order, and a
figure is the median of the rounds' ratios. In a lab, `flood` makes the sender's core also do what a switch and the
other nodes would do. So the VIP is measured a second time, at a MAC address that the switch brings to its owner alone.
"""

from __future__ import annotations

import argparse
import os
import random
import select
import socket
import statistics
import struct
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from bench.report import publish, table
from farmd.config.farm.values import AttachMode
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, VIRTUAL_MAC, LabPlan
from tests.lab.numbered import has_rule
from tests.lab.reloads import reload, rewrite

PEER, OWN, ALONE, FLOODED = "no farmd", "own address", "VIP, owner alone", "VIP, flooded"
_PORT = 5201
_RULE = f'\n[[rule]]\nname = "upload"\nvip = "{VIP}"\nprotocol = "tcp"\nport = {_PORT}\n'
_PINNED_MAC = "02:00:00:00:be:01"
_BLOCK_BYTES, _BLOCKS = 1 << 20, 500
_PATIENCE_S = 20


class Upload(NamedTuple):
    """`cpu_s` is that of sender and receiver, whose system calls run the whole path between them."""

    wall_s: float
    cpu_s: float


class Uploads:
    """A lab in which the nodes and client2 take uploads from client1."""

    def __init__(self, farm: Farm, stack: ExitStack) -> None:
        self._lab, self._plan = farm.lab, farm.lab.plan
        nodes = [host.name for host in self._plan.serving]
        listen = partial(socket.create_server, ("", _PORT))
        self._listeners = {stack.enter_context(self._in(name, listen)): name for name in (*nodes, "client2")}
        rewrite(farm, nodes, lambda text: text + _RULE)
        reload(farm, nodes)
        farm.wait("the rule is there", lambda: all(has_rule(farm, node, "upload") for node in nodes), seconds=60)
        farm.wait_serving(nodes, seconds=60)
        sender, receiver, self._owner = self._connect(str(VIP))
        sender.close()
        receiver.close()
        port = self._plan.host(self._owner).links[0].port
        entry = ["bridge", "fdb", "add", _PINNED_MAC, "dev", port, "master", "static"]
        netns.tool(netns.enter(self._plan.switch, entry), subject=port)

    def once(self, place: str) -> Upload:
        """One upload to one of the four places."""
        hosts = {PEER: "client2", OWN: self._owner}
        address = str(self._plan.host(hosts[place]).addresses[0].ip if place in hosts else VIP)
        mac = _PINNED_MAC if place == ALONE else VIRTUAL_MAC.hex(":")
        netns.ip_batch(self._plan.host("client1").namespace, f"neigh replace {VIP} lladdr {mac} dev eth0\n")
        sender, receiver, _ = self._connect(address)
        cpus = sorted(os.sched_getaffinity(0))
        with sender, receiver, ThreadPoolExecutor(2) as threads:
            began = time.perf_counter()
            sent = threads.submit(_repeat, cpus[0], sender.send)
            got = threads.submit(_repeat, cpus[-1], partial(receiver.recv_into, flags=socket.MSG_WAITALL))
            cpu_s = sent.result() + got.result()
            return Upload(time.perf_counter() - began, cpu_s)

    def _in(self, host: str, make: Callable[[], socket.socket]) -> socket.socket:
        return netns.in_namespace(self._plan.host(host).namespace, make)

    def _connect(self, address: str) -> tuple[socket.socket, socket.socket, str]:
        """Both ends, and the host that has answered."""
        sender = self._in("client1", partial(socket.create_connection, (address, _PORT), _PATIENCE_S))
        while ready := select.select(list(self._listeners), [], [], _PATIENCE_S)[0]:
            receiver, peer = ready[0].accept()
            if peer != sender.getsockname():  # A probe of farmd's.
                receiver.close()
                continue
            sender.settimeout(None)  # Python's own timeout would make many small calls of one.
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", _PATIENCE_S, 0))
            receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", _PATIENCE_S, 0))
            return sender, receiver, self._listeners[ready[0]]
        raise TimeoutError(f"nobody accepted the connection to {address}")


def _repeat(cpu: int, move: Callable[[memoryview], int]) -> float:
    """Move all blocks on one core; returns the CPU time."""
    os.sched_setaffinity(0, {cpu})
    block, left = memoryview(bytearray(_BLOCK_BYTES)), _BLOCKS * _BLOCK_BYTES
    began = time.thread_time()
    while left:
        moved = move(block[:left])
        if not moved:
            raise ConnectionError("the upload broke off")
        left -= moved
    return time.thread_time() - began


def measure(mode: AttachMode, rounds: int) -> dict[str, dict[str, float]]:
    """The figures of each place, in a lab of its own."""
    lab, places = Lab(LabPlan(f"up{os.getpid() % 10**5}", attach_mode=mode)), [PEER, OWN, ALONE, FLOODED]
    with ExitStack() as stack:
        stack.callback(lab.down)
        lab.up()
        farm = Farm(lab)
        farm.wait_serving([host.name for host in lab.plan.serving], seconds=60)
        uploads = Uploads(farm, stack)
        seen = [{place: uploads.once(place) for place in random.sample(places, len(places))} for _ in range(rounds)]
    return {place: _figures(seen, place) for place in places}


def _figures(seen: list[dict[str, Upload]], place: str) -> dict[str, float]:
    low, middle, high = statistics.quantiles((one[PEER].wall_s / one[place].wall_s for one in seen), n=4)
    found = {
        "gbit_s": statistics.median(8e-9 * _BLOCKS * _BLOCK_BYTES / one[place].wall_s for one in seen),
        "rate": middle,
        "rate_p25": low,
        "rate_p75": high,
        "per_cpu": statistics.median(one[PEER].cpu_s / one[place].cpu_s for one in seen),
    }
    return {name: round(value, 3) for name, value in found.items()}


def main() -> None:
    """Measure, print and publish."""
    parser = argparse.ArgumentParser(description="What a TCP upload loses by the filter.")
    parser.add_argument("--rounds", type=int, default=40, help="at least 2")
    parser.add_argument("--modes", nargs="+", choices=["tc", "generic"], default=["tc", "generic"])
    chosen = parser.parse_args()
    modes = {mode: measure(AttachMode(mode), max(2, chosen.rounds)) for mode in chosen.modes}
    rows = [(mode, place, *one.values()) for mode, places in modes.items() for place, one in places.items()]
    print(table(("mode", "upload to", "Gbit/s", "of the peer", "p25", "p75", "bytes per CPU time"), rows))
    print(publish("upload", {"rounds": chosen.rounds, "modes": modes}))


if __name__ == "__main__":
    main()
