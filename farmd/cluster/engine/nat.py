# SPDX-License-Identifier: Apache-2.0
"""Connections that NAT passes on, as `docker run -p` does: no socket of this host has the VIP, so the filter cannot ask
for them. While buckets are in transition it is told which ones live here, and a drain counts them.

farmd watches these connections. While there is no farmd, the engine's deputy does (`watch_for_ever`)."""

from __future__ import annotations

from contextlib import suppress
from time import monotonic, sleep, thread_time

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.cluster.filter.hash import bucket_of
from farmd.cluster.filter.sessions import ANYBODY, record_nat_connections
from farmd.config.farm.values import FarmConfig
from farmd.host.net.conntrack import forget, passed_on
from farmd.model.cluster.view import Ballot
from farmd.model.network.rules import ClientConnection, Protocol, RuleBook

_AGAIN_S = 0.2
_REST = 10
"""The pause after a poll is so many times its processor time: busy hosts track many thousands of connections.

Elapsed time would not do. A farmd that has just started is busy, and the first clients wait for its next poll."""
_LONGEST_S = 10.0
"""The longest pause. What was noted more than 30 s ago counts as over, and a poll itself may take some seconds."""
_CALM_REST = 100
"""Replaces `_REST` once the filter knows the connections of the last move. A transition may last for days."""
_FIRST_CLIENT_S = 1.0
"""`_CALM_REST` makes no longer pause while NAT may serve a port that the filter was not told: a client would wait."""


class NatWatch:
    """Polls this node's connection tracking for connections to VIPs that NAT passes on."""

    def __init__(self, config: FarmConfig, hash_key: bytes) -> None:
        """Prepare to watch the VIPs and rules of `config`. `hash_key` is the cluster's key that hashes clients to
        buckets.
        """
        self._config = config
        self._hash_key = hash_key
        rules = config.placing_rules()
        self._rules = RuleBook(rules)
        self._port_count = sum(len(rule.ports) for rule in rules if rule.protocol is Protocol.TCP)
        self._known: dict[ClientConnection, tuple[int, int]] = {}
        self._ports: dict[ClientConnection, tuple[int, int]] = {}
        """Each VIP and port on which NAT has ever passed a connection on, in the form that the filter is told."""
        self._ballot: Ballot | None = None
        self._next_s = 0.0
        self._counted: list[tuple[int, int]] = []
        self._next_count_s = 0.0

    @property
    def finds(self) -> bool:
        """Whether the last poll found a connection that NAT passes on, or knew a port that NAT serves."""
        return bool(self._known)

    @property
    def connection_buckets(self) -> list[tuple[int, int]]:
        """The (group, bucket) of each NAT connection that the last `poll` found."""
        return [place for connection, place in self._known.items() if connection not in self._ports]

    def for_config(self, config: FarmConfig, hash_key: bytes) -> NatWatch:
        """Return a watch for another `config` that inherits the ports and connections which this one has seen."""
        watch = NatWatch(config, hash_key)
        watch._known = dict(self._known)
        for port in self._ports:
            if (rule := watch._rules.find(port.vip, Protocol.TCP, port.vip_port)) is not None:
                watch._ports[port] = rule.group, 0
        return watch

    def count(self) -> list[tuple[int, int]]:
        """Return (group, bucket) for each NAT connection, without telling the filter. Raises KernelError.

        For times when no bucket is in transition. The result is cached for `_CALM_REST` times as long as it took.
        """
        began = monotonic()
        if began >= self._next_count_s:
            self._counted = list(self._read_conntrack()[0].values())
            self._next_count_s = began + _CALM_REST * (monotonic() - began)
        return self._counted

    def poll(self, ballot: Ballot | None, now_ns: int) -> None:
        """Tell the filter which connections NAT passes on here, and drop the dead ones from connection tracking.

        Call this while buckets are in transition; `ballot` names the view. Under the same ballot it does nothing until
        a pause is over. Raises KernelError or OSError.
        """
        if ballot == self._ballot and monotonic() < self._next_s:
            return
        began, self._next_count_s = thread_time(), 0.0
        current, half_open = self._read_conntrack()
        current |= self._ports
        ended = {connection: place for connection, place in self._known.items() if connection not in current}
        if current or ended:
            for dead in record_nat_connections(self._config.pin_dir, current, ended, now_ns, self._known, half_open):
                forget(dead)
        is_calm = ballot is not None and ballot == self._ballot and self._ports.keys() <= self._known.keys()
        self._known, self._ballot = current, ballot
        self._next_s = monotonic() + self._pause_s(thread_time() - began, is_calm=is_calm)

    def _pause_s(self, took_s: float, *, is_calm: bool) -> float:
        """Return how many seconds to pause after a poll that took `took_s` of processor time.

        `is_calm` says that the filter already knows the connections of the last move of buckets, so the pause may be
        longer.
        """
        pause_s = max(_AGAIN_S, _REST * took_s)
        if is_calm:
            most_s = _LONGEST_S if len(self._ports) == self._port_count else _FIRST_CLIENT_S
            pause_s = max(pause_s, min(_CALM_REST * took_s, most_s))
        return min(pause_s, _LONGEST_S)

    def _read_conntrack(self) -> tuple[dict[ClientConnection, tuple[int, int]], set[ClientConnection]]:
        """Return (group, bucket) for each connection that NAT passes on, and the half-open ones among them.

        Also remembers their VIPs and ports as served by NAT.
        """
        places: dict[ClientConnection, tuple[int, int]] = {}
        half_open = set()
        for flow, is_half_open in passed_on(self._config.vips).items():
            rule = self._rules.find(flow.vip, Protocol.TCP, flow.vip_port)
            if rule is not None:
                places[flow] = rule.group, bucket_of(self._hash_key, rule.affinity, flow.client, flow.client_port)
                self._ports[ClientConnection(ANYBODY, 0, flow.vip, flow.vip_port)] = rule.group, 0
                if is_half_open:
                    half_open.add(flow)
        return places, half_open


def watch_for_ever(config: FarmConfig) -> None:
    """Keep telling the filter about NAT connections, whether buckets are in transition or not. Never returns.

    `config` says where this node's state is stored.
    """
    store = ConfigStore(config.state_dir)
    in_force = store.find(store.in_force(), config) or KeyedConfig(config, read_key_file(config.key_file))
    watch = NatWatch(in_force.config, in_force.ring.hash_key)
    while True:
        with suppress(FarmError, OSError):
            watch.poll(None, boot_ns())
        sleep(_AGAIN_S)
