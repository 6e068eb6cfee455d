# SPDX-License-Identifier: Apache-2.0
"""Gathers `HostFacts`. Loads the filter once to hear what the verifier says, and attaches nothing."""

from __future__ import annotations

import json
import os
import platform
from pathlib import Path

from farmd.base.errors import KernelError, reason
from farmd.base.files import selinux
from farmd.base.files.mount_table import MountTable
from farmd.base.net import sysctl
from farmd.doctor.facts import HostFacts
from farmd.filter.control import OBJECT, TC_OBJECT
from farmd.filter.kernel import capabilities, load
from farmd.findings.catalogue.tools import DOCTOR_CANNOT_READ
from farmd.host.realtime import lock_memory, run_first

_BTF = Path("/sys/kernel/btf/vmlinux")
_CLOCK = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")
_PROGRAMS = ("farm_filter", "farm_explain", "farm_renew")


def ask(pin_dir: Path) -> HostFacts:
    """Facts about this machine. Raises KernelError."""
    refusal, advice = _try_object()
    realtime, memory = _try_engine_rights()
    mounts = MountTable()
    return HostFacts(
        release=platform.release(),
        jit=sysctl.read("core/bpf_jit_enable"),
        btf=_BTF.exists(),
        capabilities=capabilities(),
        object_refusal=refusal,
        object_advice=advice,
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


def _try_object() -> tuple[str | None, str]:
    try:
        load(OBJECT, {}, _PROGRAMS).close()
        load(TC_OBJECT, {}, ("farm_filter",)).close()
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
