# SPDX-License-Identifier: Apache-2.0
"""Attaching the filter to interfaces: which mode, which link, and what may be in the way.

A change of mode leaves no gap: the new attachment comes before the old one goes. A frame that meets both is classified
twice by the same maps.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.errors import FarmError, KernelError
from farmd.base.findings.catalogue.interfaces import NATIVE_MODE_ON_BOND, NATIVE_MODE_REFUSED, XDP_TAKEN
from farmd.base.findings.catalogue.system import NO_SUCH_INTERFACE
from farmd.cluster.filter import fence, ingress
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.kernel import (
    FilterLink,
    Program,
    end_link,
    kernel_error,
    linked_program,
    program_name,
    xdp_presence,
)
from farmd.config.farm.values import AttachMode
from farmd.model.network.interfaces import InterfaceFacts

_VETH = "with native XDP on veth, frames to the virtual MAC would be lost"
_VETH_DIRECTED = "veth loses packets that native XDP forwards, unless its other end has XDP or GRO on"
_BOND = NATIVE_MODE_ON_BOND.text
_LRO = "segments that the card has joined (LRO) cannot be forwarded from tc"
_TC_FAILED = "frames had passed the filter at tc unseen"
_CONFIGURED = "farm.toml says so"
_FLAGS = {AttachMode.NATIVE: int(lib.XDP_FLAGS_DRV_MODE), AttachMode.GENERIC: int(lib.XDP_FLAGS_SKB_MODE)}
_BEST_FIRST = (AttachMode.NATIVE, AttachMode.TC, AttachMode.GENERIC)


@dataclass(frozen=True, slots=True)
class Attachment:
    """The filter on one interface.

    `mode` is native (XDP in the driver), tc (behind it) or generic (XDP behind it, which copies large segments), and
    `reason` says why. `reattached`: the filter of the last run went on without a gap.
    """

    interface: str
    ifindex: int
    mode: AttachMode
    reason: str
    reattached: bool


@dataclass(frozen=True, slots=True)
class FilterPrograms:
    """The filter's two builds: for XDP and for tc."""

    xdp: Program
    tc: Program


def link_pin(pin_dir: Path, ifindex: int) -> Path:
    """Return the pin of an interface's XDP link. It is named by index, because a bpffs allows no dot in a name."""
    return pin_dir / f"link-{ifindex}"


def is_pinned(pin_dir: Path, ifindex: int) -> bool:
    """Return whether the filter of an interface still has its pin. Looks only at the file system."""
    return link_pin(pin_dir, ifindex).exists() or os.path.lexists(ingress.pin_of(pin_dir, ifindex))


def is_attached(pin_dir: Path, ifindex: int) -> bool:
    """Return whether the filter is still pinned and attached to the interface, at XDP or tc."""
    return _has_link(pin_dir, ifindex) or bool(ingress.program_on(ifindex, pin_dir))


def mode_of(pin_dir: Path, ifindex: int) -> AttachMode | None:
    """Return the mode in which the filter is attached to an interface; None if it is not. Raises KernelError."""
    if _has_link(pin_dir, ifindex):
        return AttachMode.NATIVE if xdp_presence(ifindex).native else AttachMode.GENERIC
    return AttachMode.TC if ingress.program_on(ifindex, pin_dir) else None


def reasons_against(facts: InterfaceFacts, pin_dir: Path, *, directed: bool) -> dict[AttachMode, str]:
    """Return the attach modes that `auto` must skip on the interface `facts`, each with the reason.

    `directed` says that the filter must forward frames (delivery `directed`), which rules out tc with LRO.
    """
    by_kind = {"veth": _VETH_DIRECTED if directed else _VETH, "bond": _BOND}
    reasons = {AttachMode.NATIVE: by_kind.get(facts.kind, facts.against_native)}
    if directed and facts.has_lro:
        reasons[AttachMode.TC] = _LRO
    if _tc_failure_marker(pin_dir, facts.ifindex).is_symlink():
        reasons[AttachMode.TC] = _TC_FAILED
    return {mode: why for mode, why in reasons.items() if why}


def attach(
    programs: FilterPrograms,
    facts: InterfaceFacts,
    wanted: AttachMode,
    pin_dir: Path,
    *,
    directed: bool = False,
    waits: bool = False,
    failed: AttachMode | None = None,
) -> Attachment:
    """Attach the filter to an interface in the mode `wanted`, replacing an earlier filter. Raises KernelError.

    - `directed`: the filter forwards frames (delivery `directed`), which the driver must support too.
    - `waits`: a filter that is already attached stays as it is for now.
    - `failed`: the filter has missed frames in this mode, so `auto` takes the next mode.
    """
    if wanted is AttachMode.NATIVE and facts.kind == "bond":  # All clients would be dropped.
        raise NATIVE_MODE_ON_BOND.error(interface=facts.name)
    before = mode_of(pin_dir, facts.ifindex)
    if before is None and wanted is not AttachMode.TC and (number := xdp_presence(facts.ifindex).any):
        raise _xdp_taken_error(facts, number)
    if failed is AttachMode.TC:
        with suppress(FileExistsError):
            _tc_failure_marker(pin_dir, facts.ifindex).symlink_to("no-tc")
    against = reasons_against(facts, pin_dir, directed=directed)
    if failed or before in (AttachMode.TC, AttachMode.GENERIC):  # To try the driver again may reset the card.
        against.setdefault(AttachMode.NATIVE, f"{_driver(facts)} had refused native XDP, or it had been ruled out")

    if waits and before:
        mode = before
    elif wanted is AttachMode.AUTO:
        mode = _attach_in_best_mode(programs, facts, pin_dir, before, against)
    else:
        _attach_in_mode(programs, facts, pin_dir, before, mode := wanted)

    reason = _explain_mode(facts, wanted, mode, against)
    if before:
        reason += "; it was attached already" if before is mode else f"; was {before} before"
    return Attachment(facts.name, facts.ifindex, mode, reason, before is not None)


