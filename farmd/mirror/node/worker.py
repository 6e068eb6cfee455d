# SPDX-License-Identifier: Apache-2.0
"""A child process of a mirror's agent: `python -m farmd.mirror.node.worker --control FD`.

A child does one of two jobs: it mounts the directory (`mounting`), or it is confined and receives (`receiving`). So an
unconfined child never applies a peer's changes. The child that mounts does read the peer's acknowledgements, and its
answers in a resync. This module has nothing to do with the data path's *workers*, which are threads.

FD is one end of a socket pair; the agent has the other end. Commands, answers and events are the lines of
`farmd.base.net.rpc_format`. Some commands bring descriptors. If the agent closes its end, the child unmounts by force
and exits. `farmd.mirror.node.local.worker_calls` declares them all.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import resource
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from farmd.base import libc
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.replica import DATA_PATH_FAILED, SEE_LOG
from farmd.base.net.rpc_format import Message, answer_line, event_line
from farmd.files.copying.native import library
from farmd.mirror.node.local.mounting import Mounting
from farmd.mirror.node.local.receiving import Receiving
from farmd.mirror.node.local.worker_calls import MountingCall, ReceivingCall, WorkerEvent

_NAME = "the mirror's child process"
_PR_SET_IO_FLUSHER = 57
_READ_BYTES = 1 << 16
_MOST_FDS = 4
"""No command brings more descriptors."""


class ChildLoop:
    """Carries out the agent's commands one by one."""

    def __init__(self, control: socket.socket) -> None:
        self._control, self._lock = control, threading.Lock()
        self._mounting, self._receiving = Mounting(self._report), Receiving(self._report)

    def run(self) -> None:
        """Carry out the agent's commands until the agent is gone. Then unmount by force, and stop receiving."""
        for command, fds in self._read_commands():
            self._send(answer_line(command["n"], self._carry_out(command, fds)))
        self._mounting.stop()
        self._receiving.stop()

    def _read_commands(self) -> Iterator[tuple[Message, list[int]]]:
        """Yield each command with its descriptors. They arrive with the command's first byte, never later."""
        unread, fds = b"", list[int]()
        while True:
            try:
                data, more_fds, _, _ = socket.recv_fds(self._control, _READ_BYTES, _MOST_FDS)
            except ConnectionResetError:  # the agent is gone and left events unread
                return
            if not data:
                return
            fds += more_fds
            *lines, unread = (unread + data).split(b"\n")
            for command in map(json.loads, lines):
                count = command.get("fds", 0)
                command_fds, fds = fds[:count], fds[count:]
                yield command, command_fds

    def _carry_out(self, command: Message, fds: list[int]) -> Message | FarmError:
        try:
            if mounting := MountingCall[Any].decode(command):
                return self._mounting.answer(mounting, fds)
            if receiving := ReceivingCall[Any].decode(command):
                return self._receiving.answer(receiving, fds)
            raise KeyError(command["ask"])
        except FarmError as error:
            return error
        except (LookupError, ValueError, OSError) as error:
            return DATA_PATH_FAILED.error(process=_NAME, verb=command["ask"], cause=repr(error), remedy=SEE_LOG)
        finally:
            for fd in fds:
                os.close(fd)

    def _report(self, event: WorkerEvent) -> None:
        self._send(event_line(event.encode()))

    def _send(self, line: bytes) -> None:
        """Write `line` to the agent's socket, from any thread. Do nothing if the agent is gone."""
        with self._lock, contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._control.sendall(line)


def _protect_process() -> None:
    """Exempt this process from the OOM killer, mark it as an I/O flusher, and raise its limit of open files.

    When memory is short, the kernel can free dirty pages only while the data path works. Failures are ignored.
    """
    with contextlib.suppress(OSError):
        libc.call("prctl", _PR_SET_IO_FLUSHER, 1, 0, 0, 0)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("-1000")
    with contextlib.suppress(ValueError, OSError):
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit, 1 << 17), max(limit, 1 << 17)))


def _end_at_once(died: threading.ExceptHookArgs | None) -> None:
    """Print the traceback and exit the process at once, because a thread has died of an uncaught exception.

    `died` is None for the main thread. A primary then steps down.

    If the other threads went on, changes would wait forever for a log that no thread writes.
    """
    if died is None:
        traceback.print_exc()
    else:
        threading.__excepthook__(died)
    sys.stderr.flush()
    os._exit(os.EX_SOFTWARE)


def _end_without_memory(ignored: sys.UnraisableHookArgs) -> None:
    """Exit the process if the unraisable exception `ignored` is a MemoryError; report any other as usual.

    A new thread then had no memory to begin, and `Thread.start` would wait for that thread forever.
    """
    if ignored.exc_type is MemoryError:
        os._exit(os.EX_OSERR)
    sys.__unraisablehook__(ignored)


def main() -> None:
    """Run the child process: carry out the agent's commands until the agent closes its socket or is gone."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--control", type=int, required=True, metavar="FD")
    arguments = parser.parse_args()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the agent too, which ends this process cleanly
    # Every child is process 1 of its PID namespace, and would ignore SIGTERM without a handler.
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    os.chdir("/")
    _protect_process()
    library()  # Load it now. After an upgrade of the package, a later load would get another version.
    threading.excepthook, sys.unraisablehook = _end_at_once, _end_without_memory
    try:
        ChildLoop(socket.socket(fileno=arguments.control)).run()
    except BaseException:
        _end_at_once(None)
    sys.stderr.flush()
    os._exit(0)  # Skip Python's clean-up: a promotion waits for this process to end.


if __name__ == "__main__":
    main()
