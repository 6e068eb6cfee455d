# SPDX-License-Identifier: Apache-2.0
"""The helper that connects farmd to a routing daemon's socket."""

from __future__ import annotations

import errno
import socket
from pathlib import Path

import pytest

from farmd.host import routing_daemons, systemd


def test_the_helper_hands_over_its_connection_or_its_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "present", lambda: False)
    path = tmp_path / "ctl"
    with socket.socket(socket.AF_UNIX) as daemon, socket.socket(socket.AF_UNIX) as line:
        line.settimeout(30)
        daemon.bind(str(path))
        assert routing_daemons._connect_as_root(line, path) == errno.ECONNREFUSED

        daemon.listen()
        assert routing_daemons._connect_as_root(line, path) == 0
        with daemon.accept()[0] as accepted:
            accepted.sendall(b"ready")
            assert line.recv(5) == b"ready"
