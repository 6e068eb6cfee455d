# SPDX-License-Identifier: Apache-2.0
"""Starts farmd's programs without importing them anew: a server has imported one, and forks for each start.

Most of the time of a test on real processes would be Python's imports. Each start is still a process of its own, with
its arguments, environment, descriptors and network namespace. It differs in two things: it is no child of the test,
and /proc shows the server's command line.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Any

from farmd.base import libc

PRELOADED = {
    "farmd.interfaces.cli": (
        "farmd.interfaces.cli.main",
        "farmd.interfaces.cli.command_line",
        "farmd.interfaces.cli.mirror.commands",
        "farmd.client",
    ),
    "farmd.daemon": ("farmd.daemon.main", "farmd.config.mirror.schema"),
    "farmd.mirror.node.worker": ("farmd.mirror.node.worker",),
}
"""The programs that have a server, and what it imports."""
_ROOT = Path(__file__).parents[1]
_CLONE_NEWNET = 0x40000000
_MOST_BYTES, _MOST_FDS = 1 << 17, 16
_USUAL_ENVIRONMENT = dict(os.environ)
_servers: dict[str, socket.socket] = {}
_lock = threading.Lock()


class Forked:
    """A process that a server has forked, with those methods of `subprocess.Popen` that end it or wait for it."""

    def __init__(self, news: socket.socket) -> None:
        self._news = news
        self.pid = int(news.recv(32))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            waiting = select.poll()
            waiting.register(self._news, select.POLLIN)
            if not waiting.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
            with self._news:
                self.returncode = int(self._news.recv(32) or -signal.SIGKILL)  # Empty if its parent was killed.
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = Forked | subprocess.Popen[bytes]


def start(
    module: str,
    *arguments: str,
    netns: str = "",
    env: Mapping[str, str] | None = None,
    stdout: IO[Any] | int = 1,
    stderr: IO[Any] | int = 2,
    pass_fds: Sequence[int] = (),
    within: Sequence[str] = (),
) -> Process:
    """As `python -m MODULE ARGUMENTS`, with `env` added to the environment. `within` is a command that runs it.

    It is a new Python if a fork would not do: a test has set what acts at a start, such as PYTHONPATH or LD_PRELOAD.
    """
    environment = {**os.environ, **(env or {})}
    if within or module not in PRELOADED or _read_at_start(environment) != _read_at_start(_USUAL_ENVIRONMENT):
        enter = ["nsenter", f"--net=/run/netns/{netns}"] if netns else []
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, (environment.get("PYTHONPATH"), str(_ROOT))))
        command = [*enter, *within, sys.executable, "-m", module, *arguments]
        return subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, pass_fds=pass_fds
        )
    streams = [each if isinstance(each, int) else each.fileno() for each in (stdout, stderr)]
    request = {"arguments": arguments, "netns": netns, "env": environment, "cwd": os.getcwd(), "fds": [1, 2, *pass_fds]}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        socket.send_fds(_server(module), [json.dumps(request).encode()], [theirs.fileno(), *streams, *pass_fds])
    return Forked(ours)


def run(module: str, *arguments: str, timeout_s: float, **options: Any) -> subprocess.CompletedProcess[str]:
    """As `start`, to its end and with its output. Raises subprocess.TimeoutExpired."""
    # In memory: tests fill and freeze disks.
    with tempfile.TemporaryFile("w+", dir="/dev/shm") as stdout, tempfile.TemporaryFile("w+", dir="/dev/shm") as stderr:
        process = start(module, *arguments, stdout=stdout, stderr=stderr, **options)
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
            process.wait()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess([module, *arguments], code, stdout.read(), stderr.read())


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    prefixes = ("PYTHON", "LD_", "MALLOC_")
    return {name: value for name, value in environment.items() if value and name.startswith(prefixes)}


def _server(module: str) -> socket.socket:
    """The connection to the server of `module`, which ends with this process."""
    with _lock:
        if module not in _servers:
            _servers[module], theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, "-m", __name__, module, str(theirs.fileno())]
                options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "pass_fds": [theirs.fileno()]}
                atexit.register(subprocess.Popen(command, cwd=_ROOT, env=_USUAL_ENVIRONMENT, **options).wait)
            atexit.register(_servers[module].close)
        return _servers[module]


def _serve(module: str, requests: socket.socket) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C the test still waits for its processes.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for name in PRELOADED[module]:
        import_module(name)
    if module in PRELOADED[module]:
        del sys.modules[module]  # It runs again, as `__main__`.
    gc.freeze()  # Else each fork's first collection copies all pages.
    while True:
        request, fds, _, _ = socket.recv_fds(requests, _MOST_BYTES, _MOST_FDS)
        if not request:
            return
        if os.fork() == 0:
            requests.close()
            _fork_and_report(fds)
            _become(module, json.loads(request), fds[1:])
            return
        for fd in fds:
            os.close(fd)


def _fork_and_report(fds: list[int]) -> None:
    """Returns in a child. The parent sends its process id to the first of `fds`, and then its exit code."""
    news, *given = fds
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if (pid := os.fork()) == 0:
        os.close(news)
        return
    try:
        for fd in given:
            os.close(fd)
        os.write(news, b"%d" % pid)
        os.write(news, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def _become(module: str, request: dict[str, Any], fds: list[int]) -> None:
    # A descriptor may have arrived under the number that another one needs.
    apart = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(request["fds"]) + 1) for fd in fds]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(apart, request["fds"], strict=True):
        os.dup2(fd, number)
        os.close(fd)
    if request["netns"]:
        with open(f"/run/netns/{request['netns']}", "rb") as namespace:
            libc.call("setns", namespace.fileno(), _CLONE_NEWNET)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.argv[1:] = request["arguments"]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _serve(sys.argv[1], socket.socket(fileno=int(sys.argv[2])))
