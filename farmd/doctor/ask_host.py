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
from farmd.base.net import sysctl
from farmd.doctor.facts import HostFacts
from farmd.doctor.host import NEEDED
from farmd.filter import control
from farmd.filter.kernel import capabilities, load
from farmd.findings.catalogue.tools import DOCTOR_CANNOT_READ
from farmd.host.realtime import lock_memory, run_first

_CLOCK = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")


def ask(pin_dir: Path) -> HostFacts:
    """Facts about this machine. Raises KernelError."""
    realtime, memory = _try_engine_rights()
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
    """The mount point of the bpffs that `folder` is on; None if it is on none."""
    return next((str(each.path) for each in mounts.way_to(folder)[-1:] if each.mount.kind == "bpf"), None)


def unlabelled_mirrors(mounts: MountTable) -> tuple[str, ...]:
    """The mounts of mirrors that have no option `context`."""
    mirrors = (each for each in mounts.entries if each.mount.kind == "fuse.farmd-mirror")
    return tuple(str(each.path) for each in mirrors if not any(one.startswith("context=") for one in each.options))


def _lines(path: Path) -> list[str]:
    """The lines of a file of the kernel; none if it has no such file. Raises KernelError if it cannot be read."""
    try:
        return path.read_text().splitlines()
    except FileNotFoundError:
        return []
    except OSError as error:
        raise DOCTOR_CANNOT_READ.error(path=path, cause=reason(error)) from error


def _try_loading(programs: dict[Path, tuple[str, ...]]) -> tuple[str | None, str]:
    """Return why farmd.service could not load these programs, and the next step; None if it could.

    Root may load what the unit may not, so the trial has only the unit's capabilities.
    """
    try:
        with libc.only_capabilities(NEEDED.values()):
            for path, names in programs.items():
                load(path, {}, names).close()
    except KernelError as error:
        return f"{error.subject}: {error.cause}", error.next_step
    return None, ""


def _try_engine_rights() -> tuple[str | None, str | None]:
    """Whether a process may be what the engine wants to be; tried in a child, so that we stay what we are."""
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
