# SPDX-License-Identifier: Apache-2.0
"""The filter at tc ingress: by a tcx link from Linux 6.6, and before that in the qdisc `clsact`.

Either way it runs before the interface's other tc filters, which get what it lets pass.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from farmd.cluster.filter import fence
from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import FilterLink, Program, end_link, kernel_error, linked_program

_NOT_ATTACHED = "the filter cannot be attached to tc ingress"
_REMEDY = (
    'See `tc filter show dev INTERFACE ingress`: priority 1 must be free. Or set `attach_mode = "auto"` in farm.toml'
)


def pin_of(pin_dir: Path, ifindex: int) -> Path:
    """Return the pin of an interface's tc filter: a tcx link, or a dangling symlink for a filter in the qdisc."""
    return pin_dir / f"ingress-{ifindex}"


def attach_filter(program: Program, ifindex: int, pin_dir: Path) -> None:
    """Attach the filter `program` at tc ingress, replacing an earlier filter without a gap. Raises KernelError."""
    pin = pin_of(pin_dir, ifindex)
    if not pin.is_symlink():
        if program_on(ifindex, pin_dir):
            with FilterLink.get(pin) as link:
                link.update(program)
            return
        if _attach_at_tcx(program, ifindex, pin):
            return
    attach_in_qdisc(program, ifindex, pin_dir)


def attach_in_qdisc(program: Program, ifindex: int, pin_dir: Path) -> None:
    """Attach the filter `program` to the ingress of the `clsact` qdisc, for kernels without tcx."""
    with suppress(FileExistsError):  # First: only this tells a later farmd of the filter.
        pin_of(pin_dir, ifindex).symlink_to("clsact")
    lib.farm_log_start()
    made_qdisc = ffi.new("int *")
    error = lib.farm_ingress_attach(program.fd, ifindex, made_qdisc)
    if made_qdisc[0]:
        fence.record_own_qdisc(ifindex, pin_dir)
    if error < 0:
        raise kernel_error(f"interface {ifindex}", error, _NOT_ATTACHED, _REMEDY)


def program_on(ifindex: int, pin_dir: Path) -> int:
    """Return the kernel's id of farmd's filter at this interface's tc ingress; 0 if it is not attached."""
    pin = pin_of(pin_dir, ifindex)
    if pin.is_symlink():
        lib.farm_log_start()
        return int(lib.farm_ingress_program(ifindex))
    return linked_program(pin, ifindex)


def detach_filter(ifindex: int, pin_dir: Path) -> None:
    """Detach the filter from tc ingress, if it is there. The qdisc is removed later, with the fence."""
    pin = pin_of(pin_dir, ifindex)
    if not os.path.lexists(pin):
        return
    if pin.is_symlink():
        lib.farm_log_start()
        lib.farm_ingress_detach(ifindex)
        pin.unlink()
    else:
        end_link(pin)


def _attach_at_tcx(program: Program, ifindex: int, pin: Path) -> bool:
    """Attach `program` at tcx ingress and pin the link. Returns False if the kernel has no tcx."""
    lib.farm_log_start()
    fd = lib.farm_tcx_link_create(program.fd, ifindex, lib.TCX_INGRESS)
    if fd == -errno.EINVAL:
        return False
    if fd < 0:
        raise kernel_error(f"interface {ifindex}", fd, _NOT_ATTACHED)
    with FilterLink(fd) as link:
        link.pin(pin)
    return True
