# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_ready_mirrors.py` shares with other tests."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

from farmd.lab.plan import VIP

PACKAGES = (
    *("mariadb-server", "samba", "firebird3.0-server", "firebird3.0-utils"),
    *("qemu-system-x86", "podman", "podman-compose", "runc", "busybox-static"),
    # For packages of SafeKit's users, so that one disk is built for both.
    *("apache2", "postgresql", "libvirt-daemon-system", "libvirt-clients", "iptables"),
)

FIREBIRD = "localhost:/var/lib/firebird/3.0/data/d.fdb"
GUEST_PORT, PAGE_PORT, STORE_PORT = 8081, 8082, 8080

INSERT = "INSERT INTO t SELECT MAX(n)+1 FROM t; SELECT MAX(n), MAX(n)-1 FROM t"
SMB = f"smbclient -s /dev/null -U% //{VIP}/share -c"
# Each file has the next number as its name, and the numbers from there on as its lines.
LINES = 2000
PUT = f"""names=$({SMB} ls) && found=$(grep -oP '^  n-\\K[0-9]+' <<< "$names" | sort -n | tail -n 1) && """
PUT += f'n=$((found+1)) && seq $n $((n+{LINES - 1})) | {SMB} "put - n-$n" >&2 && echo $n $found'
COUNT = "SET HEADING OFF; INSERT INTO t SELECT MAX(n)+1 FROM t; COMMIT; SELECT MAX(n), MAX(n)-1 FROM t;"
# A machine's serial port has one client at a time, and farmd wants to look, too.
HEAR = 'read -r; for line in {1..9}; do read -r line && echo "$line"; done'
READ = '{ read -r n found && [ "$found" ] && echo $n $found $n; }'
ASKS = {
    "mariadb": f"mariadb --no-defaults -h {VIP} -u lab -plab -Ne '{INSERT}' d",
    "samba": f"{{ {PUT}; }}",
    "firebird": f"isql-fb -q -bail -user lab -password lab '{FIREBIRD.replace('localhost', str(VIP))}' <<< '{COUNT}'",
    "vm": f"{{ {HEAR}; }} < /dev/tcp/{VIP}/{GUEST_PORT}",
    "counter": f"curl -sf http://{VIP}:{PAGE_PORT}/n | {READ}",
    "store": f"curl -sf http://{VIP}:{STORE_PORT}/n | {READ}",
}


def boot_sector(folder: Path) -> bytes:
    """The disk of a virtual machine that counts."""
    source, made, disk = Path(__file__).parents[2] / "servers/guest.S", folder / "guest.o", folder / "guest"
    subprocess.run(["as", "--32", "-o", made, source], check=True)
    subprocess.run(["ld", "-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o", disk, made], check=True)
    return disk.read_bytes().ljust(1 << 20, b"\0")


def asks_for_a_black_out() -> dict[str, str]:
    """When both servers lose their power, only what was flushed is promised, and neither knows whom to wake."""
    asks = ASKS | {"samba": ASKS["samba"].replace("/share", "/flushed")}
    for name in ("counter", "store"):  # A rename is on the disk when the next number is.
        asks[name] = asks[name].replace("echo $n", "echo $((n-1))")
    return {name: f"timeout 30 bash -c {shlex.quote(ask)}" for name, ask in asks.items()}
