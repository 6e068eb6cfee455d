# SPDX-License-Identifier: Apache-2.0
"""A small Linux guest for libvirt, from Debian's kernel and busybox.

It takes its address from `addr=` on the kernel's command line. At TCP port 7000 it appends each line to a file on its
virtio disk, syncs that, and answers `ok LINE BOOT_ID`. It knows these words: `hello` answers without the disk, `all`
prints the file, `fill N` fills N MiB of its memory, `churn` keeps changing memory, `off` switches it off, and `hang`
takes its network down. It broadcasts ten frames a second, so the wire shows where it runs.
"""

import fcntl
import hashlib
import subprocess
import tempfile
from pathlib import Path

FOLDER = Path(__file__).parents[2] / ".build" / "guest"
PORT = 7000
_MODULES = (
    "virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci failover net_failover virtio_net "
    "virtio_blk evdev button"
)
_INIT = f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in {_MODULES}; do [ ! -e /m/$module.ko ] || insmod /m/$module.ko; done
mount -t ext4 /dev/vda /data
mount -t tmpfs -o size=95% ram /ram
ip link set lo up; ip link set eth0 up; ip addr add $addr/24 dev eth0
acpid
ping -q -i 0.1 10.77.0.255 >/dev/null &
while :; do nc -ll -p {PORT} -e /bin/record; done
"""
_RECORD = """#!/bin/sh
read -r boot </proc/sys/kernel/random/boot_id
while read -r line; do
    case $line in
    all) cat /data/log; exit ;;
    hello) ;;
    fill*) yes "$boot" | dd of=/ram/full bs=1M count=${line#fill } iflag=fullblock 2>/dev/null ;;
    churn) (while :; do yes $RANDOM | dd of=/ram/busy bs=1M count=32 iflag=fullblock; done) >/dev/null 2>&1 & ;;
    off) (sleep 1; /etc/acpi/PWRF/00000080) & ;;
    hang) (sleep 1; ip link set eth0 down) & ;;
    *) echo "$line" | dd of=/data/log oflag=append conv=notrunc,fsync 2>/dev/null || exit ;;
    esac
    echo "ok $line $boot"
done
"""
_BUILD = f"""
kernel=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p' | head -1)
apt-get -qq -o APT::Sandbox::User=root download busybox-static "$kernel"
for package in *.deb; do dpkg-deb -x "$package" unpacked; done
cp "$(find unpacked -type f -name busybox -path '*bin*' | head -1)" root/bin/
for module in {_MODULES}; do find unpacked -regex ".*/$module\\.ko\\(\\.xz\\)?" -exec cp {{}} root/m/ \\; ; done
find root/m -name '*.xz' -exec xz -d {{}} +
cp unpacked/boot/vmlinuz-* made/vmlinuz
(cd root && find . | bin/busybox cpio -o -H newc 2>/dev/null | gzip -1) >made/initrd
"""
_PROGRAMS = {
    "init": _INIT,
    "bin/record": _RECORD,
    "etc/acpi/PWRF/00000080": "#!/bin/sh\nsync; mount -o remount,ro /data; poweroff -f\n",
}


def boot_files() -> Path:
    """Return the folder with the guest's `vmlinuz` and `initrd`, and build them if they are not there."""
    made = FOLDER / hashlib.sha256(f"{_BUILD}{_PROGRAMS}".encode()).hexdigest()[:12]
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made.exists():
            for folder in ("bin", "m", "dev", "proc", "sys", "data", "ram", "etc/acpi/PWRF", "var/run", "var/log"):
                Path(scratch, "root", folder).mkdir(parents=True)
            for name, text in _PROGRAMS.items():
                Path(scratch, "root", name).write_text(text)
                Path(scratch, "root", name).chmod(0o755)
            Path(scratch, "made").mkdir()
            subprocess.run(["sh", "-ec", _BUILD], cwd=scratch, check=True)
            Path(scratch, "made").rename(made)
    return made
