# SPDX-License-Identifier: Apache-2.0
"""Talks netlink through pyroute2, and turns refusals into errors for people. No other module uses pyroute2."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from typing import Any, TypeVar, cast

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.system import INTERFACE_GONE, NETLINK_FAILED, NETLINK_FORBIDDEN

_T = TypeVar("_T")

GONE = {errno.ENODEV, errno.ENOENT, errno.EADDRNOTAVAIL, errno.ESRCH}
"""How the kernel refuses to remove what is not there."""


def talk(subject: str, work: Callable[[Any], _T]) -> _T:
    """Call `work` with a pyroute2 `IPRoute` of this thread's network namespace, and return what it returns.

    If the kernel refuses something, KernelError about `subject` is raised. pyroute2 has an event loop of its own, which
    cannot run inside another. So a caller with a running loop waits some milliseconds for another thread.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return _talk(subject, work)
    with ThreadPoolExecutor(1, "netlink") as pool:
        return pool.submit(_talk, subject, work).result()


def _talk(subject: str, work: Callable[[Any], _T]) -> _T:
    """Call `work` with a new pyroute2 `IPRoute` in this thread. Raises KernelError about `subject`."""
    if "pyroute2" not in sys.modules:
        # Skip pyroute2's `__init__`: it imports the whole library, which takes longer than farmd's own start.
        sys.modules.setdefault("pyroute2", module_from_spec(cast(ModuleSpec, find_spec("pyroute2"))))
    from pyroute2.iproute import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        with refusals(subject), IPRoute() as route:
            return work(route)
    except NetlinkError as error:
        raise refused(subject, int(error.code)) from error


@contextmanager
def refusals(subject: str) -> Iterator[None]:
    """Turn an OSError in the block into a KernelError about `subject`."""
    try:
        yield
    except OSError as error:
        raise refused(subject, error.errno or 0) from error


def refused(subject: str, code: int) -> FarmError:
    """Return the KernelError about `subject` for the kernel's errno `code`."""
    if code in (errno.EPERM, errno.EACCES):
        return NETLINK_FORBIDDEN.error(subject=subject)
    if code == errno.ENODEV:
        return INTERFACE_GONE.error(subject=subject)
    return NETLINK_FAILED.error(subject=subject, cause=os.strerror(code).lower())


def attempt(call: Callable[[], object], expected: set[int]) -> int:
    """Run the pyroute2 `call`, and return 0 if it succeeds, or the kernel's errno if that is in `expected`.

    Any other NetlinkError is raised.
    """
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        call()
    except NetlinkError as error:
        if int(error.code) not in expected:
            raise
        return int(error.code)
    return 0
