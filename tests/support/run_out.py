# SPDX-License-Identifier: Apache-2.0
"""Lets the test's own process run out of something."""

import contextlib
import resource
import threading
from unittest.mock import patch


@contextlib.contextmanager
def no_descriptors():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def no_threads():
    """A stand-in: the kernel's limit for one process does not hold for root."""
    return patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
