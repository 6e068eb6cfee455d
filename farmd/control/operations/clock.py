# SPDX-License-Identifier: Apache-2.0
"""The time and the threads of operations. Call these as `clock.sleep(...)`, because a simulator replaces them."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from farmd.base.errors import FarmError

if TYPE_CHECKING:
    from concurrent.futures import Future
    from threading import Thread

T = TypeVar("T")

now_s = time.monotonic
wall_s = time.time
sleep = time.sleep


def in_thread(call: Callable[[], T]) -> tuple[Thread, Future[T]]:
    """Start `call` in a daemon thread, for which Ctrl-C does not wait. Return the thread and the future result."""
    import threading
    from concurrent.futures import Future

    result: Future[T] = Future()

    def work() -> None:
        try:
            result.set_result(call())
        except BaseException as error:
            result.set_exception(error)

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    return worker, result


def repeat(call: Callable[[], object], every_s: float) -> Callable[[], None]:
    """Run `call` in a thread after each `every_s`, ignoring FarmError. Return the function that ends this."""
    import threading

    ended = threading.Event()

    def work() -> None:
        while not ended.wait(every_s):
            with suppress(FarmError):
                call()

    in_thread(work)
    return ended.set
