# SPDX-License-Identifier: Apache-2.0
"""Where a node has its filter, as the kernel tells it."""

from __future__ import annotations

import socket

from farmd.cluster.filter import ingress
from farmd.cluster.filter.kernel import xdp_presence
from farmd.lab import netns
from farmd.lab.farm import Farm


def filters_of(farm: Farm, node: str) -> dict[str, int]:
    """The number of the program on each interface that has one, at either hook."""

    def ask() -> dict[str, int]:
        pins = farm.lab.plan.pins / node
        found = {name: xdp_presence(at).any or ingress.program_on(at, pins) for at, name in socket.if_nameindex()}
        return {name: number for name, number in found.items() if number}

    return netns.in_namespace(farm.lab.plan.host(node).namespace, ask)
