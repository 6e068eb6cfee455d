# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.lab.relay PORT FD=NAMESPACE...` passes each listener's connections to a port in a namespace."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from threading import Thread

from farmd.lab import netns

LOOPBACK = "127.0.0.1"


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy bytes from `source` to `target` until either ends, then shut down the writing side of `target`."""
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _pass_on(outer: socket.socket, namespace: str, port: int) -> None:
    # By the node's own loopback, so that no pulled cable is in the way.
    with outer, suppress(OSError), netns.in_namespace(namespace, socket.socket) as inner:
        inner.connect((LOOPBACK, port))
        answers = Thread(target=_copy, args=(inner, outer))
        answers.start()
        _copy(outer, inner)
        answers.join()


def _serve(listener: socket.socket, namespace: str, port: int) -> None:
    while True:
        outer, _ = listener.accept()
        Thread(target=_pass_on, args=(outer, namespace, port)).start()


def main() -> None:
    """Relay the connections of each listener named on the command line, until the process is killed."""
    threads = []
    for word in sys.argv[2:]:
        number, _, namespace = word.partition("=")
        thread = Thread(target=_serve, args=(socket.socket(fileno=int(number)), namespace, int(sys.argv[1])))
        thread.start()
        threads.append(thread)
    for thread in threads:
        thread.join()  # Python starts no thread after the main one has ended.


if __name__ == "__main__":
    main()
