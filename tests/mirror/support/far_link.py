# SPDX-License-Identifier: Apache-2.0
"""Links with a delay. Not every kernel has netem, so a process carries the packets of tun devices."""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from farmd.base.files.handles import scoped

MTU = 65000
"""Few large packets keep the carrier's own time small."""
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001


def open_device(name: str) -> int:
    """Make a tun device, which lasts as long as the descriptor."""
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
    return fd


@contextmanager
def carrying(round_trip_ms: float, *fds: int) -> Iterator[None]:
    """Carry packets between two devices. A single device gets its own back, with their addresses swapped."""
    command = ["chrt", "--fifo", "1", sys.executable, "-P", __file__, str(round_trip_ms / 2000), *map(str, fds)]
    with subprocess.Popen(command, pass_fds=fds) as carrier:
        try:
            yield
        finally:
            carrier.kill()


@contextmanager
def reflecting(round_trip_ms: float, number: int) -> Iterator[tuple[str, str]]:
    """Give a near and a far address. Whoever connects to the far one reaches the near one, by a delayed link."""
    device, near, far = f"farlink{number}", f"198.18.{number}.1", f"198.18.{number}.2"
    with ExitStack() as held:
        fd = held.enter_context(scoped(open_device(device)))
        commands = f"address add {near} peer {far} dev {device}\nlink set {device} up mtu {MTU}\n"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        held.enter_context(carrying(round_trip_ms, fd))
        yield near, far


def connected_far(near: str, far: str) -> tuple[socket.socket, socket.socket]:
    """The two ends of a TCP connection through `reflecting`."""
    with socket.create_server((near, 0)) as server:
        client = socket.create_connection((far, server.getsockname()[1]))
        accepted, _ = server.accept()
    return client, accepted


def _carry(delay_s: float, fds: list[int]) -> None:
    targets = dict(zip(fds, reversed(fds), strict=True))
    waiting: deque[tuple[float, int, bytes]] = deque()
    while True:
        while waiting and waiting[0][0] <= time.monotonic():
            with suppress(OSError):  # The device is down.
                os.write(*waiting.popleft()[1:])
        wait_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for fd in select.select(fds, [], [], wait_s)[0]:
            packet = os.read(fd, 1 << 16)
            if packet[0] >> 4 != 4:
                continue
            if targets[fd] == fd:  # No checksum depends on the order of the two addresses.
                packet = b"".join((packet[:12], packet[16:20], packet[12:16], packet[20:]))
            waiting.append((time.monotonic() + delay_s, targets[fd], packet))


if __name__ == "__main__":
    _carry(float(sys.argv[1]), list(map(int, sys.argv[2:])))
