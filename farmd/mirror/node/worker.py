# SPDX-License-Identifier: Apache-2.0
"""A child process of a mirror's agent: `python -m farmd.mirror.node.worker --control FD`.

A child does one of two jobs: it mounts the directory (`mounting`), or it is confined and receives (`receiving`). So a
process that can mount never handles what a peer sent.

FD is one end of a SOCK_SEQPACKET pair; the agent has the other end. Each message is one JSON object. The agent sends
orders, `{"id": 1, "do": "attach", ...}`, some with descriptors. The answer is `{"id": 1, "ok": true, ...}` or `{"id":
1, "error": {...}}`. The child also reports events: `{"event": "lost", ...}`. If the agent closes its end, the child
unmounts by force and exits.

An agent keeps running when farmd is upgraded. Children that it starts afterwards are of a newer version. So orders and
events only grow: no field goes away or changes its meaning, and a new one has a default.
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
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import FarmError
from farmd.mirror.datapath.native import library
from farmd.mirror.node.background import MESSAGE_BYTES, Message
from farmd.mirror.node.mounting import Mounting
from farmd.mirror.node.receiving import Receiving

_PR_SET_IO_FLUSHER = 57


class Worker:
    """Carries out the agent's orders one by one."""

    def __init__(self, control: socket.socket) -> None:
        self._control, self._lock = control, threading.Lock()
        self._mounting, self._receiving = Mounting(self._send), Receiving(self._send)
        self._orders = self._mounting.orders | self._receiving.orders

    def run(self) -> None:
        """Carry out orders until the agent is gone."""
        while self._carry_out_one():
            pass
        self._mounting.stop()
        self._receiving.stop()

    def _carry_out_one(self) -> bool:
        """False: the agent is gone."""
        try:
            data, fds, _, _ = socket.recv_fds(self._control, MESSAGE_BYTES, 4)
        except ConnectionResetError:  # the agent is gone and left events unread
            return False
        if not data:
            return False
        order = json.loads(data)
        try:
            answer: Message = {"ok": True} | (self._orders[order["do"]](order, fds) or {})
        except FarmError as error:
            answer = {"error": {"text": str(error)}}
        except (KeyError, ValueError, OSError) as error:
            answer = {"error": {"text": f"{order.get('do')}: {error!r}"}}
        finally:
            for fd in fds:
                os.close(fd)
        self._send({"id": order.get("id")} | answer)
        return True

    def _send(self, message: Message) -> None:
        with self._lock, contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._control.sendall(json.dumps(message).encode())


def _protect_process() -> None:
    """Protect this process when memory is short: the kernel can free dirty pages only while the data path works."""
    with contextlib.suppress(OSError):
        libc.call("prctl", _PR_SET_IO_FLUSHER, 1, 0, 0, 0)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("-1000")
    with contextlib.suppress(ValueError, OSError):
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit, 1 << 17), max(limit, 1 << 17)))


def _end_at_once(died: threading.ExceptHookArgs | None) -> None:
    """End the process because a thread died of a defect. The agent notices and steps down.

    If the other threads went on, changes would wait forever for a log that no thread writes.
    """
    if died is None:
        traceback.print_exc()
    else:
        threading.__excepthook__(died)
    sys.stderr.flush()
    os._exit(70)


def main() -> None:
    """Run until the agent closes its socket or is gone."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--control", type=int, required=True, metavar="FD")
    arguments = parser.parse_args()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the agent too, which ends this process in order
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))  # Process 1 would ignore it.
    os.chdir("/")
    _protect_process()
    library()  # Load it now. After an upgrade of the package, a later load would get another version.
    threading.excepthook = _end_at_once
    try:
        Worker(socket.socket(fileno=arguments.control)).run()
    except BaseException:
        _end_at_once(None)
    sys.stderr.flush()
    os._exit(0)  # Skip Python's clean-up: a promotion waits for this process to end.


if __name__ == "__main__":
    main()
