# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/packet/test_sessions.py` shares with other tests."""

from __future__ import annotations

QUIC, OTHER = 443, 5000

QUIC_ANSWERED = b"\xc3\0\0\0\1\x08server's\x04mine\0\x44\x4c" + bytes(1100) + b"\xe3\0\0\0\1" + bytes(60)
"""An Initial packet that acknowledges the server's, and a Handshake packet behind it."""
PROTOCOLS = {
    "quic": (QUIC, b"\xc3\0\0\0\1" + bytes(1195), b"\x43" + bytes(30)),
    "quic, handshake": (QUIC, b"\xc3\0\0\0\1" + bytes(1195), b"\xe3\0\0\0\1" + bytes(60)),
    "quic, handshake behind an answer": (QUIC, b"\xc3\0\0\0\1" + bytes(1195), QUIC_ANSWERED),
    "quic 2": (QUIC, b"\xd3\x6b\x33\x43\xcf" + bytes(1195), b"\xf3\x6b\x33\x43\xcf" + bytes(60)),
    "dtls": (OTHER, b"\x16\xfe\xff" + bytes(10) + b"\1" + bytes(60), b"\x17\xfe\xfd\0\1" + bytes(30)),
    "dtls, handshake": (OTHER, b"\x16\xfe\xfd" + bytes(10) + b"\1" + bytes(60), b"\x16\xfe\xfd" + bytes(60)),
    "wireguard": (OTHER, b"\1" + bytes(147), b"\4" + bytes(31)),
    "wireguard, the server began": (OTHER, b"\1" + bytes(147), b"\2" + bytes(91)),
}
"""The VIP's port, the first datagram of a session, and a later one."""
