# SPDX-License-Identifier: Apache-2.0
"""Frames at full speed from many clients, without a sender that would build a socket buffer for each.

An XDP program (live.bpf.c) makes a burst of every frame that it gets and hands all of them to a cable, as a
network card's driver would. What the receiver saves by deciding before there is a socket buffer can be seen only so.
The kernel has BPF_F_TEST_XDP_LIVE_FRAMES for this, but some machines refuse it, even to root.
"""

from __future__ import annotations

import shutil
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.net.checksum import internet_checksum
from farmd.filter.kernel import FilterLink, Loaded, Program, load
from tests.unit.namespaces import Namespace

CLIENTS = 65536
"""How many clients a load has, as in live.bpf.c: more than a first-level cache holds."""
BURST = 100
"""Frames made of one, as in live.bpf.c. A cable holds 256."""
SOURCE = Path(__file__).with_name("live.bpf.c")
_NATIVE = 1 << 2
"""XDP_FLAGS_DRV_MODE in <linux/if_link.h>."""
_HEAD = struct.Struct("=III")
"""What `struct load` begins with: next client, sums."""
_TARGET = struct.Struct("=Ii")
"""struct bpf_devmap_val in <linux/bpf.h>: interface, program."""
_IP_AT, _TCP_AT, _TCP_END = 14, 34, 54


class Sender:
    """Sends from one namespace to one cable after another. Leaving it as a context unloads it."""

    def __init__(self, hub: Namespace) -> None:
        self._hub = hub
        self._loaded = _load()
        self._memory = self._loaded.maps["farm_load"].memory()
        hub.ip("link add feed0 type veth peer name feed1")
        for end in ("feed0", "feed1"):
            hub.ip(f"link set {end} up")
        self._feed = hub.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, 0)
        self._feed.bind(("feed0", 0))
        index = hub.run(socket.if_nametoindex, "feed1")
        self._link = hub.run(FilterLink.create, self._loaded.programs["farm_multiply"], index, _NATIVE)

    @property
    def bare_drop(self) -> Program:
        """The receiver that looks at nothing and drops everything."""
        return self._loaded.programs["farm_bare_drop"]

    def send(self, ifindex: int, frame: bytes, clients: bytes, count: int) -> int:
        """Send `frame` `count` times from `clients` in turn; the nanoseconds that one took, receiver's part included.

        `ifindex`: the sending end of a cable in the sender's namespace. The receiver works on this thread's CPU, before
        the system call for a burst returns. `clients`: CLIENTS IPv4 addresses, packed. `count`: whole bursts.
        """
        if len(clients) != 4 * CLIENTS or count % BURST:
            raise ValueError(f"a load has {CLIENTS} clients and whole bursts of {BURST}")
        head = _HEAD.pack(0, *fixed_sums(frame))
        self._memory[: len(head)] = head
        self._memory[len(head) : len(head) + len(clients)] = clients
        return self._hub.run(self._send, ifindex, frame, count)

    def _send(self, ifindex: int, frame: bytes, count: int) -> int:
        target = _TARGET.pack(ifindex, self._loaded.programs["farm_address"].fd)
        for place in range(BURST):
            self._loaded.maps["farm_copies"].write(place, target)
        started_ns = time.monotonic_ns()
        for _ in range(count // BURST):
            self._feed.send(frame)
        return (time.monotonic_ns() - started_ns) // count

    def __enter__(self) -> Sender:
        return self

    def __exit__(self, *_: object) -> None:
        self._link.close()
        self._feed.close()
        self._memory.close()
        self._loaded.close()


def fixed_sums(frame: bytes) -> tuple[int, int]:
    """The sums (RFC 1071) over what does not change in an IPv4 TCP frame without options: header, and segment.

    Without client and checksums, and in the order of bytes in which this machine adds.
    """
    ip, tcp = bytearray(frame[_IP_AT:_TCP_AT]), bytearray(frame[_TCP_AT:_TCP_END])
    ip[10:16] = bytes(6)  # its checksum and the client
    tcp[16:18] = bytes(2)
    pseudo = ip[16:20] + struct.pack(">HH", ip[9], len(tcp))
    return _folded(ip), _folded(pseudo + tcp)


def _folded(data: bytearray) -> int:
    return socket.htons(internet_checksum(bytes(data)) ^ 0xFFFF)


def packed(clients: Sequence[int]) -> bytes:
    """IPv4 addresses as they lie in packets."""
    return struct.pack(f">{len(clients)}I", *clients)


def _load() -> Loaded:
    clang = shutil.which("clang")
    if clang is None:
        raise FarmError("the sender of frames", "clang is missing", "Install it: apt-get install clang")
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder) / "live.bpf.o"
        command = [clang, "-O2", "-g", "-target", "bpf", "-mcpu=v3", "-Wall", "-Werror", "-c", str(SOURCE)]
        # Debian keeps <asm/types.h> there.
        command += [f"-I{path.parent.parent}" for path in Path("/usr/include").glob("*-linux-gnu/asm/types.h")][:1]
        subprocess.run([*command, "-o", str(target)], check=True)
        return load(target, {}, ("farm_multiply", "farm_address", "farm_bare_drop"))
