# SPDX-License-Identifier: Apache-2.0
"""Tells whether requests queue up on a node, and whether one client causes that. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Set
from statistics import median_low

from farmd.model.answers import BusyClientData, ServiceTrafficData, SlowdownData
from farmd.model.networks import PackedNetwork, client_network, network_text, networks_around, pack_network
from farmd.model.traffic import WAITS_MS
from farmd.traffic.history import TrafficPoint

_QUEUE = 8
"""With fewer requests under way at once, late answers are a few slow pages."""
_LATE_MS = 512
_SLOWER = 5
_GREEDY_PART = 1 / 3
"""A client that waits for its answers slows down with the site, so it need not send most of the requests."""
_GREEDY_LEAD = 5
_LEAST_CLIENTS = 3
"""Behind one proxy, or a pair, there is nobody else to protect."""


def slowdown(recent: ServiceTrafficData, history: Iterable[TrafficPoint]) -> SlowdownData | None:
    """Return how slow a service is, if most answers are late and far later than usual. `history` has rates."""
    answers = sum(recent["answers_by_time"])
    quick = sum(recent["answers_by_time"][: WAITS_MS.index(_LATE_MS) + 1])
    under_way = recent["response_seconds"] / recent["seconds"]
    if 2 * quick >= answers or max(under_way, recent["waiting"]) < _QUEUE:
        return None
    used = [point for point in history if point.requests]
    calm = [point for point in used if point.waited_s < _QUEUE]  # So a long overload does not become usual.
    if not used:
        return None
    usual_s = median_low(point.waited_s / point.requests for point in calm or used)
    now_s = recent["response_seconds"] / answers
    return SlowdownData(usual_seconds=usual_s, now_seconds=now_s) if now_s >= _SLOWER * usual_s else None


def greedy_client(clients: Iterable[BusyClientData], exempt: Set[PackedNetwork]) -> tuple[str, int] | None:
    """Return the client that sends far more packets than any other, with its percentage of all."""
    packets = Counter[PackedNetwork]()
    trusted = set()
    for client in clients:
        network = client_network(client["address"])
        packets[network] += round(client["packets_per_second"])
        if not exempt.isdisjoint(networks_around(pack_network(client["address"]))):
            trusted.add(network)
    if len(packets) < _LEAST_CLIENTS:
        return None
    (busiest, most), (_, second) = packets.most_common(2)
    if busiest in trusted or most <= _GREEDY_PART * packets.total() or most < _GREEDY_LEAD * second:
        return None
    return network_text(busiest), round(100 * most / packets.total())
