# SPDX-License-Identifier: Apache-2.0
"""Nodes of a mirror on this machine's loopback, each of which runs the farmd of some commit."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from farmd.base import libc
from farmd.client import Client
from farmd.control.operations.progress import wait_until
from tests.mirror.support.nodes import command_for

TODAY = Path(__file__).parents[3]
FIRST = "a8d736c1"
"""Its mirrors need no farmd, and its commands have other names."""
_MISSING_CALLS = f"""
import os as _os, runpy as _runpy, signal as _signal

if not hasattr(_os, "pidfd_open"):
    _calls = _runpy.run_path({libc.__file__!r})
    _os.pidfd_open = lambda pid, _flags=0: _calls["pidfd_open"](pid)
    _os.memfd_create, _signal.pidfd_send_signal = _calls["memfd_create"], _calls["pidfd_send_signal"]
"""
"""Earlier releases need these calls, which a portable build of Python lacks."""


def built_tree(commit: str) -> Path:
    """That commit's files, with its C built."""
    tree = TODAY / ".build" / commit
    if not (tree / "built").exists():
        tree.mkdir(parents=True, exist_ok=True)
        files = subprocess.run(["git", "archive", commit], cwd=TODAY, capture_output=True, check=True).stdout
        subprocess.run(["tar", "-x"], cwd=tree, input=files, check=True)
        subprocess.run([sys.executable, "cext/build.py"], cwd=tree, check=True)
        with (tree / "farmd/__init__.py").open("a") as package:
            package.write(_MISSING_CALLS)
        (tree / "built").touch()
    return tree


def python(tree: Path, *words) -> dict:
    """Arguments for `subprocess`, to run a module of the farmd in `tree`."""
    environment = os.environ | {"PYTHONPATH": str(tree)}
    return {"args": [sys.executable, "-m", *map(str, words)], "cwd": tree, "env": environment}


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return f"127.0.0.1:{taken.getsockname()[1]}"


class Node:
    """One node, which runs the farmd in `tree`."""

    def __init__(self, home: Path, tree: Path) -> None:
        self.home, self.tree, self.address, self.data = home, tree, free_address(), home / "data"
        for name in ("data", "wal"):
            (home / name).mkdir(parents=True)

    @contextmanager
    def _farmd(self) -> Iterator[Path]:
        """The socket of a farmd outside any cluster, which keeps this node's mirror. The agent outlives it."""
        (self.home / "state").mkdir(mode=0o700, exist_ok=True)
        with TemporaryDirectory(prefix="farmd-") as folder:
            config, api = Path(folder, "farm.toml"), Path(folder, "api.sock")
            config.write_text('[node]\napi_socket = "api.sock"\nstate_dir = "."\n')
            Path(folder, "mirrors").symlink_to(self.home / "state")
            with subprocess.Popen(**python(self.tree, "farmd.daemon", "--config", config)) as farmd:
                try:
                    assert wait_until(api.exists, 60)
                    yield api
                finally:
                    farmd.terminate()

    def _farmctl(self, *words) -> subprocess.CompletedProcess:
        module = "farmd.cli" if (self.tree / "farmd/cli/__main__.py").exists() else "farmd.interfaces.cli"
        command = python(self.tree, module, "--json", *words)
        return subprocess.run(**command, capture_output=True, text=True, check=False)

    def run(self, verb: str, *words) -> subprocess.CompletedProcess:
        if self.tree.name == FIRST:
            return self._farmctl("mirror", verb, "db", *words, "--state", self.home / "state")
        with self._farmd() as api:
            return self._farmctl("--socket", api, *command_for(verb), "db", *words)

    def status(self) -> dict:
        if self.tree.name == FIRST:
            return self.do("status")
        with self._farmd() as api:
            return Client(api, 60).mirror("db").data

    def do(self, verb: str, *words) -> dict:
        done = self.run(verb, *words)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)["data"]

    def wait(self, is_so) -> dict:
        end = time.monotonic() + 60
        while not is_so(status := self.status()):
            assert time.monotonic() < end, status
        return status


def in_sync(status: dict) -> bool:
    return status["in_sync"]
