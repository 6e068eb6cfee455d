# SPDX-License-Identifier: Apache-2.0
"""Fences the taps of one guest (`ebpf/tap.bpf.c`): its frames pass only while this node owns the guest's group.

The program reads the filter's own lease and bitmaps. It stays on a tap when this process ends, and goes with the tap.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Container
from pathlib import Path

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Loaded, Map, kernel_error, load, open_pin

_OBJECT = Path(__file__).with_name("farm_tap.bpf.o")
_PROGRAM = "farm_tap_fence"
_DROPPED = 2
"""TC_ACT_SHOT."""
_ANY_FRAME = bytes(60)


class TapFence:
    """The fence of one guest, for the filter that is pinned in `pin_dir`. Raises KernelError and OSError."""

    def __init__(self, pin_dir: Path) -> None:
        self._pin_dir = pin_dir
        self._loaded: Loaded | None = None

    def cover(self, taps: Container[str], group: int) -> None:
        """Have the fence on those of the interfaces `taps` that exist, and let it follow the owner of `group`.

        Call it again and again: a traffic shaper may remove the fence, and an upgrade may replace the filter's maps.
        """
        loaded = self._loaded = self._current()
        loaded.maps["farm_tap_group"].write(0, struct.pack("=I", group))
        program = loaded.programs[_PROGRAM]
        for ifindex, tap in socket.if_nameindex():
            if tap not in taps:
                continue
            lib.farm_log_start()
            if lib.farm_ingress_program(ifindex) != program.identity()[0]:
                error = lib.farm_ingress_attach(program.fd, ifindex, ffi.new("int *"))
                if error < 0 and -error != errno.ENODEV:
                    raise kernel_error(tap, error, "the guest's fence cannot be attached")

    def is_open(self) -> bool:
        """Return whether the fence would let a frame pass now."""
        if self._loaded is None:
            return False
        return self._loaded.programs[_PROGRAM].run_xdp(_ANY_FRAME, at_tc=True).result != _DROPPED

    def close(self) -> None:
        """Release this process's handles. The taps stay fenced."""
        if self._loaded is not None:
            self._loaded.close()
            self._loaded = None

    def _current(self) -> Loaded:
        with open_pin(Map, self._pin_dir / "planes") as bitmaps, open_pin(Map, self._pin_dir / "lease") as lease:
            pinned = {"farm_planes": bitmaps, "farm_lease": lease}
            if self._loaded and all(self._loaded.maps[name].number() == pinned[name].number() for name in pinned):
                return self._loaded
            loaded = load(_OBJECT, pinned, (_PROGRAM,))
        self.close()
        return loaded
