# SPDX-License-Identifier: Apache-2.0
"""The `Session` that every farmctl command gets: global options, a client and output. Also the `verb` decorator."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from farmd.base.errors import FarmError
from farmd.base.places import DEFAULT_SOCKET
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Progress, Steps, run, wait_until
from farmd.interfaces.cli.output import (
    HeldLines,
    Style,
    captured,
    envelope,
    print_note,
    say,
    say_json,
    wants_colour,
    warn,
)

if TYPE_CHECKING:
    from farmd.client import Answer, Client
    from farmd.model.answers import FarmStatus

T = TypeVar("T")
V = TypeVar("V", bound=Callable[..., None])

_START_S = 10.0

ALL = "all"
"""`--node all`: every node."""

VERBS: dict[Callable[..., None], dict[str, Any]] = {}
"""For each verb: its settings for Typer, and whether it takes `--node`."""


@dataclass(frozen=True, slots=True)
class Session(Clients):
    """The global options of one run of farmctl."""

    json: bool = False
    no_color: bool = False

    @classmethod
    def from_environment(cls) -> Session:
        """Return a session with default options, whose socket is `FARMCTL_SOCKET` if that is set."""
        return cls(Path(os.environ.get("FARMCTL_SOCKET") or DEFAULT_SOCKET))

    def override(
        self,
        socket: Path | None = None,
        node: str | None = None,
        json_output: bool = False,
        no_color: bool = False,
        timeout: float | None = None,
    ) -> Session:
        """Return a copy of this session in which the options that are given replace the present ones."""
        return replace(
            self,
            socket=socket or self.socket,
            node=node or self.node,
            json=json_output or self.json,
            no_color=no_color or self.no_color,
            timeout_s=timeout or self.timeout_s,
        )

    @property
    def style(self) -> Style:
        """The `Style` for stdout, which colours text only if the terminal and the options allow it."""
        return Style(wants_colour(os.environ, self.no_color))

    def client(self) -> Client:
        """Return a client for this session's socket and node. First wait for a farmd that systemd has just started."""
        wait_for_start(self.socket)
        return Clients.client(self)

    def follow(self, steps: Steps[T], *, stream: bool = False) -> T:
        """Run the operation `steps`, print its progress, and return its result.

        With `stream`, --json prints each answer on one line.
        """

        def print_progress(progress: Progress) -> None:
            """Print one step of the operation: results and JSON answers to stdout, other text to stderr."""
            if self.json and progress.answer is not None:
                say_json(progress.answer, stream=stream)
            elif progress.text and not (self.json and (progress.kind == "result" or progress.is_in_answer)):
                (say if progress.kind == "result" else print_note)(progress.line)

        return run(steps, print_progress)

    def print_answer(self, answer: Answer[Any], text: str | None = None, *, stream: bool = False) -> None:
        """Print the warnings of `answer`, then `text` or else the answer's own text.

        With --json, print only the raw answer: on one line if it is part of a `stream`.
        """
        if self.json:
            say_json(answer.raw, stream=stream)
        else:
            warn(answer.warnings)
            say(answer.data["text"] if text is None else text)

    def emit(self, kind: str, data: Mapping[str, Any], text: str, node: str = "") -> None:
        """Print `text`, or with --json print `data` wrapped like an API answer of the given `kind`.

        `node` is the name of the node that the JSON gives as the one that answered.
        """
        if self.json:
            say_json(envelope(kind, data, node=node))
        else:
            say(text)

    def done(self, text: str, node: str = "") -> None:
        """Print `text` as the report of a finished command; with --json, as an accepted `Operation`
        answered by `node`.
        """
        self.emit("Operation", {"accepted": True, "text": text}, text, node)


def names_in(status: FarmStatus) -> list[str]:
    """Return the names of a cluster's nodes and services, and of the answering node's modules, mirrors and shared
    paths.
    """
    names = [named["name"] for named in (*status["members"], *status.get("modules", ()), *status.get("mirrors", ()))]
    names += [*status.get("pairs", ()), *(rule["group"] for rule in status["rules"])]
    names += [path["path"] for sync in status.get("sync", ()) for path in sync["paths"]]
    return list(dict.fromkeys(names))


def with_json_data(answer: Answer[T], **data: Any) -> Answer[T]:
    """Return a copy of `answer` with `data` merged into the data of its raw JSON, which --json prints."""
    return replace(answer, raw={**answer.raw, "data": {**answer.raw["data"], **data}})


@cache
def wait_for_start(socket: Path) -> None:
    """Wait for the socket of a farmd that systemd has just started: `systemctl start` returns seconds earlier.

    Waits at most `_START_S`, only for the default socket, and only at the first call in a run of farmctl. If the socket
    is missing later, the command must notice at once.
    """
    from farmd.client import why_not_started

    if socket == DEFAULT_SOCKET:
        wait_until(
            lambda: os.path.exists(socket) or bool(why_not_started(socket)) or not _is_farmd_unit_active(), _START_S
        )


def _is_farmd_unit_active() -> bool:
    """Return whether systemd reports farmd.service as active; False if systemctl cannot be run."""
    from farmd.base import programs

    with suppress(OSError):
        return not programs.run(["systemctl", "is-active", "farmd.service"], _START_S).status
    return False


def verb(*, any_node: bool = False, **settings: Any) -> Callable[[V], V]:
    """Return a decorator that marks a function as a farmctl command (a verb), whose first parameter is a Session.

    `command_table` names and lists it. With `any_node` the verb takes `--node`; verbs without it need files or rights
    of this node. A parameter `wait` becomes the options of `farmd.interfaces.cli.waiting`.

    Among the `settings`, `one_node` refuses `--node all`, and `one_node_without` does so unless the argument of that
    name is given. With `in_turn` the verb carries `--node all` out itself. `bare_s` has the values of options that are
    given without one. Other settings go to Typer.
    """

    def register(function: V) -> V:
        VERBS[function] = {"any_node": any_node, **settings}
        return function

    return register


def run_on_all_nodes(session: Session, verb: Callable[[Session], None]) -> None:
    """Call `verb` with a session for each node, all in parallel, and print the outputs in the order of the nodes.

    Raises the first FarmError when all nodes are done. Further errors are printed. A node that lacks a module, as a
    witness does, fails the command only if all nodes lack it.
    """
    from concurrent.futures import ThreadPoolExecutor

    from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
    from farmd.base.findings.catalogue.tools import NO_NODES_TO_ASK

    names = [member["name"] for member in session.on(None).client().status().data["members"]]
    if not names:
        raise NO_NODES_TO_ASK.error()

    def on_member(name: str) -> tuple[HeldLines, FarmError | None]:
        """Run the verb for the node `name`, and return its captured output and its error, if any."""
        with captured() as held:
            try:
                verb(session.on(name))
            except FarmError as error:
                return held, error
            return held, None

    first_error: FarmError | None = None
    lacking = 0
    with ThreadPoolExecutor(len(names)) as workers:
        for name, (held, error) in zip(names, workers.map(on_member, names), strict=True):
            print_note(session.style(f"-- {name}", "bold"))
            for print_line in held:
                print_line()
            if error is not None and NO_SUCH_MODULE.matches(error):
                lacking += 1
                if lacking < len(names):
                    print_note(f"{error.subject}: {error.cause}")
                    continue
            if error is not None and first_error is not None:
                print_note(f"farmctl: {error}")
            first_error = first_error or error
    if first_error is not None:
        raise first_error
