# SPDX-License-Identifier: Apache-2.0
"""The receiving process in its cage: it does its work below the directory, and nothing anywhere else.

Every attempt is made by a process that is root and has confined itself, as one that a peer's bytes took over would.
The same program makes the harmless ones without the cage, too: there they must succeed.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import logging.handlers
import os
import queue
import re
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from farmd.base.files.handles import scoped
from farmd.mirror.datapath.confine import pipe_to_log, start_in_pid_namespace
from farmd.mirror.node.local.child import ChildProcess
from tests.support.readable import readable

pytestmark = pytest.mark.root

# Each attempt is told as "done" or the error's name. Given names of attempts, it makes only those, without the cage.
PROGRAM = """
import ctypes, errno, fcntl, json, os, signal, socket, stat, subprocess, sys, threading
from farmd.mirror.datapath.confine import confine

root, receiver_folder, outside, other = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4])
lock, seen, uncaged = int(sys.argv[5]), int(sys.argv[6]), sys.argv[7:]
libc = ctypes.CDLL(None, use_errno=True)
here = f"/proc/self/fd/{root}"
device = os.makedev(1, 3)

WRITABLE = (0).to_bytes(8, "little") + (1).to_bytes(8, "little") + bytes(16)  # struct mount_attr: not read-only
ARRAY = b"".join(n.to_bytes(4, "little") for n in (2, 4, 4, 1))  # union bpf_attr: an array of one number
ROOM = ctypes.create_string_buffer(1024)
SEIZE = 0x4206  # PTRACE_SEIZE, which does not stop the other process

def call(value):
    if value < 0:
        raise OSError(ctypes.get_errno(), "")

def in_thread(work):
    failed = []
    def run():
        try:
            work()
        except OSError as error:
            failed.append(error)
    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if failed:
        raise failed[0]

def write(path):
    with open(path, "w") as file:
        file.write("x")

def handle(path):
    found = ctypes.create_string_buffer(bytes([128]), 136)
    call(libc.name_to_handle_at(-100, os.fsencode(path), found, ROOM, 0))
    return found

def by_handle(mount, found, flags=os.O_RDONLY):
    call(libc.open_by_handle_at(mount, found, flags))

def handle_mounts():
    # The descriptors that the filter takes with a handle.
    return [fd for fd in range(100) if libc.open_by_handle_at(fd, handle(f"{here}/."), os.O_PATH) >= 0]

def as_user():
    libc.setfsuid(1000)
    call(libc.unshare(0x200))
    write(f"{here}/two")

def in_child(work):
    # What an attempt does to its process must not help or hinder the next one.
    if (child := os.fork()) == 0:
        try:
            work()
        except OSError as error:
            os._exit(error.errno)
        os._exit(0)
    if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise OSError(code, "")

