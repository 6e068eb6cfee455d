# SPDX-License-Identifier: Apache-2.0
"""Confines the process that applies the peer's changes, in case the peer is hostile: calls `cext/mirror/confine.c`."""

from __future__ import annotations

import errno
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import farmd
from farmd.base import libc
from farmd.base.findings.catalogue.replica import NO_PID_NAMESPACE, RECEIVER_DISK_FAILED, RECEIVER_NOT_CONFINED
from farmd.files.copying.native import library

SYSTEM = ("/usr", "/lib", "/lib64", "/etc/ssl/openssl.cnf", "/proc/sys", "/proc/self/fd", "/proc/self/fdinfo")
"""What the confined process can still read, and not write. It needs the boot id from /proc/sys.

Not all of /proc/self: `exe` and `map_files` lead to Python and its libraries on the host's mounts, which are writable.
Not all of /etc/ssl: it has the server's private keys.
"""
_CLONE_NEWPID = 0x20000000
_LINE_BYTES = 4096

_log = logging.getLogger(__name__)


def start_in_pid_namespace(
    command: Sequence[str], fds: Sequence[int], stdout: int | None = None
) -> subprocess.Popen[bytes]:
    """Start a child as process 1 of a new PID namespace, with the descriptors `fds`. Raises KernelError or OSError.

    The child cannot see other processes of this server. When the child ends, the kernel kills what it has started. Of
    the signals for which the child has no handler, only SIGKILL and SIGSTOP from outside have an effect.
    """

    def start() -> subprocess.Popen[bytes]:
        try:
            libc.call("unshare", _CLONE_NEWPID)
        except OSError as error:
            raise NO_PID_NAMESPACE.error(cause=error.strerror) from error
        return subprocess.Popen(command, pass_fds=fds, stdout=stdout)

    with ThreadPoolExecutor(1) as executor:  # Use a new thread: all later children of that thread join the namespace.
        return executor.submit(start).result()


def pipe_to_log() -> int:
    """Return the write end of a new pipe whose lines this process logs, for `confine`. The caller closes it."""
    reading, writing = os.pipe()

    def pass_on() -> None:
        with open(reading, "rb") as pipe:
            while line := pipe.readline(_LINE_BYTES):
                _log.warning("the receiving process says: %s", repr(line.rstrip())[2:-1])

    threading.Thread(target=pass_on, name="mirror-log", daemon=True).start()
    return writing


def confine(root: int, receiver_folder: int = -1, readable: tuple[Path, ...] = (), log: int | None = None) -> None:
    """Confine this process: by path it can then write only below `root` and `receiver_folder`, and in its own tmpfs.

    By file handle it still reaches every file on the file system of `root`: see the risks in mirror-node.md.
    The process can still read Python, the system's libraries and `readable`, and sees little else. `root` and
    `receiver_folder` keep their descriptor numbers. Call this in a process from `start_in_pid_namespace`, while it has
    one thread. After a KernelError the process must end.

    Of the other descriptors only pipes and sockets stay usable, so a log file is lost. `log` becomes standard output
    and error. The process keeps the locks (flock) of files that it had opened for reading and writing.
    """
    if log is not None:
        os.dup2(log, 1)
        os.dup2(log, 2)
    ffi, lib = library()
    python = [Path(str(farmd.__file__)).parent, Path(sys.prefix), Path(sys.base_prefix)]
    places = {str(path) for path in (*map(Path, SYSTEM), *python, *readable) if path != Path("/")}
    lines = ffi.new("char[]", os.fsencode("\n".join(sorted(places, key=lambda path: (len(path), path)))))
    config = ffi.new("struct confine_config *", [root, receiver_folder, lines])
    error = ffi.new("char[]", 200)
    if (code := lib.mirror_confine(config, error, 200)) < 0:
        kind = RECEIVER_DISK_FAILED if code == -errno.EIO else RECEIVER_NOT_CONFINED
        raise kind.error(cause=ffi.string(error).decode(errors="replace"))
