# SPDX-License-Identifier: Apache-2.0
"""What an operation yields, how it waits, and how it is run.

    def restart(cluster: Clients, node: str) -> Steps[None]:
        yield Progress("restart", f"{node} restarts", node)
        if not (yield from wait(lambda: is_back(cluster, node), 60, what=f"{node} to come back")):
            raise NOT_BACK.error(node=node)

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
from farmd.operations import clock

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


def wait(
    probe: Callable[[], bool | Steps[bool]],
    within_s: float,
    *,
    what: str = "",
    why: Callable[[], str] = lambda: "",
    every_s: float | None = None,
    ignores: tuple[type[FarmError], ...] = (FarmError,),
) -> Steps[bool]:
    """Poll `probe` every `every_s` for at most `within_s`, and return whether it became true.

    A probe may yield progress itself. The errors in `ignores` count as false, because farmd may be restarting. NotFound
    is always raised. With `what`, a long wait says now and then that it waits for that; the line ends with what `why`
    returns.
    """
    began_s = reminded_s = clock.now_s()
    while True:
        try:
            probe_result = probe()
            if (yield from probe_result) if isinstance(probe_result, Generator) else probe_result:
                return True
        except NotFound:
            raise
        except ignores:
            pass
        if (left_s := began_s + within_s - clock.now_s()) <= 0:
            return False
        if what and clock.now_s() - reminded_s >= _REMIND_S:
            reminded_s = clock.now_s()
            yield replace(_reminder(what, began_s, why()), within_s=0 if left_s == inf else left_s + _REMIND_S)
        clock.sleep(min(every_s or _POLL_S, left_s))


def wait_until(condition: Callable[[], bool], within_s: float) -> bool:
    """Poll `condition` for at most `within_s` without yielding progress, and return whether it became true."""
    return run(wait(condition, within_s))


def retry(call: Callable[[], T], within_s: float, is_passing: Callable[[FarmError], bool], every_s: float) -> T:
    """Return the result of `call`, retrying every `every_s` after each error that `is_passing` calls transient.

    After `within_s`, the error is raised.
    """
    until_s = clock.now_s() + within_s
    while True:
        try:
            return call()
        except FarmError as error:
            if not is_passing(error) or (left_s := until_s - clock.now_s()) <= 0:
                raise
        clock.sleep(min(every_s, left_s))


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
