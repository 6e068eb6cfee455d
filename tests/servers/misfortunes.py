# SPDX-License-Identifier: Apache-2.0
"""Slow faults of one whole server. Each is a context manager, and takes only its cause away when the block ends."""

import contextlib
import os
import signal
import struct
import subprocess
import tempfile
from functools import partial
from pathlib import Path

from farmd.base import libc
from farmd.host.net import ethtool
from farmd.lab import netns

_CGROUPS = Path("/sys/fs/cgroup")
_HAS_V1 = (_CGROUPS / "unified").exists()
_CLOCK = "/etc/lab-clock"
_FILLED = "/var/lib/filled"
_GONE = (ProcessLookupError, FileNotFoundError)


@contextlib.contextmanager
def lost_large_frames(lab, node, above=1400):
    """The switch drops the node's large frames in both directions, as behind a tunnel."""
    for host in lab.plan.members:  # Else veth hands the switch many segments as one packet, which no wire does.
        netns.in_namespace(host.namespace, partial(ethtool.switch, host.links[0].device, ethtool.TX_CHECKSUM, False))
    port = lab.plan.host(node).links[0].port
    drops = "".join(f'{way} "{port}" meta length > {above} drop; ' for way in ("iifname", "oifname"))
    netns.nft(lab.plan.switch, f"table bridge mtu {{ chain big {{ type filter hook forward priority -9; {drops}}}; }}")
    try:
        yield
    finally:
        netns.nft(lab.plan.switch, "delete table bridge mtu")


def give_own_clock(lab, node):
    """Prepare `wrong_clock`. It holds for the programs that start from now on."""
    server = lab.server(node)
    server.path(_CLOCK).write_bytes(struct.pack("q", 0))
    with tempfile.NamedTemporaryFile() as library:
        source = Path(__file__).with_name("wrong_clock.c")
        subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", library.name, source], check=True)
        server.path("/usr/lib/wrong_clock.so").write_bytes(Path(library.name).read_bytes())
    server.path("/etc/ld.so.preload").write_text("/usr/lib/wrong_clock.so\n")


@contextlib.contextmanager
def wrong_clock(lab, node, ahead_s):
    """The wall clock jumps, and later back. The times of files stay right, because the kernel sets them."""
    with lab.server(node).path(_CLOCK).open("r+b", buffering=0) as offset:
        offset.write(struct.pack("q", ahead_s))
        try:
            yield
        finally:
            os.pwrite(offset.fileno(), struct.pack("q", 0), 0)


@contextlib.contextmanager
def no_processes(lab, node):
    """Nothing on the server can start a process or a thread."""
    with _group(lab, node, "pids") as group:
        (group / "pids.max").write_text("1")
        try:
            yield
        finally:
            (group / "pids.max").write_text("max")


@contextlib.contextmanager
def no_descriptors(lab, node):
    """No process of the server, systemd included, can open anything before it has closed something."""
    before = {}
    for pid in processes(lab, node):
        with contextlib.suppress(*_GONE):
            before[pid] = _descriptor_limit(pid)
            used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
            _limit_descriptors(pid, min(set(range(len(used) + 1)) - used))
    try:
        yield
    finally:
        for _ in range(2):  # A process may have passed its limit on during the first round.
            for pid in processes(lab, node):
                with contextlib.suppress(*_GONE):
                    _limit_descriptors(pid, before.get(pid) or max(_descriptor_limit(pid), 1024))


@contextlib.contextmanager
def full_disk(lab, node):
    """The server's only disk is full, also for root."""
    server = lab.server(node)
    take = f"fallocate -l $(df --output=avail -B1 /var/lib | tail -n 1) {_FILLED}; cat /dev/zero >> {_FILLED}"
    errors = server.run(["sh", "-c", take]).stderr
    assert "No space left" in errors, f"the disk of {node} did not fill: {errors}"
    try:
        yield
    finally:
        server.path(_FILLED).unlink()


def count_memory(lab, node):
    """Prepare `no_memory`, while the server boots: the kernel counts only what a process takes after this."""
    if _HAS_V1:
        group = _own_v1_group("memory") / _name(lab, node)
        group.mkdir(exist_ok=True)
        for _ in range(3):
            _move([process.pid for process in netns.processes(lab.plan.host(node).namespace)], group)


def forget_memory(lab, node):
    """Undo `count_memory`, once the server is off."""
    if _HAS_V1:
        with contextlib.suppress(FileNotFoundError):
            (_own_v1_group("memory") / _name(lab, node)).rmdir()


