# SPDX-License-Identifier: Apache-2.0
"""What an operation yields, how it waits, and how it is run.

    def restart(cluster: Clients, node: str) -> Steps[None]:
        yield Progress("restart", f"{node} restarts", node)
        for poll in Polls(60):
            if not (cause := why_not_back(cluster, node)):
                return
            yield from poll.remind(f"{node} to come back", f": {cause}")
        raise NOT_BACK.error(node=node, cause=cause)

An operation prints nothing. It fails by raising an error of the catalogue.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from farmd.base.envelope import envelope
from farmd.base.errors import DaemonUnreachable, FarmError, NotFound, PeerError, TimedOut
from farmd.control.operations import clock

if TYPE_CHECKING:
    from farmd.client import Answer

T = TypeVar("T")

INTERRUPTED = "interrupted"
"""The last step of an operation that was cancelled."""
UNREACHED = (DaemonUnreachable, PeerError, TimedOut)
"""The errors which only mean that a node's farmd is restarting, or cannot be reached."""
_POLL_S = 0.1
_REMIND_S = 10.0
_PREFIXES = {"remark": "farmctl: ", "warning": "farmctl: warning: "}


@dataclass(frozen=True, slots=True)
class Progress:
    """One thing that an operation has done, or waits for."""

    step: str
    """A stable code, such as `drain` or `rekey`. Programs go by it and by `values`, never by `text`."""
    text: str
    node: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)
    outcome: Literal["", "done", "error"] = ""
    """Set on the last step."""
    kind: Literal["progress", "remark", "warning", "result"] = "progress"
    """farmctl prints a result on stdout, and all else on stderr."""
    answer: Mapping[str, Any] | None = None
    """What `farmctl --json` prints in place of a result. A result without one is left out."""
    is_in_answer: bool = False
    """`farmctl --json` leaves it out, because an answer has it."""
    within_s: float = 0.0
    """How long the step that begins here may take before it is overdue, if not `STEP_S`."""

    @property
    def line(self) -> str:
        """The step's text with the prefix for its kind, as a terminal or the console shows it."""
        return _PREFIXES.get(self.kind, "") + self.text


Steps = Generator[Progress, None, T]
"""An operation, or a part of one, that returns a `T`."""


def done(text: str, node: str = "") -> Progress:
    """Return the final step of an operation that has nothing to report but its success."""
    answer = envelope("Operation", {"accepted": True, "text": text}, node=node)
    return Progress("done", text, node, outcome="done", kind="result", answer=answer)


def answered(step: str, answer: Answer[Any]) -> Steps[None]:
    """Yield the warnings of farmd's `answer`, and then its `text` as a result, all with the code `step`."""
    yield from warnings_of(step, answer.warnings, is_in_answer=True)
    yield Progress(step, answer.data["text"], kind="result", answer=answer.raw)


def warnings_of(step: str, texts: Iterable[str], *, is_in_answer: bool = False) -> Steps[None]:
    """Yield a warning with the code `step` for each of `texts`.

    `is_in_answer` says that a JSON answer has them too, so that `farmctl --json` leaves them out.
    """
    for text in texts:
        yield Progress(step, text, kind="warning", is_in_answer=is_in_answer)


