# SPDX-License-Identifier: Apache-2.0
"""A lab whose servers are virtual machines: Debian 12 and 13, each with its own kernel, on virtio-net, in QEMU.

Each QEMU runs in its host's namespace, on a bridge with that host's cable. So the lab's switch, clients and faults work
as ever, and `Lab.down` ends the guests. Commands go by ssh, from the gateway.

An emulated processor is some twenty times slower. So Debian's packages are installed from outside, units that a server
does not need are masked, and the kernel is booted directly.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from farmd.base.errors import FarmError, TimedOut
from farmd.base.places import DEFAULT_SOCKET
from farmd.lab import netns, render, serverdisk
from farmd.lab.lab import Lab
from farmd.lab.network_managers import NETWORKD_UNITS, UDEV_UNITS, networkd_files
from farmd.lab.plan import Host, LabPlan
from farmd.lab.servers import Server

_BOOT_AND_LOGIN = ("linux-image-cloud-amd64", "tiny-initramfs", "openssh-server")
_PACKAGES = {12: _BOOT_AND_LOGIN, 13: (*_BOOT_AND_LOGIN, "selinux-policy-default", "policycoreutils")}
"""By release. SELinux is off until `Guest.enforce_selinux`."""
PATIENCE_S = 900
"""For any one step."""
_POLL_S = 2
"""Each question costs a guest time that it lacks elsewhere."""
_UNNEEDED = (
    *("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_all.timer", "fstrim.timer"),
    *("e2scrub_reap.service", "ldconfig.service", "systemd-hwdb-update.service", "getty.target"),
    *("systemd-journal-catalog-update.service", "selinux-autorelabel-mark.service", "systemd-binfmt.service"),
    *("sys-kernel-config.mount", "sys-kernel-debug.mount", "sys-kernel-tracing.mount", "dev-hugepages.mount"),
    *("dev-mqueue.mount", "modprobe@.service", "systemd-pstore.service", "systemd-random-seed.service"),
)
_PREPARE = f"""
files=$1 package=$2 boot=$3
cp -r "$files/." "$root/"
cp "$package" "$root/root/"
rm -f "$root/etc/hostname" "$root/.autorelabel"
# A stock dpkg flushes what it installs.
rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
systemctl --root="$root" unmask {" ".join(UDEV_UNITS + NETWORKD_UNITS)}
systemctl --root="$root" enable systemd-networkd.service
systemctl --root="$root" mask {" ".join(_UNNEEDED)}
mkdir -p "$root/etc/systemd/system-generators"
for generator in $(ls "$root/usr/lib/systemd/system-generators" | grep -v fstab); do
    ln -s /dev/null "$root/etc/systemd/system-generators/$generator"
