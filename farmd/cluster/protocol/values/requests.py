# SPDX-License-Identifier: Apache-2.0
"""The requests that an administrator can make on any node. `asking.py` brings each request into a view."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import View

PROMPT_NS = 2_000_000_000
"""A person's command waits this long for a view to carry its request out. Then the person may give other commands."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Give `node` no new clients that other nodes can serve as well. It stays a member."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Ready:
    """End the drain of `node`, and its departure."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Depart:
    """`node` waits to leave, or no longer does. The view drains a waiting node while another node serves."""

    node: NodeId
    is_wanted: bool = True


@dataclass(frozen=True, slots=True)
class SetWeight:
    """Set the weight of `node` in one group, or in every group if `group` is None."""

    node: NodeId
    weight: int
    group: int | None


@dataclass(frozen=True, slots=True)
class GiveBucket:
    """Give `node` the `bucket` of `group`, in exchange for another. Does nothing unless the asking node owns it."""

    node: NodeId
    bucket: int
    group: int


@dataclass(frozen=True, slots=True)
class Leave:
    """Take the asking node out of the farm, and end its departure."""


Request = Drain | Ready | Depart | SetWeight | GiveBucket | Leave


@dataclass(frozen=True, slots=True, order=True)
class RequestId:
    """The node that asked, its incarnation, and the request's number in it."""

    node: NodeId
    boot: BootId
    number: int


def carried_out(view: View, node: NodeId, request: Request) -> bool:
    """Return whether `view` already fulfils the `request` that `node` has made."""
    match request:
        case Drain(target):
            return target in view.drained
        case Ready(target):
            return target not in view.drained | view.departures.waiting
        case Depart(target, is_wanted):
            return (target in view.departures.waiting) == is_wanted
        case SetWeight(target, weight, None):
            return all(table[target] == weight for table in view.weights)
        case SetWeight(target, weight, group):
            return group is not None and group < len(view.weights) and view.weights[group][target] == weight
        case GiveBucket(target, bucket, group):
            return group < len(view.owners) and view.owner(group, bucket) == target
        case Leave():
            return node not in view.members
