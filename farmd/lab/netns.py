# SPDX-License-Identifier: Apache-2.0
"""Namespaces and the processes in them: run, find, signal, open sockets inside.

Nothing is remembered about processes: whatever runs in a lab's namespace belongs to the lab, which stays true when the
process that built the lab has died.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TypeVar

from farmd.base import libc, programs
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.lab import (
    LAB_LACKS_TOOLS,
    LAB_NEEDS_ROOT,
    LAB_PROCESSES_HANG,
    LAB_PROGRAM_NOT_STARTED,
    LAB_TOOL_FAILED,
    NAMESPACE_NOT_ENTERED,
)

T = TypeVar("T")

NETNS_DIR = Path("/run/netns")
_CLONE_NEWNET = 0x40000000
_PACKAGES = {"ip": "iproute2", "nft": "nftables", "nginx": "nginx", "nsenter": "util-linux", "setsid": "util-linux"}


class ProcessRole(StrEnum):
    """The role of a process in a lab."""

    DAEMON = "daemon"
    ENGINE = "engine"
    WEB = "web"
    NGINX = "nginx"
    HAPROXY = "haproxy"
    RELAY = "relay"
    POOL = "pool"
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class Process:
    """A process that was seen in a namespace."""

    pid: int
    part: ProcessRole
    stopped: bool


def require_tools(extra: Mapping[str, str] | None = None) -> None:
    """Raise FarmError unless this process is root and the programs that a lab needs are installed.

    `extra` maps further programs to the packages that bring them.
    """
    if os.geteuid() != 0:
        raise LAB_NEEDS_ROOT.error()
    packages = _PACKAGES | dict(extra or {})
    missing = sorted(tool for tool in packages if shutil.which(tool) is None)
    if missing:
        names = " ".join(sorted({packages[tool] for tool in missing}))
        raise LAB_LACKS_TOOLS.error(programs=missing, packages=names)


def namespaces() -> list[str]:
    """Return the sorted names of this machine's network namespaces."""
    return sorted(os.listdir(NETNS_DIR)) if NETNS_DIR.is_dir() else []


def enter(namespace: str, argv: Sequence[str]) -> list[str]:
    """Return the command line that runs `argv` in the network `namespace`. The caller's mounts, such as bpffs, stay."""
    return ["nsenter", f"--net={NETNS_DIR / namespace}", "--", *argv]


def tool(argv: Sequence[str], *, subject: str, text: str | None = None) -> str:
    """Run `argv` with `text` as its input, and return its output. Raises KernelError about `subject` if it fails."""
    done = programs.run(argv, stdin=(text or "").encode())
    if done.failure:
        raise LAB_TOOL_FAILED.error(subject=subject, program=" ".join(argv), cause=done.failure)
    return done.output


def ip_batch(namespace: str, batch: str) -> None:
    """Run `batch`, one `ip` command on each line, in the network `namespace`. Raises KernelError."""
    tool(["ip", "-n", namespace, "-batch", "-"], subject=namespace, text=batch)


def bridge_batch(namespace: str, batch: str) -> None:
    """Run `batch`, one `bridge` command on each line, in the network `namespace`. Raises KernelError."""
    if batch:
        tool(enter(namespace, ["bridge", "-batch", "-"]), subject=namespace, text=batch)


def nft(namespace: str, rules: str) -> None:
    """Apply nft commands in a namespace, all or nothing."""
    tool(enter(namespace, ["nft", "-f", "-"]), subject=namespace, text=rules)


def in_namespace(namespace: str, action: Callable[[], T]) -> T:
    """Call `action` in a new thread in the network `namespace`, wait, and return its result or raise its exception.

    Sockets that `action` opens stay in that namespace for good.
    """
    results: list[T] = []
    failures: list[BaseException] = []

    def work() -> None:
        """Enter the namespace and run `action`, keeping its result or exception for the caller."""
        try:
            _set_namespace(namespace)
            results.append(action())
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=work, name=f"in-{namespace}")
    thread.start()
    thread.join()
    if failures:
        raise failures[0]
    return results[0]


def write_sysctls(namespace: str, values: Mapping[str, str]) -> None:
    """Write settings (paths below /proc/sys) of a namespace, in order."""

    def work() -> None:
        """Write each value to its file below /proc/sys."""
        for path, value in values.items():
            Path("/proc/sys", path).write_text(value)

    in_namespace(namespace, work)