done
version=$(ls "$root/lib/modules")
chroot "$root" mktirfs -o /tmp/initrd -m no -M no --include-modules=virtio_pci,virtio_blk "$version"
mv "$root/tmp/initrd" "$boot/initrd"
cp "$root/boot/vmlinuz-$version" "$boot/kernel"
"""
_LABEL = 'chroot "$root" setfiles -F -m -e /proc /etc/selinux/default/contexts/files/file_contexts /'
_FILES = {
    "etc/fstab": "/dev/vda / ext4 defaults 0 0\n",
    "etc/hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "etc/resolv.conf": "",
    "etc/nginx/conf.d/farm.conf": 'server { listen 80; access_log off; return 200 "$hostname\\n"; }\n',
    "etc/nginx/conf.d/notes.conf": "server { listen 8080; access_log off; root /var/www/notes; }\n",
    "etc/systemd/system/systemd-udev-trigger.service.d/lab.conf": (
        "[Service]\nExecStart=\nExecStart=udevadm trigger --action=add --subsystem-match=net --subsystem-match=virtio\n"
    ),
    # PAM would start a systemd for root.
    "etc/ssh/sshd_config.d/lab.conf": "UsePAM no\nLoginGraceTime 0\n",
}
# Without AVX, which QEMU emulates more slowly than the code that does without it.
_PROCESSOR = "Nehalem,+aes,+pclmulqdq"
_KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet",
    # On a busy machine the emulated timers are too late for the kernel's checks of them.
    "no_timer_check tsc=reliable",
    # Emulation makes these protections dear.
    "norandmaps mitigations=off init_on_alloc=0",
)
_SSH_OPTIONS = (
    *("BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"),
    *("ConnectTimeout=60", "KexAlgorithms=curve25519-sha256", "ControlMaster=auto", "ControlPersist=yes"),
)


def wait(what: str, condition: Callable[[], object], seconds: float = PATIENCE_S) -> None:
    """Until `condition` holds. A FarmError in it is no answer yet. Raises TimedOut."""
    deadline, last = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except FarmError as error:
            last = f"; the last answer was: {error}"
        time.sleep(_POLL_S)
    raise TimedOut("the guests", f"waited {seconds:.0f} s in vain until {what}{last}", "Read their journals")


class Guest(Server):
    """One virtual machine. It can be switched on, run commands, and lose its power; `path` does not reach into it."""

    def __init__(self, plan: LabPlan, host: Host) -> None:
        super().__init__(host.name, host.namespace, plan.home(host))
        self._plan, self._host = plan, host

    def plug_in(self) -> None:
        """The guest's card takes the place of its host's: the namespace becomes a piece of cable."""
        netns.write_sysctls(self.namespace, render.sysctls(None))
        commands = ["address flush dev eth0", f"link set eth0 address 06{self._host.links[0].mac_text[2:]}"]
        commands += ["link add cable up type bridge mcast_snooping 0", "tuntap add tap0 mode tap vnet_hdr"]
        commands += ["link set eth0 master cable", "link set tap0 master cable up"]
        netns.ip_batch(self.namespace, "\n".join(commands) + "\n")

    def enforce_selinux(self) -> None:
        """Label the disk of a guest that is off. From its next boot on, it enforces Debian's policy."""
        serverdisk.change(self.home / "disk.img", _LABEL, [])
        (self.home / "selinux").touch()

    def power_on(self) -> None:
        if self.pid() is not None:
            return
        selinux = ["security=selinux", "enforcing=1"] if (self.home / "selinux").exists() else []
        identity = f"systemd.hostname={self.name} systemd.machine_id={self._host.number + 1:032x}"
        qemu = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-serial", "stdio", "-m", "1536"]
        # A whole server needs both cores, although threads risk a rare panic (see `tests.kernels.run.EMULATION`).
        qemu += ["-accel", "tcg", "-smp", "2", "-cpu", _PROCESSOR, "-device", "virtio-rng-pci"]
        qemu += ["-kernel", f"{self.home}/kernel", "-initrd", f"{self.home}/initrd"]
        qemu += ["-append", " ".join([*_KERNEL_OPTIONS, *selinux, identity])]
        # A power cut takes the guest's cache. This machine's cache stands for the disk, and needs no flush.
        qemu += ["-drive", f"file={self.home}/disk.img,format=raw,if=virtio,cache=unsafe"]
        qemu += ["-netdev", "tap,id=card,ifname=tap0,script=no,downscript=no"]
        qemu += ["-device", f"virtio-net-pci,netdev=card,mac={self._host.links[0].mac_text},romfile="]
        netns.start_detached(self.namespace, qemu, log=self.home / "console.log")

    def wait_up(self, *, seconds: float = PATIENCE_S) -> str:
        wait(f"{self.name} has booted", lambda: self._state() in ("running", "degraded"), seconds)
        return self._state()

    def power_cut(self) -> None:
        for process in netns.processes(self.namespace):
            netns.send_signal(self.namespace, process, signal.SIGKILL)
        subprocess.run(self._ssh("-O", "exit"), capture_output=True, check=False)

    def pid(self) -> int | None:
        """That of its QEMU."""
        return next((process.pid for process in netns.processes(self.namespace)), None)

    def command(self, argv: Sequence[str], *, outer_network: bool = False) -> list[str]:
        assert not outer_network, "a guest has only the lab's network"
        return [*self._ssh(), shlex.join(argv)]

    def _ssh(self, *more: str) -> list[str]:
        ssh = ["ssh", "-F", "/dev/null", "-i", f"{self._plan.directory}/key", "-S", f"{self.home}/ssh.sock"]
        ssh += [f"-o{option}" for option in _SSH_OPTIONS]
        return netns.enter(self._plan.switch, [*ssh, *more, f"root@{self._host.addresses[0].ip}"])


class GuestLab(Lab):
    """node1 is a Debian 12 and node2 a Debian 13. They run nginx, and farmd's `package` lies in /root."""

    def __init__(self, name: str, package: Path) -> None:
        super().__init__(
            LabPlan(name, len(_PACKAGES), clients=1, client_addresses=24, servers=True, debian=tuple(_PACKAGES))
        )
        self._package = package

    def server(self, host: str) -> Guest:
        return Guest(self.plan, self._member(host))

    def module(self, host: str, name: str) -> dict:
        """What a guest's API says of a module; empty if it does not answer.

        `farmctl` would take seconds to start, and SELinux does not let sshd forward the socket.
        """
        curl = ["curl", "-sf", "--max-time", "60", "--unix-socket", str(DEFAULT_SOCKET)]
        done = self.server(host).run([*curl, f"http://localhost/v1/modules/{name}"])
        return {} if done.returncode else json.loads(done.stdout)["data"]

    def keep_logs(self, folder: Path) -> None:
        """Each guest's console, and its journal if it runs."""
        folder.mkdir(parents=True, exist_ok=True)
        for host in self.plan.members:
            guest = self.server(host.name)
            with contextlib.suppress(FileNotFoundError, subprocess.TimeoutExpired):
                shutil.copy(guest.home / "console.log", folder / f"{host.name}.console")
                journal = guest.run(["journalctl", "--merge", "--no-pager"], timeout=120)
                (folder / f"{host.name}.journal").write_text(journal.stdout)

    def _make_servers(self, hosts, progress: Callable[[str], None]) -> None:
        netns.require_tools({"qemu-system-x86_64": "qemu-system-x86", "ssh": "openssh-client"})
        shared = self.plan.directory
        netns.tool(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{shared}/key"], subject="the guests' key")
        files = _FILES | {"root/.ssh/authorized_keys": (shared / "key.pub").read_text()}
        for host in hosts:
            files |= networkd_files(host)
        for path, text in files.items():
            (shared / "files" / path).parent.mkdir(parents=True, exist_ok=True)
            (shared / "files" / path).write_text(text)
        for host in hosts:
            guest = self.server(host.name)
            guest.home.mkdir()
            debian = self.plan.debian_of(host)
            image = guest.home / "disk.img"
            serverdisk.copy(serverdisk.disk(_PACKAGES[debian], progress, debian), image)
            serverdisk.change(image, _PREPARE, [f"{shared}/files", str(self._package), str(guest.home)])
            guest.plug_in()
