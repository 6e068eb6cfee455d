# SPDX-License-Identifier: Apache-2.0
"""A command on a lab's whole server. A shell in a PID namespace plays the server's process 1."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from farmd.lab.servers import Server

pytestmark = pytest.mark.root

SHUTDOWN = "echo up; read go; kill -STOP -1; sleep 0.5; kill -CONT -1"
"""As systemd does it. The kernel kills what is left when process 1 ends."""


def test_an_open_command_does_not_keep_a_server_from_ending(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    boot = ["unshare", "--pid", "--fork", "--kill-child", "sh", "-c", f"[ $$ = 1 ] || exit; {SHUTDOWN}"]
    with subprocess.Popen(boot, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        assert host.stdout is not None
        assert host.stdout.readline() == b"up\n"
        first = subprocess.check_output(["pgrep", "-P", str(host.pid)])
        monkeypatch.setattr(Server, "pid", lambda _: int(first))
        server = Server("node1", "", tmp_path)
        assert server.run(["sh", "-c", "exit 7"]).returncode == 7
        with subprocess.Popen(server.command(["sh", "-c", "echo in; exec sleep 60"]), stdout=subprocess.PIPE) as opened:
            try:
                assert opened.stdout is not None
                assert opened.stdout.readline() == b"in\n"
                host.communicate(b"\n", timeout=20)
                assert opened.wait(20) != 0
            finally:
                opened.kill()
