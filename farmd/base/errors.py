# SPDX-License-Identifier: Apache-2.0
"""The errors that farmd shows to people.

    FarmError
    ├── ConfigError          farm.toml or the key file is wrong; nothing was changed
    ├── KernelError          the kernel refused: BPF, XDP, netlink, a socket
    ├── PeerError            another node did not answer, or answered something we cannot accept
    ├── Refused              a safety check said no; `--force` may override where the text says so
    ├── NotFound             no such node, rule, VIP or group
    ├── NotPermitted         the caller may not do this
    ├── BadRequest           a request or an argument that means nothing; nothing was done
    ├── DaemonUnreachable    farmctl found no farmd on the socket
    ├── RemoteError          another process has reported an error with a code that has no class here
    └── TimedOut             we stopped waiting; the operation itself goes on

Each carries three sentences, because a person at three in the morning needs all of them: the object it is about, the
cause, and the next step.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any


class FarmError(Exception):
    """A failure with its object, cause and next step. The base of everything farmd raises on purpose."""

    code = "failed"
    accept = ""
    """The loss, such as `stale`, that an administrator must accept to have the command carried out anyway."""
    finding = ""
    """The code of the finding behind it, such as `no-other-node`; "" if it has none. See `farmd.base.findings`."""

    def __init__(self, subject: str, cause: str, next_step: str) -> None:
        super().__init__(f"{subject}: {cause}. {next_step}")
        self.subject = subject
        self.cause = cause
        self.next_step = next_step
        self.values: Mapping[str, Any] = {}
        """The values from which the finding's sentences are made."""


class KernelError(FarmError):
    """The kernel refused a BPF, XDP, netlink or socket operation."""

    code = "kernel"


class PeerError(FarmError):
    """Another node did not answer, or its answer cannot be accepted."""

    code = "peer"


class Refused(FarmError):
    """A safety check said no."""

    code = "refused"

    def __init__(self, subject: str, cause: str, next_step: str, accept: str = "") -> None:
        """Make a refusal. `accept` names the loss that would override it, and adds `--accept` to `next_step`."""
        super().__init__(subject, cause, next_step + option_to(accept))
        self.accept = accept


class NotFound(FarmError):
    """No such node, rule, VIP or group."""

    code = "not-found"


class NotPermitted(FarmError):
    """The caller may not do this."""

    code = "not-permitted"


class BadRequest(FarmError):
    """A request or an argument that means nothing; nothing was done."""

    code = "bad-request"


class DaemonUnreachable(FarmError):
    """Nothing answers on the daemon's socket."""

    code = "unreachable"


class AnswerLost(DaemonUnreachable):
    """The connection to the daemon broke, as at its restart. It may have carried the command out."""


class TimedOut(FarmError):
    """The wait is over; the operation goes on."""

    code = "timed-out"


class RemoteError(FarmError):
    """Another process has reported an error with a code that has no class here."""

    def __init__(self, code: str, subject: str, cause: str, next_step: str) -> None:
        super().__init__(subject, cause, next_step)
        self.code = code


@dataclass(frozen=True, slots=True)
class Problem:
    """One thing wrong with a file. `line` and `column` count from 1; both are 0 when the whole file is meant."""

    file: str
    line: int
    column: int
    cause: str
    next_step: str

    def __str__(self) -> str:
        return f"{self.place}: {self.cause}. {self.next_step}"

    @property
    def place(self) -> str:
        """The problem's location as `file:line:column`, or only the file if the whole file is meant."""
        return f"{self.file}:{self.line}:{self.column}" if self.line else self.file


def file_of(place: str) -> str:
    """Return the file name of a `Problem.place`, such as the subject of a ConfigError, without line and column."""
    return re.sub(r":\d+:\d+$", "", place)


class ConfigError(FarmError):
    """A configuration that was refused whole, with every problem found in it."""

    code = "config"

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        if not problems:
            raise ValueError("a ConfigError needs at least one problem")
        first = problems[0]
        super().__init__(first.place, first.cause, first.next_step)
        self.problems = problems

    @classmethod
    def of_file(cls, path: os.PathLike[str], cause: str, next_step: str) -> ConfigError:
        """Return a ConfigError with one problem that concerns the file `path` as a whole."""
        return cls((Problem(str(path), 0, 0, cause, next_step),))

    def __str__(self) -> str:
        return "\n".join(str(problem) for problem in self.problems)


def reason(error: object, without_words: str = "") -> str:
    """Return the text that explains `error`: the system's own words if it has any.

    An error without any text gives `without_words`, or else its class name.

    asyncio's "Connect call failed" only lists addresses, so the words for its error number are used instead.
    """
    if connecting := re.search(r"\[Errno (\d+)\] Connect call failed", str(error)):
        return os.strerror(int(connecting[1]))
    return getattr(error, "strerror", None) or str(error) or without_words or type(error).__name__


def reason_and_file(error: object) -> str:
    """Return the text that explains `error`, after its file name if it has one: `/srv/db: Permission denied`."""
    file = getattr(error, "filename", None)
    return f"{os.fsdecode(file)}: {reason(error)}" if isinstance(file, str | bytes | os.PathLike) else reason(error)


@contextmanager
def writing(what: object, next_step: str) -> Iterator[None]:
    """Turn an OSError in the `with` block into a FarmError which says that the file `what` cannot be written.

    `next_step` is the advice for the reader. The error has the code and the values of the finding `FILE_UNWRITABLE`.
    The catalogue of findings imports this file, so the code is repeated here.
    """
    try:
        yield
    except OSError as error:
        failure = FarmError(str(what), f"it cannot be written: {reason(error)}", next_step)
        failure.finding, failure.values = "file-unwritable", {"path": str(what), "cause": reason(error)}
        raise failure from error


def option_to(accept: str) -> str:
    """Return the ending `: --accept LOSS` for a refusal's next step; empty if there is no loss to `accept`."""
    return f": --accept {accept}" if accept else ""


_KINDS: dict[str, type[FarmError]] = {
    kind.code: kind
    for kind in (BadRequest, DaemonUnreachable, KernelError, NotFound, NotPermitted, PeerError, Refused, TimedOut)
}


def error_of(code: str, subject: str, cause: str, next_step: str, accept: str = "") -> FarmError:
    """Rebuild an error of the class that `code` names, from the texts that another process has sent.

    An unknown `code` gives a RemoteError. `accept` is the loss, such as `stale`, that an administrator can accept to
    override a refusal.
    """
    error = _KINDS[code](subject, cause, next_step) if code in _KINDS else RemoteError(code, subject, cause, next_step)
    error.accept = accept
    return error


def error_from(data: Mapping[str, Any]) -> FarmError:
    """Rebuild an error, with its finding, from the JSON `data` of an answer of the kind Error."""
    error = error_of(data["code"], data["subject"], data["cause"], data["next_step"], data.get("accept", ""))
    error.finding, error.values = data.get("finding", ""), data.get("values", {})
    return error


def remedy_of(refusal: FarmError) -> str:
    """Return the next step of `refusal` without the hint at `--accept`."""
    return refusal.next_step.removesuffix(option_to(refusal.accept))
