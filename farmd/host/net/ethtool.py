# SPDX-License-Identifier: Apache-2.0
"""What an interface's driver is and does by itself, as ethtool(8) shows it."""

from __future__ import annotations

import array
import fcntl
import socket
import struct

from farmd.base.lack import is_lack
from farmd.host.net.netlink import refused

_SIOCETHTOOL = 0x8946
_GET_DRIVER = 3
_DRIVER = struct.Struct("=I32s160x")
"""`struct ethtool_drvinfo`: the command, then the driver's name."""
_GSTRINGS, _GSSET_INFO, _GFEATURES, _GCHANNELS = 0x1B, 0x37, 0x3A, 0x3C
_SET_FEATURES = 4
_GET_FLAGS, _FLAG_LRO = 0x25, 1 << 15
_NAME_BYTES = 32
_ON_NOW = 2
"""The place of "active" among a block's four words: available, requested, active, never changed."""
GRO, TX_CHECKSUM = 0x2C, 0x17
"""ETHTOOL_SGRO and ETHTOOL_STXCSUM, for `switch`."""
_OLD_NAMES = {"rx-lro": "large-receive-offload"}


def driver_of(interface: str) -> str:
    """Return the name of the kernel driver of `interface`; "" if it does not say.

    Raises KernelError if farmd lacks descriptors or memory.
    """
    try:
        raw = _ask(interface, _DRIVER.pack(_GET_DRIVER, b""))
    except OSError as error:
        if is_lack(error):
            raise refused(f"interface {interface}", error.errno or 0) from error
        return ""
    name: bytes = _DRIVER.unpack(raw)[1]
    return name.rstrip(b"\0").decode(errors="replace")


def features(interface: str) -> dict[str, bool]:
    """Return whether each offload feature of `interface` is on, by the kernel's name, such as "rx-gro-hw".

    LRO is called "large-receive-offload".

    Empty if the interface is gone or its driver does not say.
    """
    try:
        names = _feature_names(interface)
        blocks = (len(names) + 31) // 32
        raw = _ask(interface, struct.pack("=II", _GFEATURES, blocks) + bytes(16 * blocks))
    except OSError:
        return {}
    active = [struct.unpack_from("=4I", raw, 8 + 16 * block)[_ON_NOW] for block in range(blocks)]
    return {
        _OLD_NAMES.get(name, name): bool(active[number // 32] >> number % 32 & 1)
        for number, name in enumerate(names)
        if name
    }


def has_lro(interface: str) -> bool:
    """Return whether large receive offload is on for `interface`. This is cheaper than `features`."""
    try:
        return bool(struct.unpack("=II", _ask(interface, struct.pack("=II", _GET_FLAGS, 0)))[1] & _FLAG_LRO)
    except OSError:
        return False


def receive_queues(interface: str) -> int | None:
    """Return on how many queues `interface` receives; None if its driver does not say."""
    try:
        raw = _ask(interface, struct.pack("=9I", _GCHANNELS, *[0] * 8))
    except OSError:
        return None
    *_maxima, receive, _transmit, _other, combined = struct.unpack("=9I", raw)
    return int(receive + combined) or None


def switch(interface: str, feature: int, on: bool) -> None:
    """Switch a `feature` of `interface`, `GRO` or `TX_CHECKSUM`, on or off. Raises OSError if the driver refuses."""
    _ask(interface, struct.pack("=II", feature, on))


def _feature_names(interface: str) -> list[str]:
    """Return the kernel's names of the offload features of `interface`, in the order of their bits."""
    raw = _ask(interface, struct.pack("=IIQI", _GSSET_INFO, 0, 1 << _SET_FEATURES, 0))
    count = struct.unpack_from("=I", raw, 16)[0]
    raw = _ask(interface, struct.pack("=III", _GSTRINGS, _SET_FEATURES, count) + bytes(_NAME_BYTES * count))
    texts = (raw[12 + _NAME_BYTES * number :][:_NAME_BYTES] for number in range(count))
    return [text.split(b"\0")[0].decode(errors="replace") for text in texts]


def _ask(interface: str, command: bytes) -> bytes:
    """Send the ethtool ioctl `command` for `interface`, and return its buffer as the kernel has filled it in."""
    buffer = array.array("B", command)
    request = struct.pack("16sP", interface.encode(), buffer.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
        fcntl.ioctl(ask, _SIOCETHTOOL, request)
    return buffer.tobytes()
