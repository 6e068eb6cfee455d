# SPDX-License-Identifier: Apache-2.0
"""Replaces this engine by another one, after an upgrade.

The successor starts beside its predecessor and loads everything. When it is ready it gets all that it must know
(`farmd.cluster.protocol.handover`), and its predecessor dies in the same moment. So the node is silent for some
milliseconds of a lease that goes on. If the successor does not get that far, its predecessor serves on. Only if the
filter's maps have a new layout does farmd then let it leave the farm in order, and start a new engine.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from farmd.base.findings.catalogue.engine import ENGINE_NOT_REPLACED
from farmd.base.net.rpc_format import Message
from farmd.base.service_manager import notify_systemd
from farmd.cluster.protocol.handover import Handover

OPTION = "--heir"
"""This option starts an engine as a successor. Its value is the descriptor of the socket to the predecessor."""
LOAD_S = 60.0
"""How long a successor may take to load. Its predecessor serves meanwhile, so there is no hurry on a busy machine."""
_AGAIN_S = 0.05


async def hand_over(export_state: Callable[[], Handover | None], path: str) -> Message:
    """Start a successor engine, give it this engine's state once it is ready, and exit the process.

    `export_state` halts this engine, closes its sockets and returns the state; while it returns None, it is called
    again. `path` is the successor's PYTHONPATH. Never returns: raises FarmError if the handover is not ready within
    `LOAD_S`, and this engine then serves on.
    """
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours:
        with theirs:
            successor = _spawn_successor(theirs, path)
        try:
            async with asyncio.timeout(LOAD_S):
                ready = await asyncio.get_running_loop().sock_recv(ours, 1)
                while ready and (handover := export_state()) is None:  # noqa: ASYNC110 - a disk writes, perhaps
                    await asyncio.sleep(_AGAIN_S)
        except TimeoutError:
            ready = b""
        if not ready:
            successor.kill()
            successor.wait()
            raise ENGINE_NOT_REPLACED.error()
        try:
            notify_systemd(f"MAINPID={successor.pid}")  # The unit goes on with another process.
            ours.setblocking(True)
            ours.sendall(json.dumps(handover).encode())
        finally:
            os._exit(0)


def _spawn_successor(to_ancestor: socket.socket, path: str) -> subprocess.Popen[bytes]:
    """Start this program again as a successor engine, and return its process.

    The successor inherits the socket `to_ancestor`, and gets `path` as its PYTHONPATH. Raises FarmError if it cannot be
    started.
    """
    argv = sys.orig_argv[: sys.orig_argv.index(OPTION) if OPTION in sys.orig_argv else None]
    fd = to_ancestor.fileno()
    try:
        successor = subprocess.Popen([*argv, OPTION, str(fd)], pass_fds=[fd], env=os.environ | {"PYTHONPATH": path})
    except OSError as error:
        raise ENGINE_NOT_REPLACED.error() from error
    with suppress(OSError):
        # The successor must load even if all processors are busy, but must not delay this engine.
        os.sched_setscheduler(successor.pid, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, successor.pid, -20)
    return successor


def receive_handover(number: int) -> Handover:
    """Tell the predecessor engine on the socket descriptor `number` that its successor is ready, and return its state.

    Blocks until the predecessor has exited.

    Raises OSError or ValueError if the predecessor sends no complete handover.
    """
    with socket.socket(fileno=number) as predecessor:
        predecessor.send(b"\1")
        return Handover(json.loads(b"".join(iter(lambda: predecessor.recv(1 << 20), b""))))