def start_detached(
    namespace: str,
    argv: Sequence[str],
    *,
    log: Path,
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
    pass_fds: Sequence[int] = (),
) -> None:
    """Start `argv` in the network `namespace`, in a session of its own and not as a child of this process.

    Its output is appended to `log`. It gets `environment` on top of this process's, works in `folder`, and inherits the
    descriptors `pass_fds`. When this returns, the process exists and is in its namespace, so that clearing the
    namespace ends it too.
    """
    with log.open("ab") as output:
        done = subprocess.run(
            enter(namespace, ["setsid", "--fork", *argv]),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=dict(os.environ) | dict(environment or {}),
            cwd=folder,
            pass_fds=pass_fds,
            check=False,
        )
    if done.returncode != 0:
        raise LAB_PROGRAM_NOT_STARTED.error(subject=namespace, program=argv[0], log=log)


def processes(namespace: str) -> list[Process]:
    """Return the processes that run in the network `namespace`, sorted by pid, without this process."""
    try:
        inode = (NETNS_DIR / namespace).stat().st_ino
    except FileNotFoundError:
        return []
    return [
        process
        for pid in _pids()
        if pid != os.getpid() and _inode(pid) == inode and (process := _describe(pid)) is not None
    ]


def send_signal(namespace: str, process: Process, number: signal.Signals) -> bool:
    """Send the signal `number` to `process` if it still lives in `namespace`, and return whether it was sent.

    After SIGKILL this waits up to five seconds for the process to end. A pidfd makes sure that the signal cannot hit
    another process with the same pid.
    """
    with contextlib.suppress(ProcessLookupError), scoped(libc.pidfd_open(process.pid)) as handle:
        # The handle pins the process; only now is it safe to ask whose namespace it is in.
        if _inode(process.pid) != (NETNS_DIR / namespace).stat().st_ino:
            return False
        libc.pidfd_send_signal(handle, number)
        if number == signal.SIGKILL:
            ends_within(handle, seconds=5)
        return True
    return False


def clear(namespace: str, *, seconds: float = 10) -> None:
    """Kill everything in a namespace; returns when nothing is left. FarmError if that takes longer than `seconds`."""
    deadline = time.monotonic() + seconds
    while running := processes(namespace):
        for process in running:
            send_signal(namespace, process, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise LAB_PROCESSES_HANG.error(namespace=namespace, pids=[process.pid for process in running])


def delete_namespace(namespace: str) -> None:
    """Remove an (empty) namespace and with it its links, if it is there."""
    if (NETNS_DIR / namespace).exists():
        tool(["ip", "netns", "del", namespace], subject=namespace)


def _set_namespace(namespace: str) -> None:
    """Move the calling thread into the network `namespace`. Raises KernelError."""
    with (NETNS_DIR / namespace).open("rb") as handle:
        try:
            libc.call("setns", handle.fileno(), _CLONE_NEWNET)
        except OSError as error:
            raise NAMESPACE_NOT_ENTERED.error(subject=namespace, cause=error.strerror) from error


def _pids() -> list[int]:
    return sorted(int(name) for name in os.listdir("/proc") if name.isdigit())


def _inode(pid: int) -> int | None:
    """Return the inode number of the network namespace of `pid`, or None if the process is gone."""
    with contextlib.suppress(OSError):
        return os.stat(f"/proc/{pid}/ns/net").st_ino
    return None


def _describe(pid: int) -> Process | None:
    """Return the process `pid` with its role in the lab, judged by its command line; None if it has ended."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return None
    if state in "ZX":
        return None
    text = [word.decode(errors="replace") for word in words]
    part = ProcessRole.OTHER
    if "farmd.cluster.engine.process" in text:
        part = ProcessRole.ENGINE
    elif "farmd.daemon" in text:
        part = ProcessRole.DAEMON
    elif "farmd.interfaces.web" in text:
        part = ProcessRole.WEB
    elif "farmd.lab.relay" in text:
        part = ProcessRole.RELAY
    elif "farmd.lab.pool" in text:
        part = ProcessRole.POOL
    elif text[0].startswith("nginx") or text[0].endswith("/nginx"):
        part = ProcessRole.NGINX
    elif text[0].endswith("haproxy"):
        part = ProcessRole.HAPROXY
    return Process(pid, part, stopped=state == "T")


def ends_within(handle: int, *, seconds: float) -> bool:
    """Wait up to `seconds` for the process of the pidfd `handle` to end, and return whether it has."""
    poller = select.poll()
    poller.register(handle, select.POLLIN)
    return bool(poller.poll(seconds * 1000))
