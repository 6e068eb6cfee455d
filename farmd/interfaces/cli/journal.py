# SPDX-License-Identifier: Apache-2.0
"""Merges the journals of a module's units on several nodes into one stream, for `farmctl logs`."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue

from farmd.base.errors import FarmError
from farmd.base.terminal import printable
from farmd.interfaces.cli.output import envelope, local_clock, print_note, say, say_json
from farmd.interfaces.cli.session import Session
from farmd.model.cluster.nodes import Role
from farmd.model.journal import LogLine

_POLL_S = 1.0
_HOLD_S = 1.5
"""A line waits this long for earlier ones of other nodes."""
_MEMBERS_S = 10.0
_ANSWER_S = 25.0


@dataclass(frozen=True, slots=True)
class _NodeLine:
    """A line of a node's journal, and when it has arrived here."""

    node: str
    line: LogLine
    arrived_s: float


class _NodeJournal:
    """Reads one node's part of the stream."""

    def __init__(self, session: Session, module: str, node: str, lines: SimpleQueue[_NodeLine]) -> None:
        self.node = node
        self._client = session.on(node).patient(_ANSWER_S).client()
        self._module = module
        self._lines = lines
        self.end = ""
        """Where the next request begins; "" asks for the last lines."""
        self.error: FarmError | None = None

    def fetch(self, last_lines: int) -> None:
        """Fetch the new lines, or at first the `last_lines`. A failure is kept in `error`."""
        try:
            has_more = True
            while has_more:
                page = self._client.module_journal(self._module, self.end, last_lines).data
                for line in page["lines"]:
                    self._lines.put(_NodeLine(self.node, line, time.monotonic()))
                self.end, has_more = page["end"], page["has_more"]
            self.error = None
        except FarmError as error:
            self.error = error

    def follow(self, since: str, is_over: threading.Event) -> None:
        """Fetch new lines until `is_over`, and say when the node falls silent or returns.

        A node that has not answered yet begins at `since`.
        """
        self.end = self.end or since
        while not is_over.wait(_POLL_S):
            had_error = self.error is not None
            self.fetch(1)
            if self.error is not None and not had_error:
                self.report_error()
            elif self.error is None and had_error:
                print_note(f"--- {self.node} answers again")

    def report_error(self) -> None:
        """Say that the node's lines are missing, if its last request has failed."""
        if self.error is not None:
            print_note(f"--- the lines of {self.node} are missing: {printable(self.error.cause)}")


def print_journal(session: Session, module: str, last_lines: int, *, follow: bool) -> None:
    """Print the `last_lines` that the units of `module` have logged on all nodes, or on the session's one node.

    With `follow`, go on until interrupted, also with nodes that return or join. Otherwise raises FarmError if no node
    answers.
    """
    since = f"@{time.time():.6f}"
    queue: SimpleQueue[_NodeLine] = SimpleQueue()
    journals = [_NodeJournal(session, module, node, queue) for node in _nodes(session)]
    threads = [threading.Thread(target=journal.fetch, args=(last_lines,), daemon=True) for journal in journals]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if not follow and all(errors := [journal.error for journal in journals]) and errors[0]:
        raise errors[0]
    printer = _LinePrinter(session, [journal.node for journal in journals])
    printer.print(_in_order(_drain(queue))[-last_lines:])
    for journal in journals:
        journal.report_error()
    if not follow:
        return
    is_over = threading.Event()
    followed: set[str] = set()
    held: list[_NodeLine] = []
    asked_s = time.monotonic()
    try:
        while True:
            for journal in journals:
                followed.add(journal.node)
                threading.Thread(target=journal.follow, args=(since, is_over), daemon=True).start()
            journals = []
            time.sleep(_POLL_S / 4)
            held = _in_order(held + _drain(queue))
            ripe = [place for place, line in enumerate(held, 1) if line.arrived_s < time.monotonic() - _HOLD_S]
            printer.print(held[: max(ripe, default=0)])
            del held[: max(ripe, default=0)]
            if time.monotonic() > asked_s + _MEMBERS_S:
                asked_s = time.monotonic()
                with suppress(FarmError):  # This node's farmd restarts.
                    joined = (node for node in _nodes(session) if node not in followed)
                    journals = [_NodeJournal(session, module, node, queue) for node in joined]
    finally:
        is_over.set()


def _nodes(session: Session) -> list[str]:
    """Return the node that `session` addresses, or else all nodes but witnesses. Raises FarmError."""
    if session.node:
        return [session.node]
    return [member["name"] for member in session.client().status().data["members"] if member["role"] == Role.NODE]


def _drain(queue: SimpleQueue[_NodeLine]) -> list[_NodeLine]:
    lines = []
    with suppress(Empty):
        while True:
            lines.append(queue.get_nowait())
    return lines


def _in_order(lines: list[_NodeLine]) -> list[_NodeLine]:
    """Return `lines` sorted by their time. Lines of one moment keep their order."""
    return sorted(lines, key=lambda node_line: node_line.line["at"])


class _LinePrinter:
    """Prints lines behind their time, node and process, in columns that grow as needed."""

    def __init__(self, session: Session, nodes: Sequence[str]) -> None:
        self._session = session
        self._node_width = max(map(len, nodes), default=0)
        self._process_width = 0

    def print(self, lines: Sequence[_NodeLine]) -> None:
        """Print `lines`; with --json, as one object each. Each part of a text of several lines gets the columns."""
        self._process_width = max([self._process_width, *(len(node_line.line["process"]) for node_line in lines)])
        for node_line in lines:
            line = node_line.line
            if self._session.json:
                say_json(envelope("LogLine", line, node=node_line.node), stream=True)
                continue
            source = f"{node_line.node:<{self._node_width}} {printable(line['process']):<{self._process_width}}"
            head = f"{local_clock(line['at'], '%b %d %H:%M:%S')} {self._session.style(source, 'bold')}"
            for text in printable(line["text"]).splitlines() or [""]:
                say(f"{head} | {text}")
