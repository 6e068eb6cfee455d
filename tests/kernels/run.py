# SPDX-License-Identifier: Apache-2.0
"""Packet tests under another kernel: Debian's own, in QEMU, on this machine's files.

`python -m tests.kernels.run` runs those in which kernels may differ, `--all` every one. The kernel is the one that
`linux-image-amd64` stands for in the release that `--debian` names (6.1 in 12, 6.12 in 13). It is not installed.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from farmd.lab import serverdisk
from farmd.lab.plan import DEFAULT_DEBIAN, SUITES
from tests.kernels.image import archive, closure

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / ".build" / "kernels"
_NFTABLES = ("crc32c_generic", "nft_chain_nat", "nft_nat", "nft_flow_offload", "nf_flow_table_inet")
"""The first must be loaded before the others, which do not name it."""
MODULES = (
    "virtio_pci", "9pnet_virtio", "9p", "overlay", "veth", "macvlan", "sch_ingress", "cls_bpf", "cls_u32", *_NFTABLES,
    "nf_conntrack_netlink", "bonding", "loop", "ext4", "fuse", "virtio_blk", "tcp_diag", "udp_diag",
)  # fmt: skip
WANTED = (
    "boot/vmlinuz-*",
    "lib/modules/*/modules.builtin",
    *(f"lib/modules/*/kernel/{each}/*" for each in ("crypto", "lib", "fs", "net")),
    *(f"lib/modules/*/kernel/drivers/{each}/*" for each in ("virtio", "net", "block")),
)
"""What a guest needs of the package."""
# With that release's own apt. Debian 13 has the modules below /usr.
_FETCH = """
target=$1
shift
cp /etc/resolv.conf "$root/etc/resolv.conf"
chroot "$root" apt-get -q update
chroot "$root" sh -ec 'apt-get -q download $(apt-cache depends linux-image-amd64 | sed -n "s/.*Depends: //p")'
dpkg-deb --fsys-tarfile "$root"/linux-image-*.deb | tar -x -C "$target" --transform s,^./usr/,./, --wildcards "$@"
"""

EMULATION = "tcg,thread=single"
"""With a thread for each processor, QEMU 7.2 can run stale code while Linux patches itself, and the guest panics."""

GUESTS_ONLY = ("tests/kernels/flowtable.py", "tests/kernels/bond.py", "tests/kernels/image_growth.py")
TESTS = (
    *GUESTS_ONLY,
    "tests/packet/test_lease.py::test_zero_and_the_past_close_at_once",
    "tests/packet/test_decision.py::test_the_bucket_is_the_oracles",
    "tests/packet/test_decision.py::test_nothing_for_a_vip_passes_when_the_lease_is_over",
    "tests/packet/test_sockets.py",
    "tests/packet/test_tc.py",
    "tests/packet/test_replay.py",
    "tests/packet/test_fence.py",
    "tests/packet/test_taps.py",
    "tests/packet/test_meter.py::test_a_status_of_500_and_a_reset_are_failures",
    "tests/packet/test_obstacles.py::test_a_fence_that_a_traffic_shaper_displaces_comes_back_or_is_reported",
    "tests/packet/test_obstacles.py::test_a_filter_that_was_taken_off_its_interface_comes_back",
    "tests/packet/test_guests.py::test_a_guests_connection_outlives_a_move_of_its_bucket",
    "tests/packet/test_refusing.py::test_a_block_drops_all_protocols_for_a_vip_and_nothing_else",
    "tests/packet/test_refusing.py::test_of_many_syns_at_once_only_the_allowed_ones_connect",
    "tests/packet/test_sessions.py::test_a_move",
    "tests/packet/test_neighbours.py::test_arp",
    "tests/packet/test_neighbours.py::test_neighbour_discovery",
    "tests/packet/test_headers.py::TestFragments",
)
"""What another kernel may see otherwise: all programs load, and call every helper that they know."""
EVERYTHING = ("tests/packet", "tests/native/test_kernel.py", *GUESTS_ONLY, "--ignore=tests/packet/test_peers.py")
"""That one tests a bench with rules of nftables that the guest has no modules for."""

LIMIT_S, LIMIT_ALL_S = 1800.0, 6 * 3600.0
"""How long a guest may take. An emulated processor is some twenty times slower."""

_ENDED = re.compile(r"^guest: exit (\d+)\r?$", re.MULTILINE)
_UNAME = re.compile(r"^guest: Linux (\S+)\r?$", re.MULTILINE)


class CannotRunError(Exception):
    """No kernel or no emulator; the text says what to do."""


@dataclass(frozen=True, slots=True)
class Kernel:
    """A kernel image and its modules (lib/modules/VERSION)."""

    image: Path
    modules: Path


@dataclass(frozen=True, slots=True)
class Result:
    """How a command ended in a guest. `status` is None if the guest died."""

    kernel: str
    status: int | None
    console: str
    seconds: float


def find_kernel(debian: int = DEFAULT_DEBIAN) -> Kernel:
    """Return the kernel of a release of Debian, fetched and unpacked if it is not there. Raises CannotRunError."""
    if platform.machine() != "x86_64":
        raise CannotRunError("the other kernel is one for x86_64; run this on such a machine")
    unpacked = FOLDER / f"debian{debian}"
    if not all(any(unpacked.glob(pattern)) for pattern in WANTED):
        FOLDER.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
            disk = Path(scratch, "disk.img")
            part = Path(scratch, "part")
            part.mkdir()
            serverdisk.copy(serverdisk.disk((), print, debian), disk)
            serverdisk.change(disk, _FETCH, [str(part), *(f"*/{pattern}" for pattern in WANTED)])
            shutil.rmtree(unpacked, ignore_errors=True)
            part.rename(unpacked)
    image = max(unpacked.glob("boot/vmlinuz-*"))
    return Kernel(image, unpacked / "lib" / "modules" / image.name.removeprefix("vmlinuz-"))


def run_in_guest(
    kernel: Kernel,
    command: str,
    *,
    modules: Sequence[str] = MODULES,
    disk: Path | None = None,
    devices: Sequence[str] = (),
    accelerator: str = EMULATION,
    limit_s: float = LIMIT_S,
    show: Callable[[str], object] = lambda _: None,
) -> Result:
    """Run a shell command in the project's folder under `kernel`. `show` gets each line as soon as the guest has
    written it. The image `disk` is its /dev/vda, and `devices` are more options for QEMU. Raises CannotRunError."""
    emulator = shutil.which("qemu-system-x86_64")
    if emulator is None:
        raise CannotRunError("QEMU is missing: make kernels, or apt-get install qemu-system-x86")
    init = FOLDER / f"init-{os.getpid()}"
    initrd = FOLDER / f"initrd-{os.getpid()}"
    _run(["cc", "-static", "-O1", "-Wall", "-Wextra", "-Werror", "-o", str(init), f"{ROOT}/tests/kernels/init.c"], ROOT)
    initrd.write_bytes(archive(init, closure(kernel.modules, modules), command))
    init.unlink()
    cpus = min(2, len(os.sched_getaffinity(0)))
    machine = [emulator, "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"]
    machine += ["-m", "2048", "-smp", str(cpus), *devices]
    machine += ["-accel", accelerator, "-cpu", "max", "-kernel", str(kernel.image), "-initrd", str(initrd)]
    # On a busy machine the emulated timer is too late for the kernel's check of it.
    machine += ["-append", f"console=ttyS0 quiet panic=-1 no_timer_check mitigations=off farm.folder={ROOT}"]
    machine += ["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"]
    if disk is not None:
        machine += ["-drive", f"file={disk},format=raw,if=virtio,cache=unsafe"]
    began = time.monotonic()
    try:
        console = _follow(machine, limit_s, show)
    finally:
        initrd.unlink()
    release, ended = _UNAME.search(console), _ENDED.search(console)
    return Result(
        release[1] if release else "no kernel", int(ended[1]) if ended else None, console, time.monotonic() - began
    )


def _follow(machine: list[str], limit_s: float, show: Callable[[str], object]) -> str:
    """What an emulator prints until it ends, or until it is ended after `limit_s`."""
    lines = []
    with subprocess.Popen(
        machine, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as emulator:
        assert emulator.stdout is not None
        late = threading.Timer(limit_s, emulator.kill)
        late.start()
        try:
            for line in emulator.stdout:
                lines.append(line)
                show(line)
        finally:
            late.cancel()
    if emulator.returncode:
        lines.append(f"\nthe emulator ended with {emulator.returncode}; the guest has {limit_s:.0f} s at the most")
    return "".join(lines)


def _run(command: list[str], folder: Path, **variables: str) -> str:
    environment = os.environ | variables
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CannotRunError(f"{shlex.join(command)} failed:\n{done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def prepare(tests: tuple[str, ...]) -> None:
    """Import the tests here first: the guest then finds every module compiled, which it would do itself for minutes.

    Raises CannotRunError if one cannot be imported.
    """
    _run([sys.executable, "-m", "pytest", "--collect-only", "-q", *tests], ROOT, PYTHONDONTWRITEBYTECODE="")


def pytest_command(tests: tuple[str, ...]) -> str:
    """What the guest runs. Only the guest as a whole has a time limit."""
    options = ["-v", "--durations=10", "--timeout=0", "-p", "no:cacheprovider", "--color=no", "--tb=short"]
    return shlex.join([".venv/bin/python", "-m", "pytest", *options, *tests])


def main() -> int:
    """Run the tests in a guest; its exit status, or 1 and one sentence."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true", help="every packet test: hours, if the processor is emulated")
    parser.add_argument("--accelerator", default="tcg", choices=["kvm", "tcg"], help="kvm is faster where it works")
    parser.add_argument("--debian", type=int, default=DEFAULT_DEBIAN, choices=SUITES, help="whose kernel")
    chosen = parser.parse_args()
    tests, limit_s = (EVERYTHING, LIMIT_ALL_S) if chosen.all else (TESTS, LIMIT_S)
    try:
        prepare(tests)
        result = run_in_guest(
            find_kernel(chosen.debian),
            pytest_command(tests),
            accelerator=EMULATION if chosen.accelerator == "tcg" else chosen.accelerator,
            limit_s=limit_s,
            show=partial(print, end="", flush=True),
        )
    except CannotRunError as error:
        print(f"kernels: {error}", file=sys.stderr)
        return 1
    status = "died" if result.status is None else f"exit {result.status}"
    print(f"Linux {result.kernel}: {status} after {result.seconds:.0f} s; this machine runs {platform.release()}")
    return 1 if result.status is None else result.status


if __name__ == "__main__":
    sys.exit(main())
