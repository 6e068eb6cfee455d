# SPDX-License-Identifier: Apache-2.0
"""Tells whether requests queue up on a node, and whether one client causes that. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Set
from dataclasses import dataclass
from math import inf
from statistics import median_low

from farmd.model.answers import BusyClientData, ServiceTrafficData, SlowdownData
from farmd.model.measured.traffic import WAITS_MS
from farmd.model.network.networks import PackedNetwork, client_network, network_text, networks_around, pack_network
from farmd.status.traffic.history import TrafficPoint

_QUEUE = 8
"""With fewer requests under way at once, late answers are a few slow pages."""
_LATE_MS = 512
_SLOWER = 5
_GREEDY_PART = 1 / 3
"""A client that waits for its answers slows down with the site, so it need not send most of the requests."""
_GREEDY_LEAD = 5
_LATE_PART = 0.2
"""The other answers may be assets, which the web server has at once."""
_LEAST_PACKETS = 50
_SEARCH_S = 5.0
_NAMED_S = 30.0
"""A client whose requests still wait stays named for so long after the last late answer."""


@dataclass(slots=True)
class OverloadWatch:
    """Detects an overload of one service on one node, and a client that causes it."""

    exempt: Set[PackedNetwork]
    counts_addresses: bool
    """Its affinity makes each of the `clients` in its traffic an address or a network, and not a connection."""
    _times: SlowdownData | None = None
    _is_queue: bool = False
    _is_slow: bool = False
    """It is slow on average, which a few waiting requests can cause."""
    _late_s: float = -inf
    _searched_s: float = -inf
    _greedy: tuple[str, int] | None = None

    @property
    def slowdown(self) -> SlowdownData | None:
        """The slowdown to report, with the client that causes it if one is known; None if requests do not queue up."""
        if self._times and self._greedy:
            return {**self._times, "client": self._greedy[0], "client_percent": self._greedy[1]}
        return self._times if self._is_queue else None

    def observe(self, recent: ServiceTrafficData, history: Iterable[TrafficPoint], now_s: float) -> bool:
        """Detect a slowdown by comparing the service's `recent` response times with the usual ones in `history`.

        Updates `slowdown`. Return True if the caller should now call `search`, to look for a client that causes it.
        """
        answers = sum(recent["answers_by_time"])
        late = sum(recent["answers_by_time"][WAITS_MS.index(_LATE_MS) + 1 :])
        under_way = max(recent["response_seconds"] / recent["seconds"], recent["waiting"])
        self._is_slow = self._is_queue = False
        if under_way >= _QUEUE and (late or not answers) and (usual_s := _usual_s(history)):
            # By Little's law, so that requests count before they have their answers.
            wait_s = recent["seconds"] * min(1, under_way / max(1, answers))
            mean_s = recent["response_seconds"] / max(1, answers)
            self._is_slow = max(wait_s, mean_s) >= _SLOWER * usual_s
            self._is_queue = mean_s >= _SLOWER * usual_s and late >= _LATE_PART * answers
            if self._is_slow:
                self._times = SlowdownData(usual_seconds=usual_s, now_seconds=max(wait_s, mean_s))
        if late or self._is_slow:
            self._late_s = now_s
        if now_s - self._late_s > _NAMED_S:
            self._greedy = None
        return (self._is_slow or self._greedy is not None) and now_s - self._searched_s >= _SEARCH_S

    def search(self, clients: Iterable[BusyClientData], recent_clients: int, now_s: float) -> None:
        """Look among the busiest `clients` for one that causes the overload, and remember it for `slowdown`.

        Such a client has far more waiting requests than any other or, while requests queue up, far more packets. An
        exempt client is never named, and nor is the only one; `recent_clients` is how many the service has had lately.
        """
        self._searched_s = now_s
        waiting = Counter[PackedNetwork]()
        packets = Counter[PackedNetwork]()
        trusted = set()
        for client in clients:
            network = client_network(client["address"])
            waiting[network] += client["waiting"]
            packets[network] += round(client["packets_per_second"])
            if not self.exempt.isdisjoint(networks_around(pack_network(client["address"]))):
                trusted.add(network)
        leader = _leader(waiting, _QUEUE) or (_leader(packets, _LEAST_PACKETS) if self._is_queue else None)
        # The only client is a proxy, and there is nobody else to protect.
        has_others = len(packets) > 1 or (self.counts_addresses and recent_clients > 1) or self._greedy
        if leader and has_others and leader[0] not in trusted:
            self._greedy = network_text(leader[0]), leader[1]
        elif not self._is_queue:  # Until then one thin sample must not change the verdict.
            self._greedy = None


def _usual_s(history: Iterable[TrafficPoint]) -> float | None:
    """Return the usual response time: the median over the calm steps of `history`. None if it has no requests."""
    used = [point for point in history if point.requests]
    calm = [point for point in used if point.waited_s < _QUEUE]  # So a long overload does not become usual.
    return median_low(point.waited_s / point.requests for point in calm or used) if used else None


def _leader(load: Counter[PackedNetwork], least: int) -> tuple[PackedNetwork, int] | None:
    """Return the client whose `load` is at least `least` and far above all others, with its percentage; else None."""
    (client, most), (_, second), *_ = [*load.most_common(2), (b"", 0), (b"", 0)]
    if most < max(least, _GREEDY_LEAD * second, _GREEDY_PART * load.total()):
        return None
    return client, round(100 * most / load.total())
