# SPDX-License-Identifier: Apache-2.0
"""Finds the entries of a list that would lock out a site's own clients, or a large part of the Internet. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass

from farmd.model.network.networks import (
    PackedNetwork,
    contains,
    halves,
    is_ipv4,
    last_address,
    networks_around,
    pack_network,
)
from farmd.model.refusals import SparedKind

_PRIVATE = (
    "10.0.0.0/8",
    "100.64.0.0/10",  # Carriers' NAT, and VPNs such as Tailscale.
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
)
_RESERVED = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/127", "fe80::/10", "ff00::/8")
"""The ranges for documentation are not among them: nobody's clients are there."""
_WIDEST_IPV4_BITS = 96 + 8
_WIDEST_IPV6_BITS = 16


@dataclass(frozen=True, slots=True)
class LeftOut:
    """An entry of a file that overlaps a spared network."""

    entry: PackedNetwork
    spared: PackedNetwork
    kind: SparedKind

    @property
    def is_whole(self) -> bool:
        """Whether nothing of the entry remains."""
        return contains(self.spared, self.entry)


class SparedNetworks:
    """The networks that no file can block: private and reserved ranges, and those that the caller names."""

    def __init__(self, site_networks: Mapping[PackedNetwork, SparedKind]) -> None:
        """Spare the private and reserved ranges, and the `site_networks`, each given with the reason for sparing it."""
        kinds = dict(site_networks)
        kinds.update(dict.fromkeys(map(pack_network, _PRIVATE), SparedKind.PRIVATE))
        kinds.update(dict.fromkeys(map(pack_network, _RESERVED), SparedKind.RESERVED))
        self._outermost: list[PackedNetwork] = []
        for network in sorted(kinds):
            if not self._outermost or not contains(self._outermost[-1], network):
                self._outermost.append(network)
        self._kinds = {network: kinds[network] for network in self._outermost}
        self._bounds = []
        """A packed network sorts between the two bounds of a spared one if its first address lies within that."""
        self._spared_within: dict[PackedNetwork, list[PackedNetwork]] = {}
        for network in self._outermost:
            self._bounds += [network[:16], last_address(network) + b"\xff"]
            for wider in networks_around(network)[1:]:
                self._spared_within.setdefault(wider, []).append(network)

    def overlaps(self, entries: Set[PackedNetwork]) -> list[LeftOut]:
        """Return each pair of an entry and a spared network of which one contains the other, sorted."""
        pairs = []
        for entry in self._spared_within.keys() & entries:
            pairs += [(entry, spared) for spared in self._spared_within[entry]]
        bounds = self._bounds
        for entry in [entry for entry in entries if bisect_right(bounds, entry) & 1]:
            if contains(spared := self._outermost[bisect_right(bounds, entry) // 2], entry):
                pairs.append((entry, spared))
        return [LeftOut(entry, spared, self._kinds[spared]) for entry, spared in sorted(pairs)]

    def remainders(self, overlaps: Iterable[LeftOut]) -> set[PackedNetwork]:
        """Return the networks that remain of the entries in `overlaps` when the spared networks are cut out."""
        remaining = set()
        pending = list({overlap.entry for overlap in overlaps if not overlap.is_whole})
        while pending:
            network = pending.pop()
            if network in self._spared_within:
                pending += halves(network)
            elif network not in self._kinds:
                remaining.add(network)
        return remaining


def very_wide(networks: Iterable[PackedNetwork]) -> list[PackedNetwork]:
    """Return the networks that are wider than a /8, or than a /16 of IPv6, as a cut-off prefix length makes them."""
    candidates = [network for network in networks if network[16] < _WIDEST_IPV4_BITS]
    return sorted(network for network in candidates if is_ipv4(network) or network[16] < _WIDEST_IPV6_BITS)
