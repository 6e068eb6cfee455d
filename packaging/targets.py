# SPDX-License-Identifier: Apache-2.0
"""The systems that the packages are for."""

from __future__ import annotations

from farmd.control.install.layout import ARCHITECTURES, PYTHONS

__all__ = ["ARCHITECTURES", "OLDEST_DEBIAN", "OLDEST_GLIBC", "PYTHONS", "is_needed", "marker", "pip_options"]

OLDEST_DEBIAN = 12
OLDEST_GLIBC = 34
"""2.34 is RHEL 9's. What is compiled on Debian 12 needs no newer one."""
_BACKPORTS = {"backports.zstd": "3.14"}
"""The Python from which on each is in the standard library."""


def pip_options(python: str, architecture: str) -> list[str]:
    """What makes pip choose wheels for another system."""
    platforms = [*(f"manylinux_2_{minor}" for minor in range(OLDEST_GLIBC, 4, -1)), "manylinux2014"]
    options = [f"--platform={platform}_{architecture}" for platform in platforms]
    return ["--only-binary=:all:", f"--python-version={python}", *options]


def is_needed(pin: str, python: str) -> bool:
    """Whether `python` needs the package `pin`, which is `NAME==VERSION`."""
    since = _BACKPORTS.get(pin.partition("==")[0])
    return since is None or PYTHONS.index(python) < PYTHONS.index(since)


def marker(pin: str) -> str:
    """What follows `pin` in a lock, so that pip leaves it out where it is not needed."""
    since = _BACKPORTS.get(pin.partition("==")[0])
    return f' ; python_version < "{since}"' if since else ""
