# SPDX-License-Identifier: Apache-2.0
"""Moves the filter from tc to generic XDP before release 80bd2e1d is installed, which knows no tc filter.

`python -m farmd.compat.downgrade FARM_TOML` is run by the package. That release then takes the link over as at any
upgrade. Without this it attaches a closed filter of its own, and clients wait until ours has ended (`ebpf/tie.h`).
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.config.farm import reader
from farmd.config.farm.values import AttachMode
from farmd.filter import links
from farmd.filter.kernel import Program, open_pin
from farmd.model.interfaces import InterfaceFacts


def leave_tc(pin_dir: Path) -> None:
    """For every interface of this namespace. Raises KernelError."""
    for ifindex, name in socket.if_nameindex():
        if links.mode_of(pin_dir, ifindex) is AttachMode.TC:
            facts = InterfaceFacts(name, ifindex, mac=b"", kind="", driver="", mtu=0)  # A fixed mode needs no more.
            with open_pin(Program, pin_dir / "filter") as xdp, open_pin(Program, pin_dir / "filter_tc") as tc:
                links.attach(links.FilterPrograms(xdp, tc), facts, AttachMode.GENERIC, pin_dir)


if __name__ == "__main__":
    try:
        leave_tc(reader.load(Path(sys.argv[1])).pin_dir)
    except FarmError as error:
        sys.exit(f"farmd: the filter stays at tc, so clients may wait a few seconds: {error}")
