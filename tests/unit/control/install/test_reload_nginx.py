# SPDX-License-Identifier: Apache-2.0
"""The reload of a shared path fails unless nginx takes its settings. nginx is real; systemctl is a stand-in."""

import os
import socket
import subprocess
import time
from pathlib import Path

from farmd.control.install import layout

SCRIPT = layout.FILES[layout.HOME / "reload-nginx"]
SYSTEMCTL = (
    '#!/bin/sh\nif [ "$1" = show ]; then echo "$MASTER"; elif [ "$MASTER" != 0 ]; then kill -HUP "$MASTER"; fi\n'
)


def reload(folder: Path, master: int, seconds: int) -> int:
    (folder / "systemctl").write_text(SYSTEMCTL)
    (folder / "systemctl").chmod(0o755)
    environment = {"PATH": f"{folder}:{os.defpath}", "MASTER": str(master)}
    return subprocess.run([SCRIPT, "nginx", str(seconds)], env=environment, check=False).returncode


def test_it_succeeds_where_nginx_is_stopped(tmp_path: Path) -> None:
    assert reload(tmp_path, 0, 1) == 0


def test_it_fails_if_another_program_has_a_new_port(tmp_path: Path) -> None:
    settings, log = tmp_path / "nginx.conf", tmp_path / "log"
    settings.write_text(head := f"daemon off; pid {tmp_path}/pid; error_log {log} notice; events {{}}\n")
    log.touch()
    with (
        subprocess.Popen(["/usr/sbin/nginx", "-c", settings]) as nginx,
        socket.create_server(("127.0.0.1", 0)) as other,
    ):
        try:
            deadline_s = time.monotonic() + 30
            while "start worker process " not in log.read_text():
                assert time.monotonic() < deadline_s
                time.sleep(0.02)
            assert reload(tmp_path, nginx.pid, 30) == 0

            listen = f"listen 127.0.0.1:{other.getsockname()[1]};"
            settings.write_text(f"{head}http {{ access_log off; server {{ {listen} }} }}\n")
            assert reload(tmp_path, nginx.pid, 1) == 1
        finally:
            nginx.terminate()
