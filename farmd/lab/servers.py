# SPDX-License-Identifier: Apache-2.0
"""Whole servers in a lab: Debian with systemd as process 1, on a disk of its own, in its host's network namespace.

A server boots in about two seconds. It can be rebooted, powered off and lose its power; what it had not flushed to its
disk is gone then. Nothing is remembered about its processes: process 1 is found by its namespaces, so any program can
steer a server that another one started.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import struct
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.lab import (
    LAB_DISK_STILL_MOUNTED,
    LAB_SERVER_COMMAND_FAILED,
    LAB_SERVER_HANGS,
    LAB_SERVER_OFF,
    LAB_SERVER_TIMED_OUT,
)
from farmd.host.net import conntrack
from farmd.lab import netns

_EXT4_SHUTDOWN = 0x8004587D
"""EXT4_IOC_SHUTDOWN: the file system stops at once."""
_NO_LOG_FLUSH = 2
"""What only the page cache and the journal in memory have is lost."""
_BOOT_S = 60
_POLL_S = 0.1
_UP = ("running", "degraded")
_CGROUPS = Path("/sys/fs/cgroup")

# The mounts are the shell's own: they end with the last process of the server, however that ends. `commit` keeps ext4
# from flushing by itself what a power cut should take. Status 133 is systemd-nspawn's word for a reboot. Each server
# has a control group of its own, or systemd would take the others' services for its own. e2scrub_reap runs only while
# nobody else wants the processor, and a boot would wait for it.
_SUPERVISOR = """
mkdir -p /run/systemd/nspawn
mount -t tmpfs tmpfs /run/systemd/nspawn
mount -o loop,commit=300 disk.img root
if [ -d files ]; then
    cp -a files/. root/
    if [ -s units ]; then systemctl --root=root unmask $(cat units); systemctl --root=root enable $(cat units); fi
    sync --file-system root
    rm -rf files
fi
status=133
while [ $status = 133 ]; do
    status=0
    (
        for top in /sys/fs/cgroup/unified /sys/fs/cgroup/systemd /sys/fs/cgroup; do
            if [ -e $top/cgroup.procs ]; then mkdir -p "$top/$1"; sh -c 'echo $PPID' > "$top/$1/cgroup.procs"; fi
        done
        exec systemd-nspawn -q -D root --boot --register=no --keep-unit --capability=all --console=pipe \
            --drop-capability=CAP_SYS_TIME \
            --system-call-filter='bpf perf_event_open open_by_handle_at fanotify_init fanotify_mark' \
            --system-call-filter='landlock_create_ruleset landlock_add_rule landlock_restrict_self' \
            --bind=/dev/fuse --hostname="$3" --network-namespace-path="/run/netns/$2" systemd.mask=e2scrub_reap.service
    ) || status=$?
