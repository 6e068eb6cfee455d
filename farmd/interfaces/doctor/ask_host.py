# SPDX-License-Identifier: Apache-2.0
"""Gathers `HostFacts`. Loads the filter once to hear what the verifier says, and attaches nothing."""

from __future__ import annotations

import json
import os
import platform
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import KernelError, reason
from farmd.base.files import selinux
from farmd.base.files.mount_table import MountTable
from farmd.base.findings.catalogue.tools import DOCTOR_CANNOT_READ
from farmd.base.net import sysctl
from farmd.cluster.filter import control
from farmd.cluster.filter.kernel import capabilities, load
from farmd.host.realtime import lock_memory, run_first
from farmd.interfaces.doctor.facts import HostFacts
from farmd.interfaces.doctor.host import NEEDED

_CLOCK = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")

EngineRights = tuple[str | None, str | None]


def ask(pin_dir: Path, rights: EngineRights | None = None) -> HostFacts:
    """Gather the facts about this machine's kernel, clock and rights, by loading the filter once. Raises KernelError.

    A caller with threads must pass the `rights` that it has tried before it started them.
    """
    realtime, memory = rights or try_engine_rights()
    refusal, advice = _try_loading({control.xdp_object(): control.PROGRAMS, control.TC_OBJECT: control.TC_PROGRAMS})
    fence_refusal, _ = _try_loading({control.OBJECT: control.FENCE_PROGRAMS})
    mounts = MountTable()
    return HostFacts(
        release=platform.release(),
        jit=sysctl.read("core/bpf_jit_enable"),
        btf=control.KERNEL_BTF.exists(),
        capabilities=capabilities(),
        object_refusal=refusal,
        object_advice=advice,
        fence_refusal=fence_refusal,
        bpffs_at=bpffs_of(pin_dir, mounts),
        clock_source=next(iter(_lines(_CLOCK)), None),
        realtime_refusal=realtime,
        memory_lock_refusal=memory,
        selinux=selinux.mode(),
        unlabelled_mirrors=unlabelled_mirrors(mounts),
    )


def bpffs_of(folder: Path, mounts: MountTable) -> str | None:
    """Return the mount point of the bpffs that `folder` is on; None if it is on none."""
    return next((str(entry.path) for entry in mounts.way_to(folder)[-1:] if entry.mount.kind == "bpf"), None)


def unlabelled_mirrors(mounts: MountTable) -> tuple[str, ...]:
    """Return the mount points of the mirrors that lack the SELinux mount option `context`."""
    mirrors = (entry for entry in mounts.entries if entry.mount.kind == "fuse.farmd-mirror")
    return tuple(
        str(entry.path) for entry in mirrors if not any(option.startswith("context=") for option in entry.options)
    )


def _lines(path: Path) -> list[str]:
    """Return the lines of the kernel's file `path`; empty if it does not exist. Raises KernelError if unreadable."""
    try:
        return path.read_text().splitlines()
    except FileNotFoundError:
        return []
    except OSError as error:
        raise DOCTOR_CANNOT_READ.error(path=path, cause=reason(error)) from error


def _try_loading(programs: dict[Path, tuple[str, ...]]) -> tuple[str | None, str]:
    """Load BPF `programs` as a test, and return (the kernel's refusal, the remedy); (None, "") if they load.

    `programs` has the program names by object file. Root may load what farmd's unit may not, so the test has only the
    unit's capabilities.
    """
    try:
        with libc.only_capabilities(NEEDED.values()):
            for path, names in programs.items():
                load(path, {}, names).close()
    except KernelError as error:
        return f"{error.subject}: {error.cause}", error.next_step
    return None, ""


def try_engine_rights() -> EngineRights:
    """Return why real-time priority and locked memory are refused; None for each that is granted.

    A forked child tries both, so that this process stays unchanged.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(reader)
        os.write(writer, json.dumps([run_first() or None, lock_memory() or None]).encode())
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        answer = pipe.read()
    os.waitpid(child, 0)
    realtime, memory = json.loads(answer)
    return realtime, memory
