# SPDX-License-Identifier: Apache-2.0
"""Runs one check again and again: after its interval, and at once when the kernel knows of a change."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from farmd.base.lack import is_lack
from farmd.base.waiting import to_next
from farmd.model.runtime.resources import ResourceState
from farmd.model.runtime.transitions import BEGIN, Transitions
from farmd.modules.checks.probe import (
    CheckFailed,
    CheckNotRun,
    CheckSymptom,
    ComingBack,
    ModuleProbe,
    Recovering,
    StillStarting,
)

_QUICKER = 5
"""Polls come this many times as often while the last poll and the state disagree."""
_LEAST_S = 0.05
"""The shortest wait between two polls, however often the kernel sees a change."""
_TOGETHER_S = 0.5
"""Checks that are due within this time look together, and so need only two thirds of the processor time. A check with
an interval of up to five times this time keeps its own pace."""
_BEAT_S = 0.01
_LATE_S = 0.005
"""A timer may always come a little late."""
_STOOD = 0.1
"""If farmd itself stood still for this part of a bad poll, the poll may say nothing about the application."""
_TRIES = 5
"""At most so many tries make one poll while farmd stands still. The last try counts whatever farmd did."""
_CERTAIN_S = 0.5
"""A bad poll counts if its tries have taken this long, without the time in which farmd stood still. On a busy server
farmd always stands still for a part, so an application that hangs would else keep its clients for all `_TRIES`."""
_LACK_S = 1.0
"""Between two polls while the check cannot be run."""
_POLLS = 40
_PATIENCE_S = 10.0
"""How long something may take to come back until that counts as a failure."""
_CATCH_UP_S = 2.0
"""How long an application may need to answer again after its writes were held up."""

WasHeld = Callable[[float], Awaitable[bool]]
"""Whether farmd itself has held up the application's writes within so many seconds, as a resync's freeze does."""


async def never_held(_: float) -> bool:
    """Return False: this is the `WasHeld` of an application without a mirror, whose writes are never held up."""
    return False


CHECK_TRANSITIONS: Transitions = {
    (BEGIN, ResourceState.INIT): "the check begins",
    (ResourceState.INIT, ResourceState.UP): "rise good polls",
    (ResourceState.INIT, ResourceState.DOWN): "fall bad polls",
    (ResourceState.UP, ResourceState.DOWN): "fall bad polls",
    (ResourceState.DOWN, ResourceState.UP): "rise good polls",
}
"""`Steadiness.state`."""


@dataclass(slots=True)
class Steadiness:
    """Turns single polls into a state: `rise` good ones in a row make it up, and `fall` bad ones down. Pure."""

    rise: int
    fall: int
    state: ResourceState = ResourceState.INIT
    _row: int = 0
    _good: bool = False

    def add(self, good: bool) -> ResourceState:
        """Record whether one more poll was `good`, and return the resulting state."""
        self._row = self._row + 1 if good is self._good else 1
        self._good = good
        if self._row >= (self.rise if good else self.fall):
            self.state = ResourceState.UP if good else ResourceState.DOWN
        return self.state

    @property
    def settled(self) -> bool:
        """Whether the last poll agrees with the state."""
        return self.state is (ResourceState.UP if self._good else ResourceState.DOWN)


class Standstill:
    """Measures a `with` block. `went_s`: how long the event loop ran on time. `part`: the share of the block's time in
    which the loop stood still."""

    def __enter__(self) -> Standstill:
        self._loop = asyncio.get_running_loop()
        self._began_s, self._stood_s = self._loop.time(), 0.0
        self._next = self._loop.call_later(_BEAT_S, self._beat)
        return self

    def __exit__(self, *_: object) -> None:
        self._next.cancel()
        self._add_delay()
        took_s = max(self._loop.time() - self._began_s, _BEAT_S)
        self.went_s, self.part = took_s - self._stood_s, self._stood_s / took_s

    def _beat(self) -> None:
        """Measure how late this timer has fired, and set the next one."""
        self._add_delay()
        self._next = self._loop.call_later(_BEAT_S, self._beat)

    def _add_delay(self) -> None:
        """Add the delay of the pending timer to the time in which the event loop stood still."""
        if (late_s := self._loop.time() - self._next.when()) > _LATE_S:
            self._stood_s += late_s


class CheckWatch:
    """Repeats one check until `stop`. Calls `news` after each poll that changes `good`, `state` or `symptom`."""

    def __init__(
        self,
        check: ModuleProbe,
        pace: PollPace,
        news: Callable[[], None],
        subject: str = "it",
        was_held: WasHeld = never_held,
    ) -> None:
        """Start a task that polls `check` at `pace`, and calls `news` whenever the result changes.

        `subject` names what the check tests, for messages. `was_held` says whether farmd has held up the application's
        writes within so many seconds; a bad poll then does not count.
        """
        self._check = check
        self._subject = subject
        self._was_held = was_held
        self._pace = pace
        self._news = news
        self._steady = Steadiness(pace.rise, pace.fall)
        self.good: bool | None = None
        """What the last poll said; None before the first."""
        self.text = "has not answered yet"
        self.not_run = ""
        """Why the check cannot be run now. `good` and `state` stay as they are meanwhile."""
        self.took_ms: deque[float] = deque(maxlen=_POLLS)
        """How long the last good polls took, oldest first."""
        self.has_timed_out = False
        """The last poll has got no answer."""
        self._symptoms: deque[CheckSymptom] = deque(maxlen=pace.fall)
        self.is_stale = False
        """No poll has begun and ended since `recheck`."""
        self._is_recovering = False
        self._is_starting = False
        self._is_hurried = False
        self._askers: list[asyncio.Future[bool]] = []
        self._pausing: asyncio.Timeout | None = None
        self._task = asyncio.create_task(self._run(), name="check")

    @property
    def state(self) -> ResourceState:
        """The check's state, which takes `rise` or `fall` polls in a row to change."""
        return self._steady.state

    @property
    def symptom(self) -> CheckSymptom:
        """The mildest symptom of the last `fall` bad polls, so that one timeout does not count as a
        dead application.
        """
        return max(self._symptoms, default=CheckSymptom.UNKNOWN)

    @property
    def blinding_redirect(self) -> str:
        """The URL to which the check keeps being redirected instead of seeing a page; "" if it is not."""
        return self._check.blinding_redirect

    def stop(self) -> None:
        """Stop polling the check."""
        self._task.cancel()

    def recheck(self) -> None:
        """Run the check now, or right after the poll that is under way."""
        self._check.expire()
        self.is_stale = True
        self._is_hurried = True
        if self._pausing is not None and not self._pausing.expired():
            self._pausing.reschedule(0)

    async def poll_now(self) -> bool:
        """Return whether a poll that begins after this call is good. False if the check is stopped meanwhile."""
        self.recheck()
        outcome = asyncio.get_running_loop().create_future()
        self._askers.append(outcome)
        await asyncio.wait((outcome, self._task), return_when=asyncio.FIRST_COMPLETED)
        return outcome.done() and bool(outcome.result())

    async def _run(self) -> None:
        """Poll the check forever, update `good` and `state` from each result, and call `news` at each change."""
        loop = asyncio.get_running_loop()
        patient_until, began_s = 0.0, loop.time()
        while True:
            before, poll_began_s = (self.good, self.state, self.symptom), loop.time()
            self._is_hurried = False
            askers = self._askers
            self._askers = []
            good, text, coming_back = await self._poll()
            self.is_stale = self._is_hurried
            if not good and await self._was_held(loop.time() - poll_began_s + _CATCH_UP_S):
                self.text = f"{text}, but that does not count while the mirror holds writes up"
                self._askers += askers
                await self._pause(None)
                continue
            self.good, self.text = good, text
            for asker in askers:
                asker.set_result(good)
            if not coming_back:
                patient_until = 0.0
            elif self._is_recovering:
                patient_until, began_s = loop.time() + _PATIENCE_S, loop.time()
            elif not patient_until:
                patient_until = loop.time() + _PATIENCE_S
            starts = self.state is ResourceState.INIT and loop.time() - began_s < self._pace.first_s
            starts = starts or self._is_starting
            if loop.time() >= patient_until and (self.good or not starts):
                self._steady.add(self.good)
            if before != (self.good, self.state, self.symptom):
                self._news()
            await self._pause(_LEAST_S if loop.time() < patient_until else None)

    async def _poll(self) -> tuple[bool, str, bool]:
        """Poll the check, and return whether it passes, its message, and whether its subject is coming back.

        "Coming back" means that the check raised ComingBack, as while a service restarts. A bad poll is repeated, up to
        `_TRIES` in all, if farmd's own event loop stood still during it.
        """
        went_s = 0.0
        for _ in range(_TRIES):
            with Standstill() as standstill:
                outcome = await self._poll_once()
            self.not_run = ""
            went_s += standstill.went_s
            if outcome[0] or standstill.part < _STOOD or went_s >= _CERTAIN_S:
                break
            await asyncio.sleep(_LEAST_S)
        return outcome

    async def _poll_once(self) -> tuple[bool, str, bool]:
        """Run the check with its timeout, and return whether it passes, its message, and whether it raised ComingBack.

        Records the duration or the symptom. Any exception counts as a failure, but while the check cannot be run at
        all, this sets `not_run` and keeps trying.
        """
        now_s = asyncio.get_running_loop().time
        while True:
            began_s, self._is_starting = now_s(), False
            try:
                async with asyncio.timeout(None if self._check.keeps_time else self._pace.timeout_s):
                    message = await self._check.poll()
                self.took_ms.append(round(1000 * (now_s() - began_s), 1))
                self.has_timed_out = False
                return True, message, False
            except TimeoutError:
                self.has_timed_out = True
                self._symptoms.append(CheckSymptom.UNKNOWN)
                return False, f"{self._subject} gave no answer within {self._pace.timeout_s:g} s", False
            except CheckNotRun as error:
                self.not_run = str(error)
            except Exception as error:  # A check that breaks is a failed check, never the end of checking.
                if not is_lack(error):
                    self.has_timed_out = False
                    if not isinstance(error, CheckFailed):
                        error = CheckFailed(f"the check itself failed: {type(error).__name__}: {error}")
                    self._symptoms.append(error.symptom)
                    self._is_recovering = isinstance(error, Recovering)
                    self._is_starting = isinstance(error, StillStarting)
                    return False, str(error), isinstance(error, ComingBack)
                self.not_run = "farmd lacks file descriptors, memory or processes"
            self.text = f"farmd cannot run the check: {self.not_run}"
            await asyncio.sleep(_LACK_S)

    async def _pause(self, interval_s: float | None) -> None:
        """Wait until the next poll: for `interval_s`, or the check's own pace if None, or until a hint of a change."""
        if interval_s is None:
            keeps_pace = self._steady.settled or (self._pace.is_even and self.state is not ResourceState.INIT)
            interval_s = self._pace.interval_s if keeps_pace else self._pace.interval_s / _QUICKER
        if self._check.polls_in_step and self._steady.settled and interval_s == self._pace.interval_s:
            interval_s = to_next(interval_s)
        elif (interval_s := interval_s * random.uniform(0.9, 1.1)) > 5 * _TOGETHER_S:  # Or all would always coincide.
            interval_s = to_next(_TOGETHER_S, interval_s)
        await asyncio.sleep(min(_LEAST_S, interval_s))
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self._is_hurried else interval_s) as self._pausing:
                try:
                    await self._check.changed()
                finally:
                    self._pausing = None


@dataclass(frozen=True, slots=True)
class PollPace:
    """How often to look, how long to wait, and how many looks make a state."""

    interval_s: float
    timeout_s: float
    rise: int
    fall: int
    first_s: float = 0.0
    """For this time after the start, bad polls do not count until the state is known: an application starts slowly."""
    is_even: bool = False
    """Once the state is known, looks never come sooner: `fall` times the interval is how long a fault may last."""