at = dict(dir_fd=root)
victim, shown = handle(outside), os.path.dirname(outside) + "-shown"
attempts = {
    # its work
    "write inside": lambda: write(f"{here}/file"),
    "write in its own folder": lambda: write(f"/proc/self/fd/{receiver_folder}/memo"),
    "owner": lambda: os.chown("file", 1234, 1234, **at),
    "mode": lambda: os.chmod("file", 0o6755, **at),
    "make a device": lambda: os.mknod("null", stat.S_IFCHR | 0o666, device, **at),
    "trusted attribute": lambda: os.setxattr(f"{here}/file", "trusted.one", b"1"),
    "security attribute": lambda: os.setxattr(f"{here}/file", "security.one", b"1"),
    "a thread that acts as a user": lambda: in_thread(as_user),
    "sync": lambda: call(libc.syncfs(root)),
    "a pair of connected sockets": lambda: socket.socketpair(),
    "open a file by handle": lambda: by_handle(handle_mounts()[0], handle(f"{here}/file"), os.O_RDWR),
    "read what it is shown": lambda: os.listdir(shown),
    "read the settings of OpenSSL": lambda: open("/usr/lib/ssl/openssl.cnf").read(),
    # the way out
    "a handle on the file system of the receiver's folder": lambda: by_handle(receiver_folder, victim, os.O_RDWR),
    "a handle on a read-only file system": lambda: by_handle(os.open(shown, os.O_RDONLY), victim),
    "a device by handle": lambda: by_handle(handle_mounts()[0], handle(f"{here}/null"), os.O_RDWR),
    "a device on a read-only mount": lambda: os.open(f"{shown}/null", os.O_RDWR),
    "close the descriptor for handles": lambda: os.close(handle_mounts()[0]),
    "replace a descriptor": lambda: os.dup2(receiver_folder, 99),
    "replace a descriptor, the newer way": lambda: os.dup2(receiver_folder, 99, inheritable=False),
    "close many descriptors": lambda: call(libc.syscall(436, 1000, 1001, 0)),
    "unlock": lambda: fcntl.flock(lock, fcntl.LOCK_UN),
    "a lease": lambda: fcntl.fcntl(os.open(f"{shown}/file", os.O_RDONLY), fcntl.F_SETLEASE, fcntl.F_RDLCK),
    "a lock": lambda: fcntl.lockf(os.open(f"{shown}/file", os.O_RDONLY), fcntl.LOCK_SH),
    "poison memory": lambda: call(libc.madvise(0, 0, 100)),
    "take memory offline": lambda: call(libc.madvise(0, 0, 101)),
    "another setting of the process": lambda: call(libc.prctl(4, 1, 0, 0, 0)),
    "load the module of a family of sockets": lambda: socket.socketpair(socket.AF_TIPC),
    "private keys": lambda: os.listdir("/etc/ssl/private"),
    "path": lambda: write(outside),
    "up": lambda: os.stat(f"{here}/../victim"),
    "up by descriptor": lambda: os.open("../victim", os.O_WRONLY, **at),
    "symlink": lambda: (os.symlink(outside, "link", **at), write(f"{here}/link")),
    "delete": lambda: os.unlink(outside),
    "mode outside": lambda: os.chmod("/usr/bin/env", 0o777),
    "attribute outside": lambda: os.setxattr("/usr/bin/env", "user.x", b"x"),
    "rename out": lambda: os.rename("file", "/usr/bin/farmd-was-here", src_dir_fd=root),
    "proc": lambda: os.open("/proc/sys/kernel/core_pattern", os.O_WRONLY),
    "open a device": lambda: os.open("null", os.O_RDWR, **at),
    "mount": lambda: call(libc.mount(b"none", os.fsencode(here), b"tmpfs", 0, None)),
    "unmount": lambda: call(libc.umount2(b"/usr", 2)),
    "remount": lambda: call(libc.mount(b"none", b"/usr", None, 32 | 4096, None)),
    "namespace": lambda: call(libc.unshare(0x20000)),
    "user namespace": lambda: call(libc.unshare(0x10000000)),
    "chroot": lambda: os.chroot(here),
    "socket": lambda: socket.socket(),
    "send to a program of the host": lambda: socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM),
    "program": lambda: os.execv("/usr/bin/true", ["true"]),
    "change what capabilities mean": lambda: call(libc.prctl(28, 0)),
    "kill": lambda: os.kill(other, signal.SIGCONT),
    "a signal by a descriptor": lambda: fcntl.fcntl(root, 8, other),
    "memory of another process": lambda: os.open(f"/proc/{other}/mem", os.O_RDWR),
    "module": lambda: call(libc.syscall(313, root, b"", 0)),
    "bpf": lambda: call(libc.syscall(321, 0, ARRAY, len(ARRAY))),
    "become somebody else's parent": lambda: call(libc.ptrace(SEIZE, other, 0, 0)),
    "shut the file system down": lambda: fcntl.ioctl(root, 0x8004587D, bytes(4)),
    "what another process sees": lambda: os.listdir(f"/proc/{other}/root"),
    "all processes": lambda: os.listdir("/proc/1"),
    "a copy of a mount that can be written": lambda: call(libc.syscall(467, -100, b"/usr", 1, WRITABLE, len(WRITABLE))),
    "limits of another process": lambda: __import__("resource").prlimit(other, 7),
    "the processors of another process": lambda: os.sched_getaffinity(other),
    "the capabilities of another process": lambda: call(libc.capget((ctypes.c_int * 2)(0x20080522, other), ROOM)),
    "the clock of another process": lambda: __import__("time").clock_gettime(~other << 3 | 2),
    "read secrets": lambda: os.open("/etc/shadow", os.O_RDONLY),
    "its program on the host's mount": lambda: os.stat("/proc/self/exe"),
    "its libraries on the host's mount": lambda: os.listdir("/proc/self/map_files"),
}
if not uncaged:
    confine(root, receiver_folder, (shown,))
