# SPDX-License-Identifier: Apache-2.0
"""Takes back what farm-bind.service has allowed at the boot: to bind to an address that this host lacks."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from farmd.base.errors import KernelError
from farmd.base.net import sysctl


def end_early_bind(run_dir: Path) -> None:
    """Turn `ip_nonlocal_bind` off again if farm-bind.service has turned it on. Call this once the VIPs are there.

    Sockets that are bound stay so. A setting of the administrator's stays, too.
    """
    for family in ("ipv4", "ipv6"):
        with suppress(OSError, KernelError):  # Mostly: the unit has changed nothing, or an earlier farmd has done this.
            (run_dir / f"early-bind-{family}").unlink()
            sysctl.write(f"{family}/ip_nonlocal_bind", 0)
