# SPDX-License-Identifier: Apache-2.0
"""The flooding test's sockets and clock: a few small frames a second on one interface."""

from __future__ import annotations

import time

from farmd.base.errors import reason
from farmd.base.findings.catalogue.tools import FLOOD_TEST_FAILED
from farmd.base.net.packet_socket import PacketSocket, arriving
from farmd.config.farm.values import FarmConfig
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.interfaces.doctor.flood import FloodTally, FrameTarget, decode, encode
from farmd.model.network.interfaces import InterfaceFacts

_EVERY_S = 0.2


def run(config: FarmConfig, link: InterfaceFacts, seconds: float) -> FloodTally:
    """Send and receive the flooding test's frames on `link` for `seconds`, and return the tally. Raises KernelError."""
    tally = FloodTally(config.me.id)
    try:
        with PacketSocket() as wire:
            wire.bind((link.name, ETH_P_FARM))
            wire.also_receive(link.ifindex, config.virtual_mac)
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                for kind in FrameTarget:
                    wire.send(encode(config, link.mac, tally.hail(kind)))
                for frame in arriving(wire, _EVERY_S):
                    if (hail := decode(config, frame)) is not None:
                        tally.take(hail)
    except OSError as error:
        raise FLOOD_TEST_FAILED.error(interface=link.name, cause=reason(error)) from error
    return tally
