# SPDX-License-Identifier: Apache-2.0
"""Keeps a large library out of a process that needs it only at its start: Python never gives an import back."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


def in_child(call: Callable[[], T]) -> T:
    """Run `call` in a forked child, and return its result. If that fails, run it in this process, where it can raise.

    `call` must change nothing, and this process must have no other thread yet.
    """
    with suppress(OSError, EOFError, pickle.UnpicklingError):
        reading, writing = os.pipe()
        with open(reading, "rb") as answer:
            with open(writing, "wb") as result:
                if (child := os.fork()) == 0:
                    try:
                        result.write(pickle.dumps(call()))
                        result.flush()
                    finally:
                        os._exit(0)
            pickled = answer.read()
        os.waitpid(child, 0)
        value: T = pickle.loads(pickled)
        return value
    return call()
