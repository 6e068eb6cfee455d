# SPDX-License-Identifier: Apache-2.0
"""A primary and a secondary on this machine, each an engine process of its own, joined by TCP over loopback."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.net.rpc_format import answer_or_error, request_line
from farmd.mirror.activitylog import journal_file
from tests import forkserver
from tests.support.readable import readable

DEADLINE_S = 60.0
MIRROR = bytes(range(16))


class EngineError(Exception):
    """What the engine answered instead of a result."""


class EngineProcess:
    """`python -m farmd.mirror.node.worker`, or another such module, and our end of its control socket."""

    def __init__(self, *inherited: int, module: str = "farmd.mirror.node.worker") -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            control = theirs.fileno()
            self.process = forkserver.start(module, "--control", str(control), pass_fds=[control, *inherited])
        self.control = ours
        self.events: list[dict[str, Any]] = []
        self._last, self._unread = 0, b""

    def _read(self, timeout_s: float) -> dict[str, Any] | None:
        while b"\n" not in self._unread:
            if not readable([self.control], timeout_s):
                return None
            if not (data := self.control.recv(1 << 16)):
                raise EngineError("the engine is gone")
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        message: dict[str, Any] = json.loads(line)
        return message

    def do(self, verb: str, *fds: int, **order: Any) -> dict[str, Any]:
        """One order and its answer; events that come meanwhile are kept."""
        self._last += 1
        socket.send_fds(self.control, [request_line(verb, self._last, order, len(fds))], list(fds))
        end = time.monotonic() + DEADLINE_S
        while (left := end - time.monotonic()) > 0:
            answer = self._read(left)
            if answer is not None and "event" in answer:
                self.events.append(answer["event"])
            elif answer is not None and answer["n"] == self._last:
                if isinstance(refusal := answer_or_error(answer), FarmError):
                    raise EngineError(str(refusal))
                return answer
        raise EngineError(f"no answer to {verb}")

    def wait_for(self, event: str, timeout_s: float = DEADLINE_S) -> dict[str, Any]:
        """The next event of this name, also one that came before."""
        return self.wait_for_any(event, timeout_s=timeout_s)

    def wait_for_any(self, *names: str, timeout_s: float = DEADLINE_S) -> dict[str, Any]:
        """The next event of one of these names."""
        end = time.monotonic() + timeout_s
        while True:
            for index, each in enumerate(self.events):
                if each["type"] in names:
                    return self.events.pop(index)
            message = self._read(max(0.0, end - time.monotonic()))
            if message is None:
                raise EngineError(f"no event {names} within {timeout_s} s; had {self.events[-5:]}")
            self.events.append(message["event"])

    def kill(self) -> None:
        """As a crash would end it."""
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def close(self) -> None:
        """The engine unmounts by force and ends when its control socket closes."""
        self.control.close()
        try:
            self.process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            self.kill()


def stop(pid: int) -> None:
    """Stop a process, and wait until each of its threads stands still: the signal alone only begins that."""
    os.kill(pid, signal.SIGSTOP)
    end = time.monotonic() + DEADLINE_S
    while True:
        with suppress(FileNotFoundError, ProcessLookupError):  # A thread has just ended.
            if all(") T " in (task / "stat").read_text() for task in Path(f"/proc/{pid}/task").iterdir()):
                return
        assert time.monotonic() < end, f"process {pid} does not stop"
        time.sleep(0.002)


def connected() -> tuple[socket.socket, socket.socket]:
    """The two ends of a TCP connection over loopback."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        accepted, _ = server.accept()
    return client, accepted


class Pair:
    """Directories `backing` (mounted at `mount`) and `copy` under one scratch folder, and the engines for them."""

    def __init__(self, folder: Path | None = None, copies: Path | None = None, **settings: Any) -> None:
        self.base = Path(tempfile.mkdtemp(prefix="mirrorfs-", dir=folder))
        self.base.chmod(0o755)
        self.backing, self.mount = self.base / "backing", self.base / "mount"
        self.copy = (copies or self.base) / "copy"
        for each in (self.backing, self.mount, self.copy):
            each.mkdir()
        self.journal = self.base / "journal"
        self.settings = settings
        self.stream_id = 100
        self.primary = EngineProcess()
        self.secondary = EngineProcess()

    def __enter__(self) -> Pair:
        try:
            journal_file.clear(self.journal, MIRROR)
            self.start()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def start(self, **settings: Any) -> None:
        """Mount, alone."""
        wanted = {"backing": str(self.backing), "mount_point": str(self.mount)} | self.settings | settings
        self.primary.do("mount", settings=wanted, log={"path": str(self.journal), "mirror": MIRROR.hex()})
        self.primary.do("may-forget", number=sys.maxsize)  # There is no agent that would answer each `disks-synced`.

    def join(
        self,
        tls: tuple[dict[str, str], dict[str, str]] | None = None,
        ends: tuple[socket.socket, socket.socket] | None = None,
    ) -> None:
        """Start replication, over `ends` or a connection of its own; both trees must be equal."""
        self.stream_id += 1
        ours, theirs = ends or connected()
        with ours, theirs:
            order: dict[str, Any] = {"stream_id": self.stream_id, "epoch": 1}
            theirs_order = order | {"backing": str(self.copy), "excluded": self.settings.get("excluded", ())}
            theirs_order |= {"tls": tls[1]} if tls else {}
            self.secondary.do("receive", theirs.fileno(), **theirs_order)
            self.primary.do("attach", ours.fileno(), **order | ({"tls": tls[0]} if tls else {}))

    def await_acks(self) -> None:
        """Until the replica has everything."""
        self.primary.do("await-acks", timeout_ms=int(DEADLINE_S * 1000))

    def __exit__(self, *_: object) -> None:
        self.primary.close()
        self.secondary.close()
        # A killed engine leaves a dead mount behind.
        subprocess.run(["umount", "-l", str(self.mount)], capture_output=True, check=False)
        subprocess.run(["rm", "-rf", "--one-file-system", str(self.base), str(self.copy)], check=False)
