# SPDX-License-Identifier: Apache-2.0
"""A process in the simulator: an event loop in virtual time, on which shipped coroutines run as they are."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from itertools import count
from types import SimpleNamespace
from typing import Any, TypeVar

from farmd.base.errors import DaemonUnreachable, FarmError, TimedOut
from tests.sim.host import Clock
from tests.sim.world import MS, SECOND, World

T = TypeVar("T")
_LOCAL_NS = MS // 10


class _NumberedTask(asyncio.Task[Any]):
    """A set of such tasks has the same order in each run of a seed."""

    def __init__(self, work: Any, loop: Process, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(work, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class Process(asyncio.BaseEventLoop):
    """Runs from its making to `kill`. An exception that the shipped code does not catch fails the history."""

    def __init__(self, world: World, clock: Clock, server: Any) -> None:
        super().__init__()
        self.world, self.clock, self.server = world, clock, server
        self.is_alive = True
        self._frozen_until_ns = 0
        self._due: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._numbers = count(1)
        self._defect: BaseException | None = None

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run `work`, for which nobody waits: so every error that ends it is a defect."""
        self.create_task(work).add_done_callback(lambda task: task.cancelled() or task.result())

    def freeze(self, for_ns: int) -> None:
        self._frozen_until_ns = self.world.now_ns + for_ns

    @property
    def is_frozen(self) -> bool:
        return self._frozen_until_ns > self.world.now_ns

    def kill(self) -> None:
        """End it. Its tasks are cancelled and not dropped, or the garbage collector would end them at any time."""
        self.is_alive = False
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run()
        self._closed = True

    # ---- what asyncio needs ----

    def time(self) -> float:
        return self.clock.local(self.world.now_ns) / SECOND

    def call_soon(self, callback: Any, *arguments: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, arguments, self, context)
        if not self._due:
            self.world.at(self.world.now_ns, self._wake)
        self._due.append(handle)
        return handle

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        timer = asyncio.TimerHandle(when, callback, arguments, self, context)
        self.world.at(max(self.world.now_ns, self.clock.true(int(when * SECOND) + 1000)), self._ring, timer)
        return timer

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _NumberedTask(coro, self, next(self._numbers), **options)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def run_in_executor(self, executor: Any, func: Any, *arguments: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        return self.create_task(_Thread(lambda: func(*arguments)).finish())

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._defect = self._defect or context.get("exception")

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if not isinstance(error, FarmError | OSError):  # Those are answers, for which another task may wait.
            self._defect = self._defect or error

    def _ring(self, timer: asyncio.TimerHandle) -> None:
        if self.is_alive and not timer.cancelled():
            self._due.append(timer)
            self._wake()

    def _wake(self) -> None:
        if self.is_alive and self.is_frozen:
            self.world.at(self._frozen_until_ns, self._wake)
        elif self.is_alive:
            self._run()
            if isinstance(self._defect, AssertionError):
                raise self._defect
            if self._defect is not None:
                raise AssertionError(f"a task ended with {self._defect!r}") from self._defect

    def _run(self) -> None:
        asyncio._set_running_loop(self)
        try:
            for handle in self._due:  # It grows meanwhile.
                if not handle.cancelled():
                    handle._run()
        finally:
            self._due.clear()
            asyncio._set_running_loop(None)


def running() -> Process:
    """The process whose code runs now."""
    loop = getattr(threading.current_thread(), "process", None) or asyncio.get_running_loop()
    assert isinstance(loop, Process)
    return loop


class _Thread(threading.Thread):
    """Code that blocks. It never runs beside the simulator: one of the two always waits for the other."""

    def __init__(self, work: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self.process, self._work = running(), work
        self._its_turn, self._our_turn = threading.Semaphore(0), threading.Semaphore(0)
        self._awaits: Awaitable[object] | None = None
        self._outcome: tuple[Any, BaseException | None] = None, None

    async def finish(self) -> Any:
        self.start()
        self._our_turn.acquire()
        while (awaited := self._awaits) is not None:
            try:
                self._outcome = await awaited, None
            except BaseException as error:
                self._outcome = None, error
            self._awaits = None
            self._its_turn.release()
            self._our_turn.acquire()
        return self._result()

    def run(self) -> None:
        try:
            self._outcome = self._work(), None
        except BaseException as error:
            self._outcome = None, error
        self._our_turn.release()

    def wait_for(self, awaited: Awaitable[object]) -> Any:
        self._awaits = awaited
        self._our_turn.release()
        self._its_turn.acquire()
        return self._result()

    def _result(self) -> Any:
        value, error = self._outcome
        if error is not None:
            raise error
        return value


def block_on(awaited: Awaitable[T]) -> T:
    """In a thread of a process: wait while the process's loop carries out `awaited`."""
    thread = threading.current_thread()
    assert isinstance(thread, _Thread)
    return thread.wait_for(awaited)  # type: ignore[no-any-return]


def run_coroutine_threadsafe(work: Awaitable[object], _: object) -> SimpleNamespace:
    """Stands in for asyncio's."""
    return SimpleNamespace(result=lambda: block_on(work))


def may_fail() -> None:
    """In a storm each command may fail: it raises an error, or the process that gave it dies."""
    process = running()
    world = process.world
    if world.failing and world.random.random() < 10 * world.failing:
        if world.random.random() < 0.1:
            world.at(world.now_ns, process.server.crash, process)
        raise TimedOut("the command", "it has failed", "Try it again")


async def call(
    callee: Process | None,
    work: Callable[[], Awaitable[T]],
    within_s: float,
    way_ns: Callable[[bool], int | None] = lambda _: _LOCAL_NS,
) -> T:
    """Have another process do `work`. It may do so after the caller has given up. Raises FarmError.

    `way_ns`: how long the question (False) or the answer (True) travels; None: it is lost.
    """
    caller = running()
    world, answer = caller.world, caller.create_future()
    gone = DaemonUnreachable("the process", "it does not run", "Start it")

    async def carry_out() -> T:
        return await work()

    def arrive() -> None:
        if callee is None or not callee.is_alive:
            send_back(None)
        else:
            callee.create_task(carry_out()).add_done_callback(send_back)

    def send_back(task: asyncio.Task[T] | None) -> None:
        if (back_ns := way_ns(True)) is not None:
            world.at(world.now_ns + back_ns, receive, task)

    def receive(task: asyncio.Task[T] | None) -> None:
        if not answer.done():
            answer.set_result(task)

    may_fail()
    if (there_ns := way_ns(False)) is not None:
        world.at(world.now_ns + there_ns, arrive)
    try:
        async with asyncio.timeout(within_s):
            done: asyncio.Task[T] | None = await answer
    except TimeoutError:
        raise TimedOut("the process", f"it did not answer within {within_s:g} s", "Try it again") from None
    may_fail()
    if done is None or done.cancelled():
        raise gone
    return done.result()