done
"""
# systemd mounts this by itself on a server, but not in a container, and it takes no mount unit for it.
_BPFFS_UNIT = """\
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount -t bpf bpf /sys/fs/bpf
"""
# For mirrors in image mode. A container has no udev, and all servers share this machine's loop devices.
_LOOP_DEVICES = "c /dev/loop-control 0600 - - - 10:237\n" + "".join(
    f"b /dev/loop{number} 0600 - - - 7:{number}\n" for number in range(128)
)
# All other settings of the kernel are this machine's, too.
_OWN_SYSCTLS = "[Service]\nExecStart=\nExecStart=/lib/systemd/systemd-sysctl --prefix=/net\n"
_UNITS = {
    "etc/systemd/system/systemd-sysctl.service.d/lab.conf": _OWN_SYSCTLS,
    "etc/systemd/system/lab-bpffs.service": _BPFFS_UNIT,
    "etc/systemd/system/sysinit.target.d/lab.conf": "[Unit]\nWants=lab-bpffs.service\n",
    "etc/tmpfiles.d/lab-loop.conf": _LOOP_DEVICES,
}
_SILENCE = "table inet lab_off { chain out { type filter hook output priority 0; policy drop; }; }\n"
"""The kernel outlives a server, and would still send for it. `power_on` removes this rule."""
_ENVIRONMENT = {"SYSTEMD_NSPAWN_API_VFS_WRITABLE": "yes", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}


class Server:
    """One server: `home` is its folder on this machine, `namespace` its network.

    `own_links` are the network cards that it configures itself: they are down and bare when it is switched on.
    Every method may raise KernelError when a tool fails, and FarmError when the server does not do what it should.
    """

    def __init__(self, name: str, namespace: str, home: Path, own_links: Sequence[str] = ()) -> None:
        self.name = name
        self.namespace = namespace
        self.home = home
        self.own_links = own_links

    def prepare(self, image: Path, files: dict[str, str], units: Sequence[str] = ()) -> None:
        """Give the server a new disk: a copy of `image`, with `files` by their path on the server,
        and `units` enabled.
        """
        from farmd.lab import serverdisk

        (self.home / "root").mkdir(parents=True)
        serverdisk.copy(image, self.home / "disk.img")
        identity = {"etc/hostname": f"{self.name}\n", "etc/machine-id": f"{uuid.uuid4().hex}\n"}
        identity["etc/hosts"] = f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n::1 localhost\n"
        for path, text in (identity | _UNITS | files).items():
            file = self.home / "files" / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            if file.suffix == ".nmconnection":  # NetworkManager ignores a file that others can read.
                file.chmod(0o600)
        (self.home / "units").write_text(" ".join(units))

    # -- power ----------------------------------------------------------------------------------------------------

    def power_on(self) -> None:
        """Boot the server if it is off. Returns at once: see `wait_up`."""
        if self.pid() is not None:
            return
        wait_free(self.home / "disk.img")
        self._reset_network()
        supervisor = ["unshare", "--mount", "--propagation", "slave", "sh", "-ec", _SUPERVISOR, "supervisor"]
        supervisor += [_cgroup(self.namespace), self.namespace, self.name]
        log = self.home / "console.log"
        netns.start_detached(self.namespace, supervisor, log=log, environment=_ENVIRONMENT, folder=self.home)

    def wait_up(self, *, seconds: float = _BOOT_S) -> str:
        """Wait until every unit has started or failed, and return systemd's state: `running` or `degraded`."""
        self._wait("every unit has started", lambda: self._state() in _UP, seconds)
        return self._state()

    def power_off(self, *, seconds: float = _BOOT_S) -> None:
        """Shut the server down with `systemctl poweroff`, and wait until it is off."""
        self._run_checked(["systemctl", "poweroff"])
        self._wait("it is off", lambda: self.pid() is None, seconds)

    def reboot(self, *, seconds: float = _BOOT_S) -> str:
        """Reboot the server with `systemctl reboot`, wait until it is up again, and return systemd's state."""
        before = self.pid()
        self._run_checked(["systemctl", "reboot"])
        self._wait("it starts again", lambda: self.pid() not in (None, before), seconds)
        return self.wait_up(seconds=seconds)

    def power_cut(self) -> None:
        """Cut the server's power: every process ends at once, and what was not flushed to the disk is lost."""
        netns.nft(self.namespace, _SILENCE)  # Else a mirror may notice its dead disk in time, and hand over.
        self.lose_disk()
        kill_server(self.namespace)

    def lose_disk(self) -> None:
        """Make the server's disk fail until its next boot, losing what was not flushed. Its processes go on."""
        with scoped(os.open(f"/proc/{self._require_pid()}/root", os.O_RDONLY)) as root:
            fcntl.ioctl(root, _EXT4_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))

    # -- in it ----------------------------------------------------------------------------------------------------

    def pid(self) -> int | None:
        """Return the pid of the server's systemd on this machine; None while it is off, or systemd does not run yet."""
        return _first_process(self.namespace)

    def command(self, argv: Sequence[str], *, outer_network: bool = False) -> list[str]:
        """Return the command line that runs `argv` on the server; with `outer_network` in this machine's network."""
        spaces = ["--mount", "--uts", "--ipc", "--pid", "--cgroup"] + ([] if outer_network else ["--net"])
        environment = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "LANG=C.UTF-8"]
        terminal = [f"TERM={os.environ['TERM']}"] if "TERM" in os.environ else []
        # A shutdown stops all processes for a moment. An nsenter that forks would stop with its child, and nobody would
        # continue it: the server could not end. So `timeout`, without a limit, forks and waits.
        enter = ["nsenter", "-t", str(self._require_pid()), *spaces, "--root", "--wdns=/", "--no-fork"]
        return [*enter, *environment, *terminal, "timeout", "--foreground", "0", *argv]

    def run(
        self, argv: Sequence[str], *, text: str | None = None, timeout: float | None = None, outer_network: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run `argv` as root on the server with `text` as input, and return the result without checking its status.

        With `outer_network` the command uses this machine's network instead of the server's. Raises
        `subprocess.TimeoutExpired` after `timeout` seconds.
        """
        command = self.command(argv, outer_network=outer_network)
        given = {"stdin": subprocess.DEVNULL} if text is None else {"input": text}
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout, **given)

    def path(self, path: str) -> Path:
        """Return the path by which this machine reaches the file or socket `path` of the running server."""
        return Path(f"/proc/{self._require_pid()}/root") / path.lstrip("/")

    def install(self, package: Path) -> None:
        """Install a .deb with apt, as an administrator does. What it depends on must be on the server's disk."""
        target = f"/var/tmp/{package.name}"
        self.path(target).write_bytes(package.read_bytes())
        self._run_checked(["apt-get", "-qy", "install", target])
        self.path(target).unlink()

    # -- how it is done -------------------------------------------------------------------------------------------

    def _reset_network(self) -> None:
        """Remove the firewall rules, bridges, addresses and tracked connections that the last boot left in the
        namespace.

        That includes bridges. Otherwise: 1. Unsent data keeps the network of a dead container alive. 2. The next
        container gets the same address, and the dead one answers in its place.
        """
        netns.nft(self.namespace, "flush ruleset\n")
        listed = netns.tool(["ip", "-n", self.namespace, "-brief", "link", "show", "type", "bridge"], subject=self.name)
        bridges = "".join(f"link delete {line.split()[0]}\n" for line in listed.splitlines())
        links = "".join(f"address flush dev {link}\nlink set {link} down\n" for link in self.own_links)
        netns.ip_batch(self.namespace, bridges + links + "address flush dev lo\nlink set lo down\nlink set lo up\n")
        netns.in_namespace(self.namespace, conntrack.forget_all)

    def _require_pid(self) -> int:
        """Return the pid of the server's systemd. Raises LAB_SERVER_OFF if the server is off."""
        pid = self.pid()
        if pid is None:
            raise LAB_SERVER_OFF.error(host=self.name)
        return pid

    def _run_checked(self, argv: Sequence[str]) -> None:
        """Run `argv` on the server, and raise FarmError with its output if it fails."""
        done = self.run(argv)
        if done.returncode != 0:
            words = (done.stderr or done.stdout).strip()
            raise LAB_SERVER_COMMAND_FAILED.error(subject=self.name, program=" ".join(argv), cause=words)

    def _state(self) -> str:
        """Return what `systemctl is-system-running` prints, or "" while the server is off.

        Its option `--wait` is of no use: it gives up while the bus has not started, and hangs with a unit.
        """
        if self.pid() is None:
            return ""
        return self.run(["systemctl", "is-system-running"]).stdout.strip()

    def _wait(self, what: str, condition: Callable[[], bool], seconds: float) -> None:
        """Poll until `condition` is true. After `seconds`, raise a timeout that names `what` was awaited."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                log = self.home / "console.log"
                raise LAB_SERVER_TIMED_OUT.error(host=self.name, within_s=seconds, what=what, log=log)
            time.sleep(_POLL_S)


def kill_server(namespace: str, *, seconds: float = 20) -> None:
    """Kill all processes of the server in `namespace`, if one runs, and release its mounts only after they have ended.

    Raises TimedOut if that takes over `seconds`.

    Else the last process would unmount everything while it ends. If that is a mirror's data path, it waits for an image
    that waits for the data path, and from then on every `sync` on this machine hangs.
    """
    if (pid := _first_process(namespace)) is None:
        return
    with (
        contextlib.suppress(FileNotFoundError, ProcessLookupError),  # It has just ended by itself.
        scoped(os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)),
        scoped(libc.pidfd_open(pid)) as first,
    ):
        libc.pidfd_send_signal(first, signal.SIGKILL)
        if not netns.ends_within(first, seconds=seconds):  # Process 1 ends after all the others.
            raise LAB_SERVER_HANGS.error(namespace=namespace)


def forget(namespace: str) -> None:
    """Remove the control groups that the server in `namespace` has left behind. The server must be off."""
    for top in (_CGROUPS / "unified", _CGROUPS / "systemd", _CGROUPS):
        for folder, _, _ in os.walk(top / _cgroup(namespace), topdown=False):
            os.rmdir(folder)


def wait_free(disk: Path, *, seconds: float = 60) -> None:
    """Wait until no loop device has the image `disk`, and raise FarmError if that takes over `seconds`.

    The mount ends a moment after the last process of its server. Two mounts of one disk would destroy it.
    """
    deadline = time.monotonic() + seconds
    while device := netns.tool(["losetup", "-j", str(disk)], subject=str(disk)).partition(":")[0]:
        if time.monotonic() > deadline:
            raise LAB_DISK_STILL_MOUNTED.error(path=disk, device=device)
        time.sleep(_POLL_S)


def _first_process(namespace: str) -> int | None:
    """Return the pid of the systemd that is process 1 of the server in `namespace`, or None if none runs."""
    for process in netns.processes(namespace):
        try:
            status = Path(f"/proc/{process.pid}/status").read_text()
        except OSError:
            continue
        numbers = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()[1:]
        # Before that it is systemd-nspawn, which still sees this machine's files.
        if len(numbers) > 1 and numbers[-1] == "1" and status.startswith("Name:\tsystemd\n"):
            return process.pid
    return None


def _cgroup(namespace: str) -> str:
    return f"farmd-lab-{namespace}"
