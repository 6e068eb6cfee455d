# SPDX-License-Identifier: Apache-2.0
"""Virtual time for farmd's coroutines and for the operations' blocking processes. Only one of them runs at a time."""

import asyncio
import heapq
import signal
import sys
import time
import traceback
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import count
from types import SimpleNamespace, coroutine

from greenlet import getcurrent, greenlet

from farmd.base.errors import FarmError
from farmd.control.operations import clock

_EPOCH_S = 1_800_000_000.0
_LONGEST_POLL_S = 3.0


class Killed(BaseException):
    """Unwinds a dead process. Each call and sleep on the way raises it again, so nothing is cleaned up."""


@coroutine
def pause(seconds):
    """Suspend the calling coroutine for `seconds` of virtual time."""
    yield seconds


class Process:
    """Blocking code on a stack of its own."""

    def __init__(self):
        self.environment = {}
        self.is_alive = True
        self.ignores_sigint = self.was_interrupted = False
        self.is_signalled = lambda: False
        self.stack = None

    def check(self):
        """Raise Killed if the process is dead, or KeyboardInterrupt if SIGINT has come and is not ignored."""
        if not self.is_alive:
            raise Killed
        if self.is_signalled() and not self.ignores_sigint:
            self.was_interrupted = True
            raise KeyboardInterrupt


class Scheduler:
    """The queue of all that is due."""

    def __init__(self):
        self.now_s = 0.0
        self.changed_s = 0.0
        """When something last happened. Polls slow down after that, as on a busy machine, to keep histories quick."""
        self.processes = []
        self.process = None
        """The process that runs just now."""
        self.helper_of = None
        """The process for which a call of `clock.repeat` runs just now."""
        self._queue = []
        self._numbers = count()
        self._defects = []
        self._coroutines = []
        self._main = getcurrent()

    def later(self, delay_s, due):
        """Call `due` after `delay_s`."""
        heapq.heappush(self._queue, (self.now_s + delay_s, next(self._numbers), due))

    def start(self, work, owner=None):
        """Run the coroutine `work` while its `owner` is alive, and return its future result."""
        result = Future()
        self._coroutines.append(work)

        def go_on():
            if owner is not None and not owner.is_alive:
                return work.close()
            try:
                return self.later(work.send(None), go_on)
            except StopIteration as end:
                return result.set_result(end.value)

        self.later(0, go_on)
        return result

    def spawn(self, work):
        """Run the blocking function `work` as a new process, and return that."""
        process = Process()

        def live():
            try:
                process.check()
                work()
            except Killed as killed:
                traceback.clear_frames(killed.__traceback__)  # Suspended generators must end now, in this process.
            finally:
                process.is_alive = False
                self.processes.remove(process)

        process.stack = greenlet(live, self._main)
        self.processes.append(process)
        self.later(0, partial(self._switch_to, process))
        return process

    async def in_loose_thread(self, work):
        """Run the blocking function `work` beside the calling coroutine, and return its result. It ends with that."""
        result = Future()

        def keep_result():
            try:
                result.set_result(work())
            except FarmError as error:
                result.set_exception(error)

        thread = self.spawn(keep_result)
        try:
            while not result.done():
                await pause(0.02)
        finally:
            thread.is_alive = False
        return result.result()

    def run(self, script):
        """Run everything until the coroutine `script` has ended, then kill all processes. Raises any defect."""
        result = self.start(script)
        try:
            while not (result.done() or self._defects):
                self.now_s, _, due = heapq.heappop(self._queue)
                due()
        finally:
            for process in list(self.processes):
                process.is_alive = False
                self._switch_to(process)
            for work in self._coroutines:
                work.close()
        if self._defects:
            raise self._defects[0]

    def block_on(self, work):
        """In a process, run the coroutine `work` and return its result. For a helper thread no time passes."""
        try:
            while True:
                delay_s = work.send(None)
                if self.helper_of is None:
                    self._sleep(delay_s)
        except StopIteration as end:
            return end.value
        except (Killed, KeyboardInterrupt):
            self._coroutines.append(work)
            self.start(_ignoring_errors(work))  # farmd carries a call out although its caller has gone.
            raise

    def _sleep(self, seconds):
        process = self.process
        if process.is_alive:
            self.later(seconds, partial(self._switch_to, process))
            self._main.switch()
        process.check()

    def _switch_to(self, process):
        self.process = process
        try:
            process.stack.switch()
        except KeyboardInterrupt as error:
            if process.was_interrupted:
                raise AssertionError("a process has died of an interrupt") from error
            raise

    # ---- what the shipped code uses of time, threads, signals and asyncio ----

    def patches(self):
        """Return the patches that put the shipped code under this scheduler."""
        return [
            *((owner, name, lambda: self.now_s) for owner, name in ((time, "monotonic"), (clock, "now_s"))),
            *((owner, name, lambda: _EPOCH_S + self.now_s) for owner, name in ((time, "time"), (clock, "wall_s"))),
            *((owner, "sleep", lambda seconds: self._sleep(self._poll_s(seconds))) for owner in (time, clock)),
            (time, "clock_gettime_ns", lambda _: int(self.now_s * 1e9)),
            (clock, "in_thread", _in_this_thread),
            (clock, "repeat", self._repeat),
            (sys, "unraisablehook", lambda lost: lost.exc_type is Killed or self._defects.append(lost.exc_value)),
            (signal, "signal", self._set_sigint_handler),
            (asyncio, "sleep", lambda seconds: pause(self._poll_s(seconds))),
            (asyncio, "to_thread", _in_this_coroutine),
            (asyncio, "gather", _in_sequence),
            (asyncio, "Lock", _Lock),
            (asyncio, "get_running_loop", lambda: SimpleNamespace(time=lambda: self.now_s)),
        ]

    def _poll_s(self, seconds):
        return max(seconds, min(_LONGEST_POLL_S, (self.now_s - self.changed_s) / 2))

    def _repeat(self, call, every_s):
        process, ended = self.process, []

        def again():
            if process.is_alive and not ended:
                self.helper_of = process
                try:
                    with suppress(FarmError):
                        call()
                finally:
                    self.helper_of = None
                self.later(every_s, again)

        self.later(every_s, again)
        return lambda: ended.append(True)

    def _set_sigint_handler(self, _, handler):
        before = signal.SIG_IGN if self.process.ignores_sigint else signal.default_int_handler
        self.process.ignores_sigint = handler is signal.SIG_IGN
        return before


class _Lock:
    """Stands in for asyncio's lock."""

    _is_held = False

    async def __aenter__(self):
        while self._is_held:
            await pause(0.02)
        self._is_held = True

    async def __aexit__(self, *_):
        self._is_held = False


def _in_this_thread(call):
    result = Future()
    try:
        result.set_result(call())
    except Exception as error:
        result.set_exception(error)
    return SimpleNamespace(join=lambda _=None: None), result


async def _in_this_coroutine(call, *arguments, **options):
    return call(*arguments, **options)


async def _in_sequence(*works):
    try:
        return [await work for work in works]
    finally:
        for work in works:
            work.close()


@coroutine
def _ignoring_errors(work):
    with suppress(FarmError, StopIteration):
        while True:
            yield work.send(None)
