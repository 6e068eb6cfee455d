# SPDX-License-Identifier: Apache-2.0
"""A module for the lab: an nginx of its own on each node, started by scripts as there is no systemd."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Mapping
from pathlib import Path

from farmd.host import cgroups
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.answers import ModuleData

PORT = 8081

_MODULE = f"""
[[vip]]
address = "{VIP}"

[[rule]]
port = {PORT}
affinity = "client-ip-port"

[[check]]
process = "nginx"
arguments = "master process.*@RUN@"

[[check]]
http = "http://{VIP}:{PORT}/health"
interval = "500ms"
"""

_CONFIGURATION = """
worker_processes 1;
pid pid;
error_log error.log;
events { worker_connections 4096; }
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    server {
        listen @PORT@; listen [::]:@PORT@;
        location /health {
            if (-e @RUN@/sick) { return 503; }
            if (-e @RUN@/backend-dead) { return 502; }
            return 200;
        }
        location / { add_header Farm-Connection @NODE@/; return 200 "@NODE@\\n"; }
    }
}
"""

_START = """#!/bin/sh
[ -e @RUN@/slow ] && sleep 20
[ -e @RUN@/broken ] && { echo "the disk is full"; exit 1; }
exec nginx -p @RUN@/ -c @RUN@/nginx.conf
"""

_STOP = """#!/bin/sh
[ "$1" = force ] || nginx -p @RUN@/ -c @RUN@/nginx.conf -s quit
"""


class LabModule:
    """The module `web` on every node of a farm."""

    def __init__(
        self, farm: Farm, extra: str = "", scripts: Mapping[str, str] | None = None, *, add: bool = True
    ) -> None:
        """Write it down on every node, while farmd is down; or, without `add`, leave that to `add_to`."""
        self.farm = farm
        self._extra = extra
        self._scripts = {"start_both": _START, "stop_both": _STOP, **(scripts or {})}
        self.nodes = [host.name for host in farm.lab.plan.serving]
        if not add:
            return
        for node in self.nodes:
            farm.lab.kill(node)
        for node in self.nodes:
            self._write(node)
        for node in self.nodes:
            farm.lab.start(node)
        farm.wait_serving(self.nodes, seconds=60)
        farm.wait("all serve the module", lambda: self.whole() and self.runs(), seconds=60)

    def add_to(self, node: str) -> None:
        """As `farmctl module add` does on one node, while the farm serves."""
        self._write(node)
        self.farm.lab.api(node).reload()

    def run_dir(self, node: str) -> Path:
        """Where its nginx has its files."""
        return self.farm.lab.plan.home(self.farm.lab.plan.host(node)) / "application"

    def data(self, node: str) -> ModuleData:
        """The module as farmd on `node` sees it."""
        return self.farm.lab.api(node).module("web").data

    def serving(self) -> set[str]:
        """Who has clients of the module, in the view of the first node."""
        return {node for node, buckets in self.farm.buckets(self.nodes[0], group="web").items() if buckets}

    def whole(self) -> bool:
        """Whether every node has clients of the module, and none says that it is unavailable."""
        shares = [
            share
            for member in self.farm.status(self.nodes[0])["members"]
            for share in member["groups"]
            if share["group"] == "web"
        ]
        return all(share["buckets"] and "hindrance" not in share for share in shares)

    def runs(self) -> bool:
        """Whether every node says that the application is well there."""
        return all(self.data(node)["readiness"] == "Ready" and self.data(node)["serving"] for node in self.nodes)

    def master(self, node: str) -> int:
        """The process number of its nginx."""
        return int((self.run_dir(node) / "pid").read_text() or 0)  # Empty while nginx writes it.

    def kill(self, node: str) -> None:
        """kill -9 of all of its processes at once."""
        path = Path(f"/proc/{self.master(node)}/cgroup").read_text().splitlines()[-1].removeprefix("0::")
        Path(f"{cgroups.mount()}{path}/cgroup.kill").write_text("1")

    def freeze(self, node: str) -> None:
        """SIGSTOP of its worker: the socket stays open, and nobody answers."""
        for task in Path(f"/proc/{self.master(node)}/task").glob("*/children"):
            for child in task.read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(child), signal.SIGSTOP)

    def _write(self, node: str) -> None:
        run = self.run_dir(node)
        folder = run.parent / "modules" / "web"
        (folder / "bin").mkdir(parents=True)
        run.mkdir()

        def fill(text: str) -> str:
            return text.replace("@RUN@", str(run)).replace("@NODE@", node).replace("@PORT@", str(PORT))

        (run / "nginx.conf").write_text(fill(_CONFIGURATION))
        (folder / "module.toml").write_text(fill(self._extra + _MODULE))
        for name, text in self._scripts.items():
            (folder / "bin" / name).write_text(fill(text))
            (folder / "bin" / name).chmod(0o755)
