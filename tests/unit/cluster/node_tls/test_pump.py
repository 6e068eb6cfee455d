# SPDX-License-Identifier: Apache-2.0
"""The thread that carries the checksum engine's bytes over TLS ends, whatever the peer does."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.cluster.node_tls import tls
from farmd.cluster.node_tls.keys import Keys, make, node_name


def _send_until_full(sock: socket.socket, keys: Keys, full: socket.socket) -> int:
    sent = 0
    with tls.pumped(sock, keys, node_name(2), server=False) as plain:
        plain.settimeout(0.3)
        with contextlib.suppress(TimeoutError):
            while True:
                sent += plain.send(bytes(65536))
        full.send(b".")
    return sent


@pytest.mark.parametrize("reads_again", [False, True])
def test_the_last_bytes_reach_a_slow_peer_and_a_frozen_peer_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads_again: bool
) -> None:
    monkeypatch.setattr(tls, "_LAST_BYTES_S", 15 if reads_again else 0.01)
    one, two = (Keys(folder) for folder in make(tmp_path / "keys", "db")[:2])
    (here, there), (tell, told) = socket.socketpair(), socket.socketpair()
    with tell, told, ThreadPoolExecutor(1) as pool:
        sending = pool.submit(_send_until_full, here, one, tell)
        with tls.secured(there, two, node_name(1), server=True) as peer:
            told.settimeout(30)
            told.recv(1)
            received = sum(map(len, iter(lambda: peer.recv(65536), b""))) if reads_again else 0
            assert (sending.result(timeout=20) == received) is reads_again
