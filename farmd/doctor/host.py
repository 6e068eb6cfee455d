# SPDX-License-Identifier: Apache-2.0
"""Rules about the server and its kernel. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from farmd.doctor.facts import HostFacts
from farmd.doctor.finding import Finding, fail, ok, warn

OLDEST_KERNEL = (6, 1)
NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""Capabilities without which farmd cannot work, and their numbers."""
_BPFFS = Path("/sys/fs/bpf")
_CLOCK_STOPS = ("kvm-clock", "xen", "hyperv_clocksource_tsc_page", "hyperv_clocksource_msr")
_CLOCK_SLOW = ("acpi_pm", "hpet", "jiffies", "refined-jiffies")


def judge(facts: HostFacts, pin_dir: Path) -> Iterator[Finding]:
    """Every finding about the host."""
    yield kernel(facts)
    yield jit(facts)
    yield btf(facts)
    yield capabilities(facts)
    yield program(facts)
    yield bpffs(facts, pin_dir)
    yield clock(facts)
    yield realtime(facts)
    yield memory_lock(facts)
    if facts.selinux:
        yield selinux(facts)


def judge_without_filter(facts: HostFacts) -> Iterator[Finding]:
    """The findings that concern a witness, which only votes."""
    yield clock(facts)
    yield realtime(facts)
    yield memory_lock(facts)
    if facts.selinux:
        yield selinux(facts)


def kernel(facts: HostFacts) -> Finding:
    """What counts is whether it takes the filter: vendors backport. The number only explains a refusal."""
    match = re.match(r"(\d+)\.(\d+)", facts.release)
    version = (int(match[1]), int(match[2])) if match else (0, 0)
    oldest = ".".join(map(str, OLDEST_KERNEL))
    may_load = all(facts.capabilities >> number & 1 for number in NEEDED.values())
    if facts.object_refusal is not None and may_load and version < OLDEST_KERNEL:
        return fail(
            "kernel",
            f"Linux {facts.release} is older than {oldest}, and does not take the filter",
            f"Boot Linux {oldest} or newer, or the newest kernel of your distribution",
        )
    return ok("kernel", f"Linux {facts.release}")


def jit(facts: HostFacts) -> Finding:
    """If the kernel interprets BPF programs, each packet costs several times as much."""
    if facts.jit == 0:
        return warn(
            "bpf-jit",
            "the kernel interprets the filter instead of compiling it, so each packet costs more",
            "Set net.core.bpf_jit_enable=1 in /etc/sysctl.d, then run `sysctl --system`",
        )
    if facts.jit is None:
        return ok("bpf-jit", "whether BPF programs are compiled does not show in this network namespace")
    return ok("bpf-jit", "BPF programs are compiled")


def btf(facts: HostFacts) -> Finding:
    """The filter's maps are described by BTF."""
    if not facts.btf:
        return fail(
            "kernel-btf",
            "the kernel has no type information (BTF), which the filter needs",
            "Boot a kernel with CONFIG_DEBUG_INFO_BTF, as distributions build theirs",
        )
    return ok("kernel-btf", "the kernel has type information (BTF)")


def capabilities(facts: HostFacts) -> Finding:
    """Which rights farmd would lack if it ran as the doctor does."""
    missing = [name for name, number in NEEDED.items() if not facts.capabilities >> number & 1]
    if missing:
        return fail("capabilities", f"this process lacks {', '.join(missing)}", "Run it, and farmd, as root")
    return ok("capabilities", f"this process has {', '.join(NEEDED)}")


def program(facts: HostFacts) -> Finding:
    """The kernel's verifier has the last word on the filter."""
    if facts.object_refusal is not None:
        return fail("filter-loads", facts.object_refusal, facts.object_advice)
    return ok("filter-loads", "the kernel accepts the filter (tried without attaching it)")


def bpffs(facts: HostFacts, pin_dir: Path) -> Finding:
    """The filter outlives farmd because it is pinned in a bpffs. farmd mounts the usual one itself."""
    if facts.bpffs_at is not None:
        return ok("bpffs", f"the filter is kept in {pin_dir}, on the bpffs at {facts.bpffs_at}")
    if pin_dir.is_relative_to(_BPFFS):
        return ok("bpffs", f"no bpffs is mounted at {_BPFFS} yet; farmd mounts it when it starts")
    return fail(
        "bpffs",
        f"`pin_dir` in farm.toml is {pin_dir}, which is on no bpffs, so the filter cannot be kept there",
        f"Set it to a folder below {_BPFFS}",
    )


def clock(facts: HostFacts) -> Finding:
    """The lease needs a clock that goes on while the machine is paused, and that is quick to read."""
    if facts.clock_source is None:
        return warn("clock-source", "the kernel does not tell its clock source", "Check that /sys is mounted")
    if facts.clock_source in _CLOCK_STOPS:
        return warn(
            "clock-source",
            f"the clock {facts.clock_source} stands still while this virtual machine is paused, "
            "so after a pause this node may serve clients that other nodes have taken over",
            "Do not pause or migrate it while it serves, or boot it with clocksource=tsc if the host's TSC is stable",
        )
    if facts.clock_source in _CLOCK_SLOW:
        return warn(
            "clock-source",
            f"the clock {facts.clock_source} is slow to read",
            "Run `dmesg | grep -i tsc`: it says why the kernel does not use tsc",
        )
    return ok("clock-source", f"the clock is {facts.clock_source}")


def realtime(facts: HostFacts) -> Finding:
    """Without real-time scheduling, a busy machine wakes the engine up to a tenth of a second late."""
    if facts.realtime_refusal is not None:
        return warn(
            "real-time",
            f"the kernel refuses real-time scheduling ({facts.realtime_refusal}): heartbeats may be late under load",
            "Grant CAP_SYS_NICE, and real-time bandwidth to the control group (cpu.rt_runtime_us on cgroup v1)",
        )
    return ok("real-time", "the engine may run with real-time priority")


def selinux(facts: HostFacts) -> Finding:
    """A confined service may use a mirror only if the mount has the label of the directory below it."""
    if facts.unlabelled_mirrors:
        return warn(
            "selinux",
            f"SELinux is {facts.selinux}, and the mirror at {', '.join(facts.unlabelled_mirrors)} has no label, "
            "so confined services may be denied its files",
            "See `ausearch -m avc -ts boot`. With the mirror stopped, label its directory with `restorecon -R`",
        )
    return ok("selinux", f"SELinux is {facts.selinux}; a mirror is mounted with the label of its first directory")


def memory_lock(facts: HostFacts) -> Finding:
    """Reading memory back from a slow disk can take longer than a lease lasts."""
    if facts.memory_lock_refusal is not None:
        return warn(
            "memory-lock",
            f"the kernel refuses to lock memory ({facts.memory_lock_refusal}), so swapping may delay heartbeats",
            "Grant CAP_IPC_LOCK, or set LimitMEMLOCK=infinity in farmd's unit",
        )
    return ok("memory-lock", "the engine's memory is never swapped out")