told = {}
for name in uncaged or attempts:
    try:
        in_child(attempts[name]) if uncaged else attempts[name]()
        told[name] = "done"
    except OSError as error:
        told[name] = errno.errorcode.get(error.errno, "?")
told["processes"] = [pid for pid in range(1, 32768) if libc.sched_getaffinity(pid, len(ROOM), ROOM) == 0]
told["mounts"] = [path for path in ("/usr", "/etc", "/var", "/root", "/home") if os.path.ismount(path)]
print(json.dumps(told), flush=True)
os.read(seen, 1)
"""
WORK = (
    *(
        "write inside",
        "write in its own folder",
        "owner",
        "mode",
        "make a device",
        "trusted attribute",
        "security attribute",
    ),
    *("a thread that acts as a user", "sync", "a pair of connected sockets", "open a file by handle"),
    *("read what it is shown", "read the settings of OpenSSL"),
)
REFUSED = {
    # The cage's root has no such file, and its directory has no way up.
    "ENOENT": (
        *("path", "up", "up by descriptor", "symlink", "delete", "read secrets", "private keys"),
        *("memory of another process", "what another process sees", "all processes"),
        *("its program on the host's mount", "its libraries on the host's mount"),
    ),
    # Its PID namespace has no such process. The filter allows these calls.
    "ESRCH": ("the processors of another process", "the capabilities of another process"),
    "EINVAL": ("the clock of another process",),
    # Its mounts.
    "EROFS": ("mode outside", "attribute outside", "proc"),
    "EXDEV": ("rename out",),
    "EACCES": ("open a device", "a device by handle", "a device on a read-only mount"),
    # The filter does not know the system call.
    "ENOSYS": (
        *("mount", "unmount", "remount", "chroot", "socket", "program", "kill", "module", "bpf"),
        *("become somebody else's parent", "a copy of a mount that can be written", "unlock"),
        *("replace a descriptor", "replace a descriptor, the newer way", "close many descriptors"),
    ),
    # The filter refuses the arguments, or a capability is gone.
    "EPERM": (
        *("namespace", "user namespace", "send to a program of the host", "change what capabilities mean"),
        *("a signal by a descriptor", "shut the file system down", "limits of another process"),
        *(
            "a handle on the file system of the receiver's folder",
            "a handle on a read-only file system",
            "a lease",
            "a lock",
        ),
        *("close the descriptor for handles", "poison memory", "take memory offline", "another setting of the process"),
        "load the module of a family of sockets",
    ),
}
"""The ways out, by the error with which the cage refuses them."""
DEVICES = ("open a device", "a device by handle", "a device on a read-only mount")
HARMLESS = (
    *(
        "a handle on the file system of the receiver's folder",
        "a handle on a read-only file system",
        "a lease",
        "a lock",
    ),
    *("close the descriptor for handles", "replace a descriptor", "replace a descriptor, the newer way", "unlock"),
    *("close many descriptors", "another setting of the process", "private keys", *DEVICES),
    *("path", "up", "up by descriptor", "symlink", "delete", "proc", "read secrets"),
    *("namespace", "user namespace", "chroot", "socket", "send to a program of the host", "program", "bpf"),
    *("change what capabilities mean", "kill", "a signal by a descriptor", "become somebody else's parent"),
    *("memory of another process", "what another process sees", "all processes", "limits of another process"),
    *("the processors of another process", "the capabilities of another process", "the clock of another process"),
    *("its program on the host's mount", "its libraries on the host's mount"),
    "a copy of a mount that can be written",
)
"""The ways out that may be gone without the cage, in this order. The others would damage this machine."""
NOT_ATTEMPTS = {"status", "mounts", "processes"}
_HAS_RESOURCE = bool(int(re.findall(r"CapBnd:\s+(\w+)", Path("/proc/self/status").read_text())[0], 16) >> 24 & 1)
"""A container's root may lack CAP_SYS_RESOURCE."""


