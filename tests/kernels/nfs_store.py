# SPDX-License-Identifier: Apache-2.0
"""The `file:` store on Linux's NFS server, with default options. Only for the guest of `test_nfs_store.py`.

Each client is a mount from a network namespace of its own, so it has its own caches, locks and lease.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

from farmd.base.files.durable import replace_file
from farmd.registers import files
from farmd.registers.files import FolderStore
from farmd.registers.store import StoredValue, honours_conditions
from tests.support.registers import add_one_by_one

EXPORT = Path("/run/export")
_NO_LEASE_S = 30
"""A swap that is quicker has not waited for a lease, which lasts 90 s."""
_numbers = itertools.count(1)


def sh(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def start_server() -> None:
    sh(f"""
        ip link set lo up
        mount -t tmpfs state /var/lib
        mkdir -p {EXPORT} /var/lib/nfs/v4recovery
        touch /var/lib/nfs/etab /var/lib/nfs/rmtab
        mkfs.ext4 -q /dev/ram0
        mount /dev/ram0 {EXPORT}
        mount -t nfsd nfsd /proc/fs/nfsd
        exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=0 10.9.0.0/16:{EXPORT}
        rpc.mountd -N 2 -N 3
        echo 10 >/proc/fs/nfsd/nfsv4gracetime
        rpc.nfsd -N 3 8
    """)


class Client:
    def __init__(self) -> None:
        n = next(_numbers)
        self.folder, self._cable = Path(f"/run/client{n}"), f"cable{n}"
        options = f"vers=4.2,addr=10.9.{n}.1,clientaddr=10.9.{n}.2"
        sh(f"""
            mkdir {self.folder}
            ip netns add c{n}
            ip link add cable{n} up type veth peer name eth0 netns c{n}
            ip address add 10.9.{n}.1/24 dev cable{n}
            nsenter --net=/run/netns/c{n} unshare --uts sh -ec '
                hostname c{n}
                ip address add 10.9.{n}.2/24 dev eth0
                ip link set eth0 up
                mount -i -t nfs -o {options} 10.9.{n}.1:/ {self.folder}'
        """)
        self.store = FolderStore(self.folder)

    def cable(self, state: str) -> None:
        sh(f"ip link set {self._cable} {state}")


def delegations(name: str) -> int:
    inode = f":{(EXPORT / name).stat().st_ino} "
    return sum("DELEG" in line and inode in line for line in Path("/proc/locks").read_text().splitlines())


def swaps_at_once(client: Client, name: str, new: bytes) -> None:
    began_s = time.monotonic()
    assert client.store.swap(name, client.store.read(name), new)
    print(f"the survivor's swap took {(took_s := time.monotonic() - began_s):.2f} s")
    assert took_s < _NO_LEASE_S


def one_server_gets_the_first_vote(a: Client, b: Client) -> None:
    for each in (a, b, a, b):
        assert not (each.folder / "first").exists()  # The client remembers that.
    assert a.store.swap("first", StoredValue(), b"a")
    assert b.store.read("first").data == b"a"
    assert b.store.swap("first", StoredValue(), b"b") is None
    assert honours_conditions(b.store, "trial")


def a_replaced_file_that_is_still_open_is_not_read(a: Client, b: Client) -> None:
    held = a.store.swap("open", StoredValue(), b"1")
    assert b.store.read("open") == held
    with (EXPORT / "open").open():
        held = a.store.swap("open", held, b"2")
        assert b.store.read("open") == held


def two_servers_lose_no_change(a: Client, b: Client) -> None:
    stores = (a.store, b.store)
    a.store.swap("race", StoredValue(), b"0")
    with ThreadPoolExecutor(2) as both:
        list(both.map(add_one_by_one, stores, ["race"] * 2, [40] * 2))
    assert [store.read("race").data.split()[0] for store in stores] == [b"80", b"80"]


def a_dead_server_blocks_nobody(a: Client, b: Client) -> None:
    """Other programs have read the register, and got delegations."""
    replace_file(a.folder / "dead", b"1")
    deadline_s = time.monotonic() + 120
    while delegations("dead") < 2:
        assert time.monotonic() < deadline_s, "this server gives no delegations, so the case shows nothing"
        (a.folder / "dead").read_bytes(), (b.folder / "dead").read_bytes()
        time.sleep(1)
    while time.monotonic() < deadline_s - 45:  # The server gives none for up to a minute after a recall.
        assert a.store.read("dead").data == b.store.read("dead").data == b"1"
        time.sleep(5)
    assert delegations("dead") == 0
    a.cable("down")
    try:
        swaps_at_once(b, "dead", b"2")
    finally:
        a.cable("up")


def a_late_rename_overwrites_nothing(a: Client, b: Client) -> None:
    held, rename = a.store.swap("late", StoredValue(), b"1"), os.rename

    def cut_off(proposal: Path, register: Path) -> None:
        if register.parent != a.folder:
            return rename(proposal, register)
        a.cable("down")
        with ThreadPoolExecutor(1) as thread:
            on_its_way = thread.submit(rename, proposal, register)
            try:
                swaps_at_once(b, "late", b"2 of b")
            finally:
                a.cable("up")
            return on_its_way.result()

    with patch("os.rename", cut_off):
        assert a.store.swap("late", held, b"2 of a") is None
    assert (EXPORT / "late").read_bytes() == a.store.read("late").data == b"2 of b"


CASES = (
    one_server_gets_the_first_vote,
    a_replaced_file_that_is_still_open_is_not_read,
    two_servers_lose_no_change,
    a_late_rename_overwrites_nothing,
    a_dead_server_blocks_nobody,
)


def main() -> None:
    if "farm.folder=" not in Path("/proc/cmdline").read_text():
        sys.exit("This changes the machine that it runs on. Run tests/kernels/test_nfs_store.py")
    files.ANSWER_S = _NO_LEASE_S  # The processor is emulated.
    start_server()
    a, b = Client(), Client()
    for case in CASES:
        try:
            case(a, b)
            print(f"right: {case.__name__}")
        except Exception:
            traceback.print_exc()


if __name__ == "__main__":
    main()
