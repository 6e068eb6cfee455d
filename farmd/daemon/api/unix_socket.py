# SPDX-License-Identifier: Apache-2.0
"""The API's unix sockets. farmd binds each itself, so that nobody can connect before the socket has its mode."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from starlette.types import ASGIApp

from farmd.base.errors import FarmError, reason
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.api import API_SOCKET_NOT_MADE
from farmd.base.findings.catalogue.tools import API_SOCKET_BLOCKED, API_SOCKET_IN_USE
from farmd.base.net.accepting import BACKLOG
from farmd.base.net.httpd import ClientLimits, HttpServer, inherited, pass_on, passed_on

OWN = 0o117
"""The umask of a socket for root and its group."""
ANYBODY = 0o111
"""The umask of a socket for every user of this server."""
_ANYBODY_HERE = ClientLimits(connections=256, patience_s=10.0, head_bytes=16384, waits_for_answers=True)
"""For a socket that every user of this server may open: no user may take all descriptors of this process."""


async def serve(
    app: ASGIApp, path: Path, stop: asyncio.Event, umask: int = OWN, passes_on: Callable[[], bool] = lambda: False
) -> None:
    """Serve `app` on a unix socket at `path` until `stop` is set, then remove the socket.

    `umask` decides who may connect, and requests under way get a second to end. If `passes_on()` is true at the end,
    the socket stays open for the program that this process becomes, and clients wait meanwhile.

    Raises Refused if another farmd serves this socket, and KernelError if the socket cannot be made.
    """
    with listening(path, umask) as listener:
        server = HttpServer(app, listener, _ANYBODY_HERE if umask == ANYBODY else None)
        await server.start()
        try:
            await stop.wait()
        finally:
            await server.stop()
            if passes_on():
                pass_on(str(path), listener)


@contextlib.contextmanager
def listening(path: Path, umask: int = OWN) -> Iterator[socket.socket]:
    """Yield a listening unix socket at `path`, and remove its file at the end unless it was passed on.

    The socket is inherited from before a restart, or else created with `umask`. Raises FarmError if another daemon
    serves it.

    A lock file beside the socket says whether its daemon lives: the kernel drops the lock with the process, so a dead
    daemon's socket file is told from a live one's without a race between two that start together.
    """
    with _lock(path), inherited(str(path)) or _create_listener(path, umask) as listener:
        try:
            yield listener
        finally:
            if str(path) not in passed_on():
                path.unlink(missing_ok=True)


def _create_listener(path: Path, umask: int) -> socket.socket:
    """Create a unix socket with `umask` that listens at `path`, replacing a stale one. Raises FarmError."""
    _remove_stale(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    # Bind under another name until it listens, so that a client that finds the socket can connect to it.
    unready = f"{path}.new"
    old_umask = os.umask(umask)
    try:
        Path(unready).unlink(missing_ok=True)
        listener.bind(unready)
        listener.listen(BACKLOG)
        os.rename(unready, path)
    except OSError as error:
        listener.close()
        raise _socket_error(path, error) from error
    finally:
        os.umask(old_umask)
    return listener


@contextlib.contextmanager
def _lock(path: Path) -> Iterator[None]:
    """Hold the lock file beside the socket `path`. Raises FarmError if another daemon holds it."""
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        lock = os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _socket_error(path, error) from error
    with scoped(lock):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise API_SOCKET_IN_USE.error(path=path) from error
        yield


def _remove_stale(path: Path) -> None:
    """Delete a socket file at `path` at which nobody listens.

    Raises FarmError if somebody does listen, or if the file is not a socket.
    """
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise API_SOCKET_BLOCKED.error(path=path)
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        # EAGAIN means that somebody listens, with a full backlog.
        error_number = probe.connect_ex(str(path))
    if error_number in (0, errno.EAGAIN):
        raise API_SOCKET_IN_USE.error(path=path)
    path.unlink(missing_ok=True)


def _socket_error(path: Path, error: OSError) -> FarmError:
    """Return the error that says that the API's socket at `path` could not be created because of `error`."""
    return API_SOCKET_NOT_MADE.error(path=path, cause=reason(error))
