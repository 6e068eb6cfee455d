# SPDX-License-Identifier: Apache-2.0
"""Prepares the BPF file system (bpffs), in which maps and programs are pinned."""

from __future__ import annotations

import os
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.findings.catalogue.interfaces import NOT_ON_BPFFS, PIN_DIR_NOT_MADE
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.kernel import kernel_error

BPFFS = Path("/sys/fs/bpf")


def prepare(pin_dir: Path) -> None:
    """Create `pin_dir` for root only, and check that it is on a bpffs. Mounts /sys/fs/bpf first if needed."""
    if pin_dir.is_relative_to(BPFFS) and lib.farm_is_bpffs(os.fsencode(BPFFS)) == 0:
        error = lib.farm_mount_bpffs(os.fsencode(BPFFS))
        if error < 0:
            raise kernel_error(
                str(BPFFS), error, "a bpffs cannot be mounted", "Mount it: `mount -t bpf bpf /sys/fs/bpf`"
            )
    try:
        pin_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise PIN_DIR_NOT_MADE.error(path=pin_dir, cause=reason(error)) from error
    if lib.farm_is_bpffs(os.fsencode(pin_dir)) != 1:
        raise NOT_ON_BPFFS.error(pin_dir=pin_dir)
