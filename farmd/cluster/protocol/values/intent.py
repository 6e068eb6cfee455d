# SPDX-License-Identifier: Apache-2.0
"""The intended content of the next view besides its members."""

from __future__ import annotations

from dataclasses import dataclass, replace

from farmd.cluster.protocol.values.requests import GiveBucket, RequestId
from farmd.model.cluster.buckets import exchange
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_DEPARTURES, Departures, View

UnavailableNodes = tuple[frozenset[NodeId], ...]
"""By group, the nodes that count as weight 0 there; () if there are none."""


@dataclass(frozen=True, slots=True)
class ViewIntent:
    """The content of the next view besides its members: drains, weights, departures and answered requests."""

    drained: frozenset[NodeId]
    weights: tuple[bytes, ...]
    leaving: frozenset[NodeId]
    answered: tuple[RequestId, ...]
    """The last request of each node that the next view will have carried out. See `Propose.answered`."""
    unavailable: UnavailableNodes = ()
    departures: Departures = NO_DEPARTURES
    is_asked: bool = False
    """`answered` has a request that the adopted view has not carried out."""
    gifts: tuple[GiveBucket, ...] = ()

    def differ(self, view: View) -> bool:
        """Return whether this intent differs from `view`, so that a new view is needed."""
        is_same = (self.drained, self.weights, self.unavailable) == (view.drained, view.weights, view.unavailable)
        return not is_same or self.departures != view.departures or self.is_asked

    def with_gifts(self, view: View) -> View:
        """Return `view` with the buckets of `gifts` at their new owners."""
        owners = list(view.owners)
        for gift in self.gifts:
            owners[gift.group] = exchange(owners[gift.group], gift.bucket, gift.node)
        return replace(view, owners=tuple(owners))

    def among(self, nodes: frozenset[NodeId]) -> ViewIntent:
        """Return a copy of this intent with only the drains and departures of `nodes`."""
        departures = Departures(self.departures.waiting & nodes, self.departures.drained & nodes)
        return replace(self, drained=self.drained & nodes, departures=departures)