def update(programs: FilterPrograms, pin_dir: Path, ifindex: int) -> bool:
    """Replace an interface's filter with `programs`, in the same mode. Returns False if it has no filter."""
    if _has_link(pin_dir, ifindex):
        with FilterLink.get(link_pin(pin_dir, ifindex)) as link:
            link.update(programs.xdp)
        ingress.detach_filter(ifindex, pin_dir)  # Left by a change of mode that broke off.
    elif ingress.program_on(ifindex, pin_dir):
        ingress.attach_filter(programs.tc, ifindex, pin_dir)
    else:
        return False
    return True


def prune(pin_dir: Path, keep: frozenset[int]) -> None:
    """Detach filter and fence from every interface whose index is not in `keep`."""
    for ifindex in fence.filtered_ifindexes(pin_dir) - keep:
        ingress.detach_filter(ifindex, pin_dir)  # Before the fence, whose qdisc goes only if it is empty.
        fence.detach_fence(ifindex, pin_dir)
        end_link(link_pin(pin_dir, ifindex))
        _tc_failure_marker(pin_dir, ifindex).unlink(missing_ok=True)


def _attach_in_best_mode(
    programs: FilterPrograms,
    facts: InterfaceFacts,
    pin_dir: Path,
    before: AttachMode | None,
    against: dict[AttachMode, str],
) -> AttachMode:
    """Attach the filter in the best mode that works (native, tc, then generic), and return that mode.

    The modes in `against` are skipped, and each mode that the kernel refuses is added to it with the cause. `before` is
    the mode of the present attachment, which is replaced; None if there is none.
    """
    for mode in (AttachMode.NATIVE, AttachMode.TC):
        if mode in against:
            continue
        try:
            _attach_in_mode(programs, facts, pin_dir, before, mode)
        except KernelError as refused:
            against[mode] = refused.cause
        else:
            return mode
    _attach_in_mode(programs, facts, pin_dir, before, AttachMode.GENERIC)
    return AttachMode.GENERIC


def _attach_in_mode(
    programs: FilterPrograms, facts: InterfaceFacts, pin_dir: Path, before: AttachMode | None, mode: AttachMode
) -> None:
    """Attach the filter to an interface in `mode`, and then remove its attachment in the mode `before`, if any."""
    ifindex = facts.ifindex
    if mode is before and update(programs, pin_dir, ifindex):
        return
    if mode is AttachMode.TC:
        ingress.attach_filter(programs.tc, ifindex, pin_dir)
        end_link(link_pin(pin_dir, ifindex))
        return
    if before in _FLAGS:
        with suppress(KernelError):  # An interface takes one XDP program, so tc stands in.
            ingress.attach_filter(programs.tc, ifindex, pin_dir)
    end_link(link_pin(pin_dir, ifindex))
    with _create_xdp_link(programs.xdp, facts, mode) as link:
        link.pin(link_pin(pin_dir, ifindex))
    if before:
        lib.farm_rcu_barrier()  # For frames that are between the two hooks.
    ingress.detach_filter(ifindex, pin_dir)


def _has_link(pin_dir: Path, ifindex: int) -> bool:
    return bool(linked_program(link_pin(pin_dir, ifindex), ifindex))


def _tc_failure_marker(pin_dir: Path, ifindex: int) -> Path:
    """Return the path of the dangling symlink which records that the tc filter missed frames on an interface.

    Without that record each restart would go back to tc, and miss frames again.
    """
    return pin_dir / f"no-tc-{ifindex}"


def _driver(facts: InterfaceFacts) -> str:
    return facts.driver or facts.kind or "the driver"


def _explain_mode(facts: InterfaceFacts, wanted: AttachMode, mode: AttachMode, against: dict[AttachMode, str]) -> str:
    """Return the explanation of why the filter is attached to an interface in `mode`.

    `wanted` is the configured mode, and `against` has the reason against each mode that was skipped or refused.
    """
    if wanted is mode:
        return _CONFIGURED
    if mode is AttachMode.NATIVE:
        return f"{_driver(facts)} supports it"
    return "; ".join(against[better] for better in _BEST_FIRST[: _BEST_FIRST.index(mode)] if better in against)


def _create_xdp_link(program: Program, facts: InterfaceFacts, mode: AttachMode) -> FilterLink:
    """Create the XDP link of `program` on an interface. Raises a KernelError that explains a refusal."""
    try:
        return FilterLink.create(program, facts.ifindex, _FLAGS[mode])
    except OSError as refused:
        number = refused.errno or 0
    subject = f"interface {facts.name}"
    if number in (errno.EBUSY, errno.EEXIST) and (other := xdp_presence(facts.ifindex).any):
        raise _xdp_taken_error(facts, other)
    if number == errno.ENODEV:
        raise NO_SUCH_INTERFACE.error(interface=facts.name)
    if mode is AttachMode.NATIVE:
        raise NATIVE_MODE_REFUSED.error(interface=facts.name, driver=_driver(facts), cause=os.strerror(number))
    raise kernel_error(subject, number, "the filter cannot be attached")


def _xdp_taken_error(facts: InterfaceFacts, number: int) -> FarmError:
    mode = xdp_presence(facts.ifindex).mode_keyword(number)
    return XDP_TAKEN.error(interface=facts.name, program=program_name(number), number=number, mode=mode)
