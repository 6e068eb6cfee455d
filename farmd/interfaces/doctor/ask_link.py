# SPDX-License-Identifier: Apache-2.0
"""Gathers `LinkFacts`."""

from __future__ import annotations

import os
from pathlib import Path

from farmd.cluster.filter import ingress
from farmd.cluster.filter.kernel import Program, program_name, xdp_presence
from farmd.host.net import ethtool, link_state
from farmd.host.net.addresses import ipv6_of
from farmd.host.vips.setup import QUIET, setting_of
from farmd.interfaces.doctor.facts import LinkFacts, XdpProgram
from farmd.model.network.interfaces import InterfaceFacts


def ask(interface: InterfaceFacts, pin_dir: Path) -> LinkFacts:
    """Gather the state, attached programs, offloads and sysctls of `interface`. Raises KernelError."""
    state = link_state.states()[interface.name]
    return LinkFacts(
        interface=interface,
        up=state.up,
        promiscuous=state.promiscuous,
        accepted_macs=state.accepted,
        programs=_programs(interface.ifindex, pin_dir),
        features=ethtool.features(interface.name),
        queues=ethtool.receive_queues(interface.name),
        cpus=os.cpu_count() or 1,
        settings={name: setting_of(interface.name, name) for name in (*QUIET, "rp_filter")},
        has_link_local=any(address.is_link_local for address in ipv6_of(interface.name)),
    )


def _programs(ifindex: int, pin_dir: Path) -> tuple[XdpProgram, ...]:
    """Return the XDP programs on an interface, and farmd's filter at tc if it is there. farmd's own are marked."""
    present = xdp_presence(ifindex)
    ours = _own_number(pin_dir)
    modes = {"native": present.native, "generic": present.generic, "offloaded": present.offloaded}
    programs = [
        XdpProgram(number, program_name(number), mode, ours=number == ours) for mode, number in modes.items() if number
    ]
    if number := ingress.program_on(ifindex, pin_dir):
        programs.append(XdpProgram(number, program_name(number), "tc", ours=True))
    return tuple(programs)


def _own_number(pin_dir: Path) -> int:
    """Return the kernel's id of the filter that is pinned in `pin_dir`; 0 if none is pinned."""
    try:
        with Program.get(pin_dir / "filter") as program:
            return program.identity()[0]
    except FileNotFoundError:
        return 0
