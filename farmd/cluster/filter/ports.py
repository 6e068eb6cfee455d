# SPDX-License-Identifier: Apache-2.0
"""Loads the programs (`ebpf/ports.bpf.c`) that keep an application from binding another application's port.

systemd's own `SocketBindDeny` would do that, but Debian 12 builds systemd without it.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from farmd.cluster.filter import bpffs
from farmd.cluster.filter.kernel import load

_OBJECT = Path(__file__).with_name("farm_ports.bpf.o")


def pin_port_guard(pins: Mapping[str, Path], guarded: range, own_port: int) -> None:
    """Load programs that allow only `own_port` among the ports `guarded`, and pin them. Raises KernelError.

    `pins` has the path for each of the hooks "bind4" and "bind6". A unit that runs keeps the programs that it has.
    """
    with closing(load(_OBJECT, {}, tuple(f"farm_{hook}" for hook in pins))) as loaded:
        loaded.maps["farm_ports"].write(0, struct.pack("=3H", guarded[0], guarded[-1], own_port))
        for hook, path in pins.items():
            bpffs.prepare(path.parent)
            loaded.programs[f"farm_{hook}"].pin(path)
