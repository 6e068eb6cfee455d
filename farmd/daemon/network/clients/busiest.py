# SPDX-License-Identifier: Apache-2.0
"""Finds the busiest clients by their waiting requests, and in a sample of the accepted packets."""

from __future__ import annotations

import time
from collections import Counter

from farmd.cluster.filter.reasons import Verdict
from farmd.cluster.filter.sessions import PROBE_PORTS
from farmd.cluster.filter.tap import Sample, Tap, WantedPackets
from farmd.cluster.trace.packets import read_frame
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.model.answers import BusyClientData
from farmd.model.network.rules import Address

SAMPLE_S = 1.0
_WANTED = WantedPackets(frozenset({Verdict.PASS}), rate=2000)


def busiest_clients(config: FarmConfig, sockets: ClientSockets) -> list[BusyClientData]:
    """Sample the accepted packets for `SAMPLE_S`, and return the clients with their rates, the busiest first.

    The busiest is the one with the most unanswered requests in `sockets`, then with the most packets. Raises FarmError
    while a trace runs.
    """
    samples: list[Sample] = []
    with Tap(config.pin_dir, _WANTED) as tap:
        began_s = time.monotonic()
        while (took_s := time.monotonic() - began_s) < SAMPLE_S:
            time.sleep(0.1)
            samples += tap.read(0)
        weight = (len(samples) + tap.suppressed) / max(1, len(samples)) / took_s
    services = {rule.index: config.groups[rule.group].name for rule in config.rules}
    members = {address for member in config.members for address in member.addresses}
    packets = Counter[tuple[Address, str]]()
    sizes = packets.copy()
    openings = packets.copy()
    for sample in samples:
        packet = read_frame(sample.head) if sample.rule in services else None
        if packet is not None and not (packet.source in members and packet.source_port in PROBE_PORTS):
            client = (packet.source, services[sample.rule])
            packets[client] += 1
            sizes[client] += sample.length
            openings[client] += "SYN" in packet.flags
    waiting = Counter(
        {(address, config.groups[group].name): count for (address, group), count in sockets.waiting().items()}
    )
    clients = sorted(packets | waiting, key=lambda client: (-waiting[client], -packets[client]))
    return [
        BusyClientData(
            address=str(address),
            service=service,
            packets_per_second=round(weight * packets[address, service], 1),
            bytes_per_second=round(weight * sizes[address, service], 1),
            connections_per_second=round(weight * openings[address, service], 1),
            waiting=waiting[address, service],
        )
        for address, service in clients
    ]
