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
from farmd.config.farm.values import FarmConfig
from farmd.filter.hash import bucket_of
from farmd.filter.sessions import ANYBODY, note
from farmd.host.net.conntrack import forget, passed_on
from farmd.model.rules import ClientConnection, Protocol, RuleBook
from farmd.model.view import Ballot

_AGAIN_S = 0.2
_REST = 10
"""The pause after a poll is so many times its processor time: busy hosts track many thousands of connections.

Elapsed time would not do. A farmd that has just started is busy, and the first clients wait for its next poll."""
_LONGEST_S = 10.0
"""The longest pause. What was noted more than 30 s ago counts as over, and a poll itself may take some seconds."""
_CALM_REST = 100
"""As `_REST`, once the filter knows the connections of the last move. Buckets may stay in transition for days."""
_FIRST_CLIENT_S = 1.0
"""`_CALM_REST` makes no longer pause while NAT may serve a port that the filter was not told: a client would wait."""


class NatWatch:
    """One node's poll of its connection tracking."""

    def __init__(self, config: FarmConfig, hash_key: bytes) -> None:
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
        """Whether the last poll found a connection, or knew a port that NAT serves."""
        return bool(self._known)

    @property
    def found(self) -> list[tuple[int, int]]:
        """Group and bucket of each connection that the last `poll` found."""
        return [place for ends, place in self._known.items() if ends not in self._ports]

    def under(self, config: FarmConfig, hash_key: bytes) -> NatWatch:
        """A watch for another configuration, which knows the ports and connections that this one has seen."""
        watch = NatWatch(config, hash_key)
        watch._known = dict(self._known)
        for port in self._ports:
            if (rule := watch._rules.find(port.vip, Protocol.TCP, port.vip_port)) is not None:
                watch._ports[port] = rule.group, 0
        return watch

    def count(self) -> list[tuple[int, int]]:
        """Group and bucket of each connection, while no bucket is in transition. Raises KernelError."""
        began = monotonic()
        if began >= self._next_count_s:
            self._counted = list(self._find()[0].values())
            self._next_count_s = began + _CALM_REST * (monotonic() - began)
        return self._counted

    def poll(self, ballot: Ballot | None, now_ns: int) -> None:
        """Buckets are in transition, under the view of this ballot. Raises KernelError or OSError."""
        if ballot == self._ballot and monotonic() < self._next_s:
            return
        began, self._next_count_s = thread_time(), 0.0
        found, half_open = self._find()
        found |= self._ports
        ended = {ends: place for ends, place in self._known.items() if ends not in found}
        if found or ended:
            for ends in note(self._config.pin_dir, found, ended, now_ns, self._known, half_open):
                forget(ends)
        is_calm = ballot is not None and ballot == self._ballot and self._ports.keys() <= self._known.keys()
        self._known, self._ballot = found, ballot
        self._next_s = monotonic() + self._pause_s(thread_time() - began, is_calm=is_calm)

    def _pause_s(self, took_s: float, *, is_calm: bool) -> float:
        pause_s = max(_AGAIN_S, _REST * took_s)
        if is_calm:
            most_s = _LONGEST_S if len(self._ports) == self._port_count else _FIRST_CLIENT_S
            pause_s = max(pause_s, min(_CALM_REST * took_s, most_s))
        return min(pause_s, _LONGEST_S)

    def _find(self) -> tuple[dict[ClientConnection, tuple[int, int]], set[ClientConnection]]:
        """Group and bucket of each connection, and the half-open connections among them."""
        found: dict[ClientConnection, tuple[int, int]] = {}
        half_open = set()
        for one, is_half_open in passed_on(self._config.vips).items():
            rule = self._rules.find(one.vip, Protocol.TCP, one.vip_port)
            if rule is not None:
                found[one] = rule.group, bucket_of(self._hash_key, rule.affinity, one.client, one.client_port)
                self._ports[ClientConnection(ANYBODY, 0, one.vip, one.vip_port)] = rule.group, 0
                if is_half_open:
                    half_open.add(one)
        return found, half_open


def watch_for_ever(config: FarmConfig) -> None:
    """Look again and again, whether buckets are in transition or not. `config`: where this node's state is."""
    store = ConfigStore(config.state_dir)
    known = store.find(store.in_force(), config) or KeyedConfig(config, read_key_file(config.key_file))
    watch = NatWatch(known.config, known.ring.hash_key)
    while True:
        with suppress(FarmError, OSError):
            watch.poll(None, boot_ns())
        sleep(_AGAIN_S)
