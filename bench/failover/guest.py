# SPDX-License-Identifier: Apache-2.0
"""How long a libvirt guest pauses in a switchover, and what its disk loses on a mirror.

    python -m bench.failover.guest [--turns 5]

Needs the package of `make deb`. The guests run under emulation on three whole servers, whose disks are in memory. A
pause is the longest gap between the answers to a ping every 20 ms. For comparison, libvirt alone saves and restores the
same guest on one node. `qemu-img bench` takes turns in the guest's folder and beside it. Exits 1 if the small guest's
median pause is over 5 s.
"""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from typing import Any

from bench.report import publish, spread, table
from farmd.lab import netns
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package
from tests.servers.database import PAIR
from tests.servers.libvirt_guests import IMAGES, PACKAGES, LabGuest, exchange, form_hosts, sh

_GOAL_S = 5.0
_SETTLE_S = 5.0
_GUESTS = {LabGuest("small", 50): 64, LabGuest("large", 51, memory_mib=2048): 1536}
"""Each with the MiB that it fills after its boot. QEMU does not write pages of zeros."""
_DISK_LOADS = {
    "synced": "-w -c 2000 -s 4k -d 1 --flush-interval=1",
    "small": "-w -c 20000 -s 4k -d 16",
    "large": "-w -c 500 -s 1M -d 4 --flush-interval=500",
    "read": "-c 20000 -s 4k -d 16",
}


def pause_s(lab: Lab, guest: LabGuest, move: Callable[[], object]) -> float:
    """Return for how long `guest` answers no ping during `move`. One TCP connection must outlast that."""
    time.sleep(_SETTLE_S)
    for node in PAIR:  # Else the saved memory of earlier turns would fill this machine's.
        sh(lab, node, "sync --file-system /; fstrim /")
    ping = netns.enter(lab.plan.host("client1").namespace, ["ping", "-D", "-i", "0.02", guest.address])
    with guest.connect(lab, 300) as connection, subprocess.Popen(ping, stdout=subprocess.PIPE, text=True) as pings:
        lines: list[str] = []
        with ThreadPoolExecutor(1) as reader:
            reader.submit(lines.extend, pings.stdout or ())
            try:
                boot = exchange(connection, "hello")
                time.sleep(1.0)
                move()
                if exchange(connection, "hello") != boot:
                    raise SystemExit("the guest has rebooted")
                time.sleep(1.0)
            finally:
                pings.terminate()
    times = [float(line[1 : line.index("]")]) for line in lines if "bytes from" in line]
    return max(later - earlier for earlier, later in pairwise(times))


def pauses(lab: Lab, guest: LabGuest, filled_mib: int, turns: int) -> dict[str, Any]:
    """Return the pauses of `guest` with libvirt alone and in switchovers. It is a module afterwards."""
    guest.define(lab, "node1")
    sh(lab, "node1", f"virsh start {guest.name}")
    guest.wait_answer(lab)
    if not guest.say(lab, f"fill {filled_mib}", 900):
        raise SystemExit("the guest has not filled its memory")
    by_hand = f"virsh save {guest.name} {IMAGES}/saved; virsh restore {IMAGES}/saved; rm {IMAGES}/saved"
    alone = [pause_s(lab, guest, partial(sh, lab, "node1", by_hand)) for _ in range(turns)]
    guest.protect(lab, "node1")
    command = f"farmctl switchover {guest.name}"
    moves = [pause_s(lab, guest, partial(sh, lab, guest.host(lab), command)) for _ in range(turns)]
    print(f"{guest.name}: switchovers pause it for {', '.join(f'{move_s:.1f}' for move_s in moves)} s", flush=True)
    sizes = {"memory_mib": guest.memory_mib, "filled_mib": filled_mib}
    return {**sizes, "libvirt": spread(alone, 2), "switchover": spread(moves, 2)}


def disk_seconds(lab: Lab, guest: LabGuest, turns: int) -> dict[str, dict[str, float]]:
    """Return the median seconds of each of `_DISK_LOADS` on a qcow2 disk, in the folder of `guest` and beside it."""
    node, files = guest.host(lab), {"local": f"{IMAGES}/bench.qcow2", "mirror": f"{guest.folder}/bench.qcow2"}
    sh(lab, node, f"virsh suspend {guest.name}")
    seconds: dict[str, dict[str, list[float]]] = {load: {place: [] for place in files} for load in _DISK_LOADS}
    for place, file in [*files.items()] * turns:
        sh(lab, node, f"qemu-img create -q -f qcow2 {file} 1G")
        for load, options in _DISK_LOADS.items():
            output = sh(lab, node, f"qemu-img bench -f qcow2 -t none {options} {file}")
            seconds[load][place] += map(float, re.findall(r"completed in ([\d.]+) seconds", output))
        sh(lab, node, f"rm {file}")
    return {
        load: {place: statistics.median(runs) for place, runs in places.items()} for load, places in seconds.items()
    }


def main() -> int:
    """Measure, print the tables, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=5)
    turns = parser.parse_args().turns
    lab = Servers(LabPlan(name=lab_name(), clients=1, servers=True, packages=PACKAGES))
    try:
        lab.up()
        form_hosts(lab, newest_package())
        small, large = _GUESTS
        guests = [pauses(lab, small, _GUESTS[small], turns)]
        disk = disk_seconds(lab, small, turns)
        guests.append(pauses(lab, large, _GUESTS[large], turns))
    finally:
        lab.down()
    rows = [(guest["memory_mib"], guest["libvirt"]["p50"], guest["switchover"]["p50"]) for guest in guests]
    print(table(("MiB", "libvirt alone, s", "switchover, s"), rows))
    print(table(("qemu-img bench", "local, s", "mirror, s"), [(load, *times.values()) for load, times in disk.items()]))
    print(f"written: {publish('guest', {'turns': turns, 'guests': guests, 'disk': disk, 'loads': _DISK_LOADS})}")
    return 1 if guests[0]["switchover"]["p50"] > _GOAL_S else 0


if __name__ == "__main__":
    sys.exit(main())
