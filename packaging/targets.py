# SPDX-License-Identifier: Apache-2.0
"""The systems that the packages are for."""

from __future__ import annotations

from farmd.install.layout import ARCHITECTURES, PYTHONS

__all__ = ["ARCHITECTURES", "OLDEST_DEBIAN", "OLDEST_GLIBC", "PYTHONS", "pip_options"]

OLDEST_DEBIAN = 12
OLDEST_GLIBC = 34
"""2.34 is RHEL 9's. What is compiled on Debian 12 needs no newer one."""


def pip_options(python: str, architecture: str) -> list[str]:
    """What makes pip choose wheels for another system."""
    platforms = [*(f"manylinux_2_{minor}" for minor in range(OLDEST_GLIBC, 4, -1)), "manylinux2014"]
    options = [f"--platform={platform}_{architecture}" for platform in platforms]
    return ["--only-binary=:all:", f"--python-version={python}", *options]