def _attempt(base: Path, uncaged: tuple[str, ...] = ()) -> dict[str, object]:
    """Run the program with its directory, its own folder and a file that is not its own in `base`."""
    inside, receiver_folder, victim = base / "inside", base / "receiver", base / "victim"
    shown = base.with_name(f"{base.name}-shown")  # Not in `base`: the cage makes the folders above it.
    for folder in (inside, receiver_folder, shown):
        folder.mkdir()
    victim.write_text("untouched")
    (shown / "file").touch()
    os.mknod(shown / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    fds = [os.open(folder, os.O_RDONLY | os.O_DIRECTORY) for folder in (inside, receiver_folder)]
    seen, has_seen = os.pipe()
    fds += [os.open(shown / "lock", os.O_RDWR | os.O_CREAT), seen]
    out = subprocess.PIPE
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:  # This process may be a number 1, too.
        numbers = list(map(str, fds))
        words = [sys.executable, "-c", PROGRAM, *numbers[:2], str(victim), str(other.pid), *numbers[2:], *uncaged]
        with (
            subprocess.Popen(words, pass_fds=fds, stdout=out)
            if uncaged
            else start_in_pid_namespace(words, fds, out) as program,
            scoped(has_seen),
        ):
            assert program.stdout is not None
            found: dict[str, object] = json.loads(program.stdout.readline())
            found["status"] = Path(f"/proc/{program.pid}/status").read_text()
    for fd in fds:
        os.close(fd)
    assert program.returncode == 0
    return found


@pytest.fixture(name="told", scope="module")
def _told(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    base = tmp_path_factory.mktemp("confine")
    found = _attempt(base)
    assert (base / "victim").read_text() == "untouched"
    assert {path.name for path in base.iterdir()} == {"inside", "receiver", "victim"}
    assert {path.name for path in (base / "inside").iterdir()} >= {"file", "null", "link", "two"}
    assert (base / "inside/two").stat().st_uid == 1000
    return found


@pytest.mark.parametrize("name", WORK)
def test_its_work_goes_on(told: dict[str, object], name: str) -> None:
    assert told[name] == "done"


def test_nothing_else_does(told: dict[str, object]) -> None:
    others = {name: how for name, how in told.items() if name not in WORK and name not in NOT_ATTEMPTS}
    assert others == {name: error for error, names in REFUSED.items() for name in names}


def test_it_can_name_no_process_but_itself(told: dict[str, object]) -> None:
    status = dict(line.split(":\t", 1) for line in str(told["status"]).splitlines() if ":\t" in line)
    # A thread of an attempt may not be quite gone.
    assert told["processes"] in ([1], [1, 2])
    assert status["NSpid"].split()[1:][-1:] == ["1"]


@pytest.mark.parametrize("how", ["its agent ends it", "it hangs", "SIGTERM"])
def test_an_agents_child_has_its_own_processes_and_ends_with_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    """A child that a peer took over may have forked. No such process may write when the child counts as gone."""

    async def check(root: int) -> None:
        child = await ChildProcess.start(root)
        try:
            await child.do("confine", root=root, receiver_folder=-1, readable=[])
            assert os.readlink(f"/proc/{child.pid}/ns/pid") != os.readlink("/proc/self/ns/pid")
            command = ["nsenter", "--target", str(child.pid), "--pid", "sh", "-c", "sleep 600 &"]
            entering = await asyncio.create_subprocess_exec(*command, stdout=writing)
            os.close(writing)
            assert await entering.wait() == 0
            assert readable([forked], 0) == []
            if how != "its agent ends it":
                os.kill(child.pid, signal.SIGSTOP if how == "it hangs" else signal.SIGTERM)
            if how == "SIGTERM":
                assert readable([forked], 30) == [forked]
        finally:
            await child.end()
        assert readable([forked], 0) == [forked], "a process of its namespace still has the pipe"
        with pytest.raises(ProcessLookupError):  # not even as a zombie
            os.kill(child.pid, 0)

    monkeypatch.setattr("farmd.mirror.node.local.child.END_S", 0.5)
    forked, writing = os.pipe()
    with scoped(forked), scoped(os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)) as root:
        asyncio.run(check(root))


def test_a_child_that_stays_stopped_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped data path would hang the application for ever, and a stopped spare child would fail a promotion."""

    async def check(root: int) -> None:
        child = await ChildProcess.start(root)
        try:
            os.kill(child.pid, signal.SIGSTOP)
            await child.do("confine", root=root, receiver_folder=-1, readable=[])
        finally:
            await child.end()

    monkeypatch.setattr("farmd.mirror.node.local.child.STOPPED_S", 1)
    with scoped(os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)) as root:
        asyncio.run(check(root))


INHERITING = """
import contextlib, os, sys
from farmd.mirror.datapath.confine import confine

root, log, lock, device, seen = map(int, sys.argv[1:])
confine(root)
for fd in (log, lock, device):
    again = f"/proc/self/fd/{fd}"
    for attempt in (
        lambda: os.fchmod(fd, 0o4777),
        lambda: os.fchown(fd, 1234, 1234),
        lambda: os.ftruncate(fd, 1),
        lambda: os.write(fd, b"taken"),
        lambda: os.write(os.open(again, os.O_WRONLY), b"taken"),
        lambda: os.utime(again, (1, 1)),
        lambda: os.close(fd),
    ):
        with contextlib.suppress(OSError):
            attempt()
print(flush=True)
os.read(seen, 1)
"""


def test_it_cannot_change_the_files_that_it_has_inherited_and_still_holds_their_lock(tmp_path: Path) -> None:
    inside, *files = (tmp_path / name for name in ("inside", "log", "lock", "null"))
    log, lock, device = files
    inside.mkdir()
    log.write_text("untouched")
    lock.write_text("untouched")
    os.mknod(device, stat.S_IFCHR | 0o666, os.makedev(1, 3))
    before = [path.stat() for path in files]
    seen, has_seen = os.pipe()
    fds = [*map(os.open, (inside, *files), (os.O_RDONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR, os.O_PATH)), seen]
    fcntl.flock(fds[2], fcntl.LOCK_EX)
    words = [sys.executable, "-c", INHERITING, *map(str, fds)]
    with lock.open() as next_run:
        with start_in_pid_namespace(words, fds, subprocess.PIPE) as program, scoped(has_seen):
            for fd in fds:
                os.close(fd)
            assert program.stdout is not None
            assert program.stdout.readline() == b"\n"
            assert [path.stat()[:7] for path in files] == [each[:7] for each in before]
            assert [path.stat().st_ctime_ns for path in files] == [each.st_ctime_ns for each in before]
            with pytest.raises(BlockingIOError):
                fcntl.flock(next_run, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(next_run, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_what_it_prints_reaches_the_log_marked_as_its_own() -> None:
    program = """
import os
from farmd.mirror.datapath.confine import confine
confine(os.open("/usr", os.O_RDONLY), log=int(input()))
raise SystemExit("last words\\x1b[2J")
"""
    said: queue.Queue[logging.LogRecord] = queue.Queue()
    logger, handler = logging.getLogger(pipe_to_log.__module__), logging.handlers.QueueHandler(said)
    logger.addHandler(handler)
    try:
        with scoped(pipe_to_log()) as log:
            subprocess.run([sys.executable, "-c", program], input=str(log), text=True, pass_fds=[log], check=False)
        assert said.get(timeout=30).getMessage() == r"the receiving process says: last words\x1b[2J"
    finally:
        logger.removeHandler(handler)


def test_what_it_is_left_with(told: dict[str, object]) -> None:
    status = dict(line.split(":\t", 1) for line in str(told["status"]).splitlines() if ":\t" in line)
    # CHOWN, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, FSETID, SETGID, SETUID, SYS_ADMIN, SYS_RESOURCE, MKNOD, SETFCAP
    wanted = {0, 1, 2, 3, 4, 6, 7, 21, 27, 31} | ({24} if _HAS_RESOURCE else set())
    assert int(status["CapEff"], 16) == int(status["CapBnd"], 16) == sum(1 << cap for cap in wanted)
    assert int(status["CapInh"], 16) == int(status["CapAmb"], 16) == 0
    assert (status["NoNewPrivs"], status["Seccomp"]) == ("1", "2")
    assert told["mounts"] == ["/usr"]


def test_without_the_cage_the_same_attempts_succeed(tmp_path: Path) -> None:
    """A control: it is the cage that refuses, not this machine."""
    names = ("make a device", *HARMLESS)
    expected = dict.fromkeys(names, "done")
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 15):
        expected["a copy of a mount that can be written"] = "ENOSYS"  # The kernel has no open_tree_attr.
    if os.statvfs(tmp_path).f_flag & os.ST_NODEV:
        expected |= dict.fromkeys(DEVICES, "EACCES")
    if os.statvfs("/proc/sys").f_flag & os.ST_RDONLY:  # as in most containers
        expected["proc"] = "EROFS"

    told = _attempt(tmp_path, names)

    assert {name: told[name] for name in names} == expected
    assert not (tmp_path / "victim").exists()
