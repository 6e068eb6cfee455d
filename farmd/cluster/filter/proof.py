# SPDX-License-Identifier: Apache-2.0
"""Proves with real frames that fence and filter act on an interface (`ebpf/proof.h`).

The fence must drop a marked frame, and the kernel tells its sender so. The filter must stamp a frame of a type of its
own. The fence turns such a frame around for a filter behind the driver. One in a driver sees only what comes by the
wire, so the nodes also send these frames to each other. A frame that does not come proves nothing.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from farmd.base.net.packet_socket import PacketSocket
from farmd.cluster.filter._libbpf import lib

_TYPE = int(lib.FARM_PROOF_TYPE)
_UNSTAMPED = struct.pack("=II", lib.FARM_PROOF_MAGIC, 0)
"""struct farm_proof."""
_STAMP = slice(18, 22)
_HEADERS = {0x0800: b"\x45\0\0\x14", 0x86DD: b"\x60"}
"""How IPv4 and IPv6 begin. A filter before the fence may act on one of them alone. The rest is zeros: no addresses."""
_FRAME_BYTES = 60
_AT_ONCE = 512


class Proofs:
    """Sends and receives test frames on all interfaces of this network namespace."""

    def __init__(self) -> None:
        """Open the packet sockets for the test frames. Raises OSError."""
        self._wire = PacketSocket(_TYPE)
        self._marked = PacketSocket()
        self._marked.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, lib.FARM_PROOF_MARK)

    def bypasses_fence(self, interface: str, mac: bytes) -> bool:
        """Return whether IP packets leave `interface` unseen by the fence. False while it is down or gone.

        The frames are for `mac`, the interface's own address, so that a switch passes them on to nobody.
        """
        return any(self._send_marked(interface, _frame(mac, mac, kind, header)) for kind, header in _HEADERS.items())

    def ask_own_filter(self, interface: str, mac: bytes) -> None:
        """Send a test frame that the fence turns around towards this node's own filter.

        Not for native mode: a filter in the driver would miss the frame.
        """
        self._send_marked(interface, _frame(mac, mac, _TYPE, _UNSTAMPED))

    def ask_peers_filters(self, interface: str, mac: bytes, peers: Iterable[bytes]) -> None:
        """Send a test frame to each MAC address in `peers`, at which clients reach the other nodes."""
        for peer in peers:
            with suppress(OSError):
                self._wire.sendto(_frame(peer, mac, _TYPE, _UNSTAMPED), (interface, _TYPE))

    def read_stamps(self) -> dict[str, bool]:
        """Read the test frames that have arrived, and return by interface name whether the filter has stamped any.

        False means that frames came but passed the filter unseen. Interfaces without a frame are left out.
        """
        stamped: dict[str, bool] = {}
        with suppress(BlockingIOError):
            for _ in range(_AT_ONCE):
                frame, (interface, *_) = self._wire.recvfrom(_FRAME_BYTES)
                if frame[14:18] == _UNSTAMPED[:4]:
                    stamped[interface] = stamped.get(interface, False) or any(frame[_STAMP])
        return stamped

    def close(self) -> None:
        """Close the packet sockets."""
        self._wire.close()
        self._marked.close()

    def _send_marked(self, interface: str, frame: bytes) -> bool:
        """Send a marked test `frame` on `interface`. Returns False if it was dropped, or the interface is down."""
        try:
            self._marked.sendto(frame, (interface, int.from_bytes(frame[12:14], "big")))
        except OSError as error:
            if error.errno not in (errno.ENOBUFS, errno.ENETDOWN, errno.ENODEV, errno.ENXIO, errno.EAGAIN):
                raise
            return False
        return True


def _frame(to: bytes, sender: bytes, kind: int, payload: bytes) -> bytes:
    """Build an Ethernet frame of the EtherType `kind`, padded to the minimum length."""
    return (to + sender + kind.to_bytes(2, "big") + payload).ljust(_FRAME_BYTES, b"\0")
