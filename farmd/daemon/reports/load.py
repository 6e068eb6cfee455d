# SPDX-License-Identifier: Apache-2.0
"""This server's CPU load, memory use and disk use."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from farmd import __version__
from farmd.base.clock import utc_of_boot_ns
from farmd.daemon.runtime.controller import Controller, ControllerStatus
from farmd.model.answers import MachineData

_MEMORY = Path("/proc/meminfo")


class ServerLoad(Controller):
    """Reports the load, memory and disk of the whole server, for its page in the console."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__()
        self.name = "machine"
        self._state_dir = state_dir

    async def show(self) -> ControllerStatus:
        """Return this server's load, memory and disk use, as a list with one entry."""
        return ControllerStatus([self._read_machine_data()])

    def _read_machine_data(self) -> MachineData:
        memory = dict(line.split(":", 1) for line in _MEMORY.read_text().splitlines())
        disk = shutil.disk_usage(self._state_dir if self._state_dir.exists() else "/")
        return MachineData(
            up_since=utc_of_boot_ns(0),
            load=os.getloadavg()[0],
            cores=os.cpu_count() or 1,
            memory_bytes=_meminfo_bytes(memory["MemTotal"]),
            memory_used_bytes=_meminfo_bytes(memory["MemTotal"]) - _meminfo_bytes(memory["MemAvailable"]),
            disk_bytes=disk.total,
            disk_used_share=round(disk.used / (disk.used + disk.free), 3),
            version=__version__,
            kernel=os.uname().release,
        )


def _meminfo_bytes(text: str) -> int:
    """Convert a value of /proc/meminfo, such as "1024 kB", to bytes."""
    return int(text.split()[0]) << 10