@contextlib.contextmanager
def no_memory(lab, node):
    """A file in memory takes the server's caches, and a third of what its programs use. The kernel kills for it.

    The server gets half a processor meanwhile, or its paging would take the other servers' time.
    """
    group = _own_v1_group("memory") / _name(lab, node) if _HAS_V1 else _CGROUPS / _name(lab, node)
    limit, used = ("memory.limit_in_bytes", "memory.usage_in_bytes") if _HAS_V1 else ("memory.max", "memory.current")
    counts = {key: int(count) for key, count in map(str.split, (group / "memory.stat").read_text().splitlines())}
    size = counts["active_file"] + counts["inactive_file"] + counts["rss" if _HAS_V1 else "anon"] // 3
    filled = Path("/dev/shm", _name(lab, node))
    with _group(lab, node, "cpu") as cpu:
        (cpu / ("cpu.cfs_quota_us" if _HAS_V1 else "cpu.max")).write_text("50000")
        (group / limit).write_text((group / used).read_text())
        joined = group if _HAS_V1 else group / "supervisor"
        fill = f"echo $$ > {joined}/cgroup.procs; exec head -c {size} /dev/zero > {filled}"
        filler = subprocess.Popen(["sh", "-c", fill])
        try:
            yield
        finally:
            filler.kill()
            (group / limit).write_text("-1" if _HAS_V1 else "max")
            (cpu / ("cpu.cfs_quota_us" if _HAS_V1 else "cpu.max")).write_text("-1" if _HAS_V1 else "max")
            filler.wait()
            filled.unlink()


@contextlib.contextmanager
def frozen(lab, node, unit):
    """All processes of `unit`, which may be a pattern, stop. Those that are still there go on afterwards."""
    with contextlib.ExitStack() as thaw:
        pids = processes(lab, node, unit)
        assert pids, f"{unit} does not run on {node}"
        for pid in pids:
            with contextlib.suppress(*_GONE):
                handle = libc.pidfd_open(pid)
                thaw.callback(os.close, handle)
                thaw.callback(_send, handle, signal.SIGCONT)
                _send(handle, signal.SIGSTOP)
        yield


def processes(lab, node, unit=None):
    """Return this machine's ids for the processes of the server, or of its `unit`."""
    top = (_CGROUPS / "unified" if _HAS_V1 else _CGROUPS) / _name(lab, node) / "payload"
    pids = []
    for folder, _, _ in os.walk(top):
        if unit is None or any(Path(part).match(f"{unit}.service") for part in Path(folder).parts):
            with contextlib.suppress(OSError):
                pids += map(int, Path(folder, "cgroup.procs").read_text().split())
    return pids


def _name(lab, node):
    return f"farmd-lab-{lab.plan.host(node).namespace}"


def _own_v1_group(controller):
    """Groups are made below this process's own, so that its limits hold for the servers, too."""
    lines = [line.split(":") for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return next(_CGROUPS / controller / path[1:] for _, names, path in lines if controller in names.split(","))


@contextlib.contextmanager
def _group(lab, node, controller):
    """Yield the folder with the server's limits for `controller`."""
    if not _HAS_V1:
        yield _CGROUPS / _name(lab, node)
        return
    group = _own_v1_group(controller) / _name(lab, node)
    group.mkdir()
    for _ in range(2):
        _move(processes(lab, node), group)
    try:
        yield group
    finally:
        while pids := (group / "cgroup.procs").read_text().split():
            _move(pids, group.parent)
        group.rmdir()


def _move(pids, group):
    for pid in pids:
        with contextlib.suppress(OSError):  # It has ended, or has real-time priority, which a new group lacks.
            (group / "cgroup.procs").write_text(str(pid))


def _send(handle, number):
    with contextlib.suppress(ProcessLookupError):
        libc.pidfd_send_signal(handle, number)


def _descriptor_limit(pid):
    lines = Path(f"/proc/{pid}/limits").read_text().splitlines()
    return next((int(line.split()[3]) for line in lines if line.startswith("Max open files")), 0)


def _limit_descriptors(pid, count):
    """Run as the process's user, because root may lack CAP_SYS_RESOURCE in a container."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    user, group = (int(fields[key].split()[0]) for key in ("Uid", "Gid"))
    command = ["prlimit", f"--pid={pid}", f"--nofile={count}:"]
    subprocess.run(command, user=user, group=group, check=False, capture_output=True)