def run(steps: Steps[T], show: Callable[[Progress], object] = lambda _: None) -> T:
    """Run an operation's `steps` to their end, passing each to `show`, and return the operation's result."""
    try:
        progress = next(steps)
        while True:
            try:
                show(progress)
            except BaseException as error:  # Such as Ctrl-C. The operation may have to say what it leaves behind.
                progress = steps.throw(error)
            else:
                progress = next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore Ctrl-C during the block, whose work is worse half done than done."""
    import signal

    try:
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    except ValueError:  # Only the main thread gets signals.
        yield
        return
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


class Polls:
    """The rounds of a wait: one at once, and then one after each `every_s`, until `within_s` is over.

    The loop's body runs at least once. A loop that ends by itself has timed out.
    """

    def __init__(self, within_s: float, every_s: float | None = None) -> None:
        self._began_s = self._reminded_s = clock.now_s()
        self._until_s, self._every_s = self._began_s + within_s, every_s or _POLL_S
        self._has_just_reminded = False
        """Showing a reminder may take long, so one more round follows it even after the deadline."""

    def __iter__(self) -> Iterator[Polls]:
        """Yield this object for each round, and sleep in between."""
        yield self
        while (left_s := self._until_s - clock.now_s()) > 0 or self._has_just_reminded:
            self._has_just_reminded = False
            clock.sleep(max(0, min(self._every_s, left_s)))
            yield self

    def extend(self, within_s: float) -> None:
        """Let the wait last at least `within_s` from now, because what it waits for makes progress."""
        self._until_s = max(self._until_s, clock.now_s() + within_s)

    def remind(self, what: str, why: str | Callable[[], str] = "") -> Steps[None]:
        """Say now and then that `what` is awaited. The line ends with `why`, or with what that returns."""
        now_s = clock.now_s()
        if (left_s := self._until_s - now_s) > 0 and now_s - self._reminded_s >= _REMIND_S:
            self._reminded_s, self._has_just_reminded = now_s, True
            reminder = _reminder(what, self._began_s, why() if callable(why) else why)
            yield replace(reminder, within_s=0 if left_s == inf else left_s + _REMIND_S)


@contextmanager
def ignoring_errors(kinds: tuple[type[FarmError], ...] = (FarmError,)) -> Iterator[None]:
    """Suppress the errors of these `kinds` in a poll, because farmd may be restarting. NotFound is always raised."""
    try:
        yield
    except kinds as error:
        if isinstance(error, NotFound):
            raise


def wait(
    condition: Callable[[], bool],
    within_s: float,
    *,
    what: str = "",
    why: Callable[[], str] = lambda: "",
    every_s: float | None = None,
    ignores: tuple[type[FarmError], ...] = (FarmError,),
) -> Steps[bool]:
    """Poll `condition` every `every_s` for at most `within_s`, and return whether it became true.

    The errors in `ignores` count as false. With `what`, a long wait yields the reminders of `Polls.remind`. A wait that
    needs more of its polls than a yes or no loops over `Polls` itself.
    """
    for poll in Polls(within_s, every_s):
        with ignoring_errors(ignores):
            if condition():
                return True
        if what:
            yield from poll.remind(what, why)
    return False


def wait_until(condition: Callable[[], bool], within_s: float) -> bool:
    """Poll `condition` for at most `within_s` without yielding progress, and return whether it became true."""
    return run(wait(condition, within_s))


def retry(call: Callable[[], T], within_s: float, is_passing: Callable[[FarmError], bool], every_s: float) -> T:
    """Return the result of `call`, retrying every `every_s` after each error that `is_passing` calls transient.

    After `within_s`, the error is raised.
    """
    for _ in Polls(within_s, every_s):
        try:
            return call()
        except FarmError as error:
            if not is_passing(error):
                raise
            last_error = error
    raise last_error


def is_restarting(error: FarmError) -> bool:
    """Return whether `error` may have been caused by a restart of farmd."""
    return isinstance(error, DaemonUnreachable | TimedOut)


def is_unreached(error: FarmError) -> bool:
    """Return whether `error` is one of `UNREACHED`."""
    return isinstance(error, UNREACHED)


def slow_call(call: Callable[[], T], what: str) -> Steps[T]:
    """Return the result of `call`. While it runs, yield a reminder now and then that `what` is awaited."""
    began_s = clock.now_s()
    worker, result = clock.in_thread(call)
    worker.join(_REMIND_S)
    while not result.done():
        yield _reminder(what, began_s, "")
        worker.join(_REMIND_S)
    return result.result()


def _reminder(what: str, began_s: float, why: str) -> Progress:
    """Return the step that says how long the operation has waited for `what`, followed by the text `why`."""
    waited_s = clock.now_s() - began_s
    return Progress("waiting", f"waiting for {what} ({waited_s:.0f} s){why}", values={"waited_s": round(waited_s)})
