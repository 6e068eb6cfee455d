# SPDX-License-Identifier: Apache-2.0
"""What farmd costs while nothing happens: 50 modules with 4 checks each, looked at as often as by default.

    sudo .venv/bin/python -m bench.cost.modules [--modules 50] [--seconds 60]

The keepers are those of the daemon, in a process that does nothing else. Its CPU time and memory are counted; the web
server that is looked at is another process.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import resource
import sys
import tempfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from bench.report import publish, table
from farmd.config.module.reader import parse_module
from farmd.config.module.values import OtherModule
from farmd.modules.outside import DaemonCalls
from farmd.modules.supervisor import ModuleSupervisor

CPU_GOAL_PERCENT = 3.0
MEMORY_GOAL_MB = 150.0
_WARM_UP_S = 8.0

_MODULE = """
[[check]]
tcp = "127.0.0.1:{port}"
[[check]]
http = "http://127.0.0.1:{port}/"
[[check]]
process = "python.*"
arguments = "bench.cost.modules"
[[check]]
address = "127.0.0.1"
"""


class _Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "3")
        self.end_headers()
        self.wfile.write(b"ok\n")

    def log_message(self, *_: object) -> None:
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


def _serve(ports: multiprocessing.Queue[int]) -> None:
    server = _Server(("127.0.0.1", 0), _Page)
    ports.put(server.server_port)
    server.serve_forever()


async def _keep(count: int, port: int, seconds: float, folder: Path) -> tuple[float, int]:
    """The share of a core in percent, and how many of the modules were well at the end."""
    outside = DaemonCalls(
        lambda *_: None, lambda *_: None, lambda *_, **__: None, OtherModule, str, folder / "api.sock"
    )
    keepers = []
    for number in range(count):
        path = folder / f"m{number}" / "module.toml"
        path.parent.mkdir()
        keepers.append(ModuleSupervisor(parse_module(_MODULE.format(port=port), path), path.parent / "state", outside))
    await asyncio.gather(*(keeper.begin() for keeper in keepers))
    await asyncio.sleep(_WARM_UP_S)
    before = _cpu_s()
    await asyncio.sleep(seconds)
    used = _cpu_s() - before
    well = sum(keeper.serving is True for keeper in keepers)
    for keeper in keepers:
        keeper.end()
    return 100 * used / seconds, well


def _cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modules", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=60.0)
    arguments = parser.parse_args()
    ports: multiprocessing.Queue[int] = multiprocessing.Queue()
    server = multiprocessing.Process(target=_serve, args=(ports,), daemon=True)
    server.start()
    with tempfile.TemporaryDirectory() as folder:
        cpu, well = asyncio.run(_keep(arguments.modules, ports.get(), arguments.seconds, Path(folder)))
    server.terminate()
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(table(("MODULES", "WELL", "% OF A CORE", "MB"), [(arguments.modules, well, round(cpu, 2), round(memory, 1))]))
    figures = {"modules": arguments.modules, "well": well, "cpu_percent": round(cpu, 2), "memory_mb": round(memory, 1)}
    publish("modules", figures)
    sys.exit(well < arguments.modules or cpu > CPU_GOAL_PERCENT or memory > MEMORY_GOAL_MB)


if __name__ == "__main__":
    main()
