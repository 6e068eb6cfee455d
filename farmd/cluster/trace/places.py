# SPDX-License-Identifier: Apache-2.0
"""Looks up the bucket, group and owning node of the client in a sampled frame."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.cluster.trace.packets import Packet
from farmd.config.farm.values import FarmConfig
from farmd.model.network.rules import Affinity, Rule

_BY_ADDRESS = ("arp", "nd", "icmp")
"""What no rule can name, and the owner of the client's bucket answers all the same."""
_REMEMBERED_NS = 1_000_000_000
"""How long an owner is believed: buckets move."""


@dataclass(frozen=True, slots=True)
class ClientPlace:
    """A client's bucket, its group, and the name of the bucket's owner. None means unknown."""

    bucket: int | None = None
    group: str | None = None
    owner: str | None = None


class ClientPlaces:
    """Asks the daemon for bucket and owner, and remembers the answers for a second."""

    def __init__(self, config: FarmConfig, client: Client, clock_ns: Callable[[], int]) -> None:
        self._config = config
        self._client = client
        self._clock_ns = clock_ns
        self._known: dict[tuple[object, ...], tuple[int, ClientPlace]] = {}

    def of(self, packet: Packet, rule: Rule | None) -> ClientPlace:
        """Return bucket, group and owner for the sender of `packet`; an empty place if they cannot be determined.

        `rule` is the rule that the packet has matched, if any. The answer comes from farmd, and is cached for a second.
        """
        if rule is None and packet.protocol in _BY_ADDRESS:
            rule = self._steers_by_address(packet)
        if rule is None or rule.affinity is Affinity.PACKET_ID:  # a `Packet` does not have its identification
            return ClientPlace()
        port = packet.source_port if rule.affinity is Affinity.CLIENT_IP_PORT else None
        key = (packet.source, port, rule.index)
        now = self._clock_ns()
        if key not in self._known or now - self._known[key][0] > _REMEMBERED_NS:
            self._known[key] = (now, self._ask(packet, port, rule))
        return self._known[key][1]

    def _ask(self, packet: Packet, port: int | None, rule: Rule) -> ClientPlace:
        """Ask farmd for the bucket, group and owner of the sender of `packet` under `rule`; an empty place if that
        fails.

        `port` is the client's port, or None if the rule's affinity ignores it.
        """
        try:
            answer = self._client.explain(str(packet.source), port, str(rule.vip), rule.port, rule.protocol).data
        except FarmError:
            return ClientPlace()
        return ClientPlace(answer["bucket"], answer["group"], answer["owner"])

    def _steers_by_address(self, packet: Packet) -> Rule | None:
        """Return a rule that places clients as the filter does without a rule (by client-ip, in group 0), or None."""
        for rule in self._config.rules:
            if rule.vip.version == packet.source.version and rule.group == 0 and rule.affinity is Affinity.CLIENT_IP:
                return rule
        return None
