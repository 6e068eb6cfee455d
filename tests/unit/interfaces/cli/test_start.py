# SPDX-License-Identifier: Apache-2.0
"""farmctl just after `systemctl start farmd`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from farmd.interfaces.cli import session


@pytest.mark.parametrize(("status", "asked"), [(0, 3), (3, 1)], ids=["active", "inactive"])
def test_farmctl_waits_for_the_socket_only_at_first_and_while_the_unit_is_active(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, asked: int
) -> None:
    socket, calls, systemctl = tmp_path / "api.sock", tmp_path / "calls", tmp_path / "systemctl"
    systemctl.write_text(f'#!/bin/sh\necho "$@" >>{calls}\n[ $(wc -l <{calls}) = 3 ] && touch {socket}\nexit {status}')
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(session, "DEFAULT_SOCKET", socket)

    session.Session(tmp_path / "of-a-lab.sock").client()
    for _ in range(2):
        session.Session(socket).client()
        socket.unlink(missing_ok=True)

    assert calls.read_text().splitlines() == ["is-active farmd.service"] * asked
