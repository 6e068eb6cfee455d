# SPDX-License-Identifier: Apache-2.0
"""Rules about the server and its kernel. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from farmd.base.findings.catalogue.doctor import (
    BPF_JIT_OFF,
    BTF_MISSING,
    CAPABILITIES_MISSING,
    CLOCK_SLOW,
    CLOCK_STOPS_IN_PAUSE,
    CLOCK_UNKNOWN,
    FENCE_REFUSED,
    FILTER_REFUSED,
    KERNEL_TOO_OLD,
    MEMORY_LOCK_REFUSED,
    MIRROR_UNLABELLED,
    PIN_DIR_NOT_BPFFS,
    REAL_TIME_REFUSED,
)
from farmd.interfaces.doctor.facts import HostFacts
from farmd.interfaces.doctor.finding import Diagnosis, of_finding, ok

OLDEST_KERNEL = (6, 1)
NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""The capabilities of farmd.service, and their numbers."""
_BPFFS = Path("/sys/fs/bpf")
_CLOCK_STOPS = ("xen", "hyperv_clocksource_tsc_page", "hyperv_clocksource_msr")
"""`kvm-clock` stops, too, but the engine notices that (`farmd.cluster.engine.pauses`)."""
_CLOCK_SLOW = ("acpi_pm", "hpet", "jiffies", "refined-jiffies")


def diagnose(facts: HostFacts, pin_dir: Path) -> Iterator[Diagnosis]:
    """Yield the diagnoses of all checks of the host, for a node that has a filter."""
    yield check_kernel(facts)
    yield check_jit(facts)
    yield check_btf(facts)
    yield check_capabilities(facts)
    yield check_filter_loads(facts)
    yield check_bpffs(facts, pin_dir)
    yield from diagnose_without_filter(facts)


def diagnose_external(facts: HostFacts) -> Iterator[Diagnosis]:
    """Yield the diagnoses of the host, for a node whose clients a load balancer or a router brings."""
    yield check_fence_loads(facts)
    yield from diagnose_without_filter(facts)


def diagnose_without_filter(facts: HostFacts) -> Iterator[Diagnosis]:
    """Yield the diagnoses of the host that concern every node, even a witness: clock, priority, memory, SELinux."""
    yield check_clock(facts)
    yield check_realtime(facts)
    yield check_memory_lock(facts)
    if facts.selinux:
        yield check_selinux(facts)


def check_kernel(facts: HostFacts) -> Diagnosis:
    """Judge the kernel's version. An old one fails only if it also refuses the filter, because vendors backport."""
    match = re.match(r"(\d+)\.(\d+)", facts.release)
    version = (int(match[1]), int(match[2])) if match else (0, 0)
    oldest = ".".join(map(str, OLDEST_KERNEL))
    may_load = all(facts.capabilities >> number & 1 for number in NEEDED.values())
    if facts.object_refusal is not None and may_load and version < OLDEST_KERNEL:
        return of_finding("kernel", KERNEL_TOO_OLD(release=facts.release, oldest=oldest))
    return ok("kernel", f"Linux {facts.release}")


def check_jit(facts: HostFacts) -> Diagnosis:
    """Judge whether the kernel compiles BPF programs. Interpreted, each packet costs several times as much."""
    if facts.jit == 0:
        return of_finding("bpf-jit", BPF_JIT_OFF())
    if facts.jit is None:
        return ok("bpf-jit", "whether BPF programs are compiled does not show in this network namespace")
    return ok("bpf-jit", "BPF programs are compiled")


def check_btf(facts: HostFacts) -> Diagnosis:
    """Judge whether the kernel has BTF type information, which the filter's maps need."""
    if not facts.btf:
        return of_finding("kernel-btf", BTF_MISSING())
    return ok("kernel-btf", "the kernel has type information (BTF)")


def check_capabilities(facts: HostFacts) -> Diagnosis:
    """Judge whether this process has the capabilities that farmd needs."""
    missing = [name for name, number in NEEDED.items() if not facts.capabilities >> number & 1]
    if missing:
        return of_finding("capabilities", CAPABILITIES_MISSING(missing=", ".join(missing)))
    return ok("capabilities", f"this process has {', '.join(NEEDED)}")


def check_filter_loads(facts: HostFacts) -> Diagnosis:
    """Judge whether the kernel's verifier accepts the filter and the fence."""
    if facts.object_refusal is not None:
        return of_finding("filter-loads", FILTER_REFUSED(why=facts.object_refusal, remedy=facts.object_advice))
    return ok("filter-loads", "the kernel accepts filter and fence with the capabilities of farmd.service")


def check_fence_loads(facts: HostFacts) -> Diagnosis:
    """Judge whether a node without a filter can load the fence, which only a database needs."""
    if facts.fence_refusal is None:
        return ok("fence-loads", "the kernel accepts the fence with the capabilities of farmd.service")
    return of_finding("fence-loads", FENCE_REFUSED(why=facts.fence_refusal))


def check_bpffs(facts: HostFacts, pin_dir: Path) -> Diagnosis:
    """Judge whether `pin_dir` is on a bpffs, or below /sys/fs/bpf, which farmd mounts itself.

    The filter outlives farmd only because it is pinned there.
    """
    if facts.bpffs_at is not None:
        return ok("bpffs", f"the filter is kept in {pin_dir}, on the bpffs at {facts.bpffs_at}")
    if pin_dir.is_relative_to(_BPFFS):
        return ok("bpffs", f"no bpffs is mounted at {_BPFFS} yet; farmd mounts it when it starts")
    return of_finding("bpffs", PIN_DIR_NOT_BPFFS(pin_dir=pin_dir, _BPFFS=_BPFFS))


def check_clock(facts: HostFacts) -> Diagnosis:
    """Judge the kernel's clock source. The lease needs one that runs on during a pause, and is quick to read."""
    if facts.clock_source is None:
        return of_finding("clock-source", CLOCK_UNKNOWN())
    if facts.clock_source in _CLOCK_STOPS:
        return of_finding("clock-source", CLOCK_STOPS_IN_PAUSE(clock_source=facts.clock_source))
    if facts.clock_source in _CLOCK_SLOW:
        return of_finding("clock-source", CLOCK_SLOW(clock_source=facts.clock_source))
    return ok("clock-source", f"the clock is {facts.clock_source}")


def check_realtime(facts: HostFacts) -> Diagnosis:
    """Judge whether the engine may have real-time priority. Without it, a busy machine wakes it up to 0.1 s late."""
    if facts.realtime_refusal is not None:
        return of_finding("real-time", REAL_TIME_REFUSED(realtime_refusal=facts.realtime_refusal))
    return ok("real-time", "the engine may run with real-time priority")


def check_selinux(facts: HostFacts) -> Diagnosis:
    """Judge whether all mirrors are mounted with an SELinux label, without which a confined service cannot use them."""
    if facts.unlabelled_mirrors:
        return of_finding("selinux", MIRROR_UNLABELLED(mode=facts.selinux, paths=", ".join(facts.unlabelled_mirrors)))
    return ok("selinux", f"SELinux is {facts.selinux}; a mirror is mounted with the label of its first directory")


def check_memory_lock(facts: HostFacts) -> Diagnosis:
    """Judge whether the engine may lock its memory. Swapping in from a slow disk can outlast a lease."""
    if facts.memory_lock_refusal is not None:
        return of_finding("memory-lock", MEMORY_LOCK_REFUSED(memory_lock_refusal=facts.memory_lock_refusal))
    return ok("memory-lock", "the engine's memory is never swapped out")
