# SPDX-License-Identifier: Apache-2.0
"""The shapes of the answers about what a module's units have logged."""

from __future__ import annotations

from typing import TypedDict

MOST_LINES = 10_000
"""A request asks for at most so many of the last lines."""


class LogLine(TypedDict):
    """A line that a process, or systemd about it, has written to the journal."""

    at: str
    """With microseconds."""
    process: str
    text: str
    """As it was written, so it may have control characters."""


class JournalData(TypedDict):
    """kind ModuleJournal: lines of the answering node's journal, oldest first."""

    lines: list[LogLine]
    end: str
    """The `after` of the request for the following lines."""
    has_more: bool
    """More lines are there already."""
