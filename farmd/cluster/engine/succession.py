# SPDX-License-Identifier: Apache-2.0
"""Replaces this engine by another one, after an upgrade.

The heir starts beside its ancestor and loads everything. When it is ready it gets all that it must know
(`farmd.cluster.protocol.handover`), and its ancestor dies in the same moment. So the node is silent for some
milliseconds of a lease that goes on. If the heir does not get that far, its ancestor serves on. Only if the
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

from farmd.base.net.rpc_format import Message
from farmd.base.service_manager import notify_systemd
from farmd.cluster.protocol.handover import Handover
from farmd.findings.catalogue.engine import ENGINE_NOT_REPLACED

OPTION = "--heir"
"""This option starts an engine as an heir. Its value is the descriptor of the socket to the ancestor."""
LOAD_S = 60.0
"""How long an heir may take to load. Its ancestor serves meanwhile, so there is no hurry on a busy machine."""
_AGAIN_S = 0.05


async def hand_over(bequeath: Callable[[], Handover | None], path: str) -> Message:
    """Start the heir, and end this process when it is ready. Raises FarmError if nothing comes of it.

    `bequeath`: halts this engine, returns its handover and closes its sockets; None: not now. `path`: where the heir
    finds its modules (PYTHONPATH).
    """
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours:
        with theirs:
            heir = _start(theirs, path)
        try:
            async with asyncio.timeout(LOAD_S):
                ready = await asyncio.get_running_loop().sock_recv(ours, 1)
                while ready and (handover := bequeath()) is None:  # noqa: ASYNC110 - a disk writes, perhaps
                    await asyncio.sleep(_AGAIN_S)
        except TimeoutError:
            ready = b""
        if not ready:
            heir.kill()
            heir.wait()
            raise ENGINE_NOT_REPLACED.error()
        try:
            notify_systemd(f"MAINPID={heir.pid}")  # The unit goes on with another process.
            ours.setblocking(True)
            ours.sendall(json.dumps(handover).encode())
        finally:
            os._exit(0)


def _start(to_ancestor: socket.socket, path: str) -> subprocess.Popen[bytes]:
    """This program again, as an heir."""
    words = sys.orig_argv[: sys.orig_argv.index(OPTION) if OPTION in sys.orig_argv else None]
    number = to_ancestor.fileno()
    try:
        heir = subprocess.Popen([*words, OPTION, str(number)], pass_fds=[number], env=os.environ | {"PYTHONPATH": path})
    except OSError as error:
        raise ENGINE_NOT_REPLACED.error() from error
    with suppress(OSError):
        # The heir must load even if all processors are busy, but must not delay this engine.
        os.sched_setscheduler(heir.pid, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, heir.pid, -20)
    return heir


def claim(number: int) -> Handover:
    """The heir's side: say that we are ready, and wait until our ancestor is dead.

    Raises OSError or ValueError if the ancestor sends no complete handover.
    """
    with socket.socket(fileno=number) as ancestor:
        ancestor.send(b"\1")
        return Handover(json.loads(b"".join(iter(lambda: ancestor.recv(1 << 20), b""))))
