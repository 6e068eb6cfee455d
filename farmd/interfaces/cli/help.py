# SPDX-License-Identifier: Apache-2.0
"""`farmctl help` and `version`. The manual is read from this node's disk, so it needs no network and no farmd."""

from __future__ import annotations

import difflib
import shutil
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any

import typer

from farmd import __version__
from farmd.base.errors import DaemonUnreachable, NotPermitted
from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.findings.catalogue.usage import NO_SUCH_TOPIC
from farmd.base.findings.finding import FindingKind
from farmd.base.findings.template import outline
from farmd.base.manual import linked_topic, manual, text_of, title_of, topics
from farmd.base.phrases import paragraph
from farmd.interfaces.cli.command_table import COMMANDS
from farmd.interfaces.cli.errors import exit_code_table
from farmd.interfaces.cli.session import Session, verb

_WIDEST = 100


@verb()
def help(  # noqa: A001 - the command's name
    session: Session,
    context: typer.Context,
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMMAND|CODE|TOPIC]", show_default=False),
    ] = None,
) -> None:
    """Explain a command, a problem's code or a topic.

    For the CODE of a problem, as `farmctl status` and `farmctl doctor` print it, this shows the runbook: what it means
    for clients and data, and how to fix it. `farmctl help topics` lists the manual's pages, and
    `farmctl help exit-codes` the exit codes. It needs no network and no running farmd.
    """
    root, pages = context.find_root(), topics(manual())
    query = " ".join(words or ()).strip("[]").lower()
    parts = [_command_help(root, query.split())]
    if query == "topics":
        parts.append(_topic_index(pages))
    elif query == "exit-codes":
        parts.append(exit_code_table())
    else:
        kinds = kinds_by_code().get(query, []) if query else []
        parts.append(_finding_help(kinds))
        own_page = query.replace(" ", "-")
        for runbook in dict.fromkeys([own_page, *(kind.runbook for kind in kinds if kind.topic != own_page)]):
            topic, _, anchor = runbook.partition("#")
            if topic in pages:
                parts.append(_render_page(session, pages[topic], anchor, pages))
    if not any(parts):
        commands = [path.split()[0] for path in COMMANDS]
        close_matches = difflib.get_close_matches(query, list(dict.fromkeys([*pages, *commands, *kinds_by_code()])))
        raise NO_SUCH_TOPIC.error(
            topic=query, guesses=" or ".join(f"`farmctl help {guess}`" for guess in close_matches)
        )
    text = "\n\n".join(filter(None, parts))
    session.emit("Help", {"topic": query, "text": text}, text)


def _command_help(context: Any, words: list[str]) -> str:
    """Return the help text of the command that `words` name, or "" if there is no such command.

    `context` is Typer's root context. Without words, the result is the overview of farmctl.
    """
    for word in words:
        if (command := getattr(context.command, "commands", {}).get(word)) is None:
            return ""
        context = command.make_context(word, [], parent=context, resilient_parsing=True)
    return str(context.get_help())


def _finding_help(kinds: list[FindingKind]) -> str:
    """Return the catalogue's text and remedy for each of `kinds`, the findings that share one code."""
    wordings = (
        paragraph(
            f"{kind.code} ({kind.severity})",
            outline(f"{kind.about}: {kind.text}".removeprefix(": ")),
            outline(kind.remedy),
        )
        for kind in kinds
    )
    return "\n".join(dict.fromkeys(wordings))


def _topic_index(pages: dict[str, Path]) -> str:
    width = max(map(len, pages), default=0)
    return "\n\n".join(
        "\n".join([f"{folder.name}:", *(f"  {topic:<{width}}  {title_of(page)}" for topic, page in folder_pages)])
        for folder, folder_pages in groupby(pages.items(), key=lambda topic_and_page: topic_and_page[1].parent)
    )


def _render_page(session: Session, page: Path, anchor: str, pages: dict[str, Path]) -> str:
    """Render the manual's `page`, or its section `anchor`, for this terminal. Links become `farmctl help` commands.

    `pages` has all of the manual's pages by topic, to resolve the links.
    """
    from farmd.interfaces.cli.terminal_text import TerminalText

    def reach(link: str) -> str:
        """Return how a reader follows `link`: its URL, a `farmctl help` command, or "" if there is no way."""
        if "://" in link:
            return link
        topic = linked_topic(page, link, pages)
        return f"farmctl help {topic}" if topic and (anchor or pages[topic] != page) else ""

    width = min(shutil.get_terminal_size().columns - 1, _WIDEST)
    return TerminalText(session.style, reach).render(text_of(page, anchor), width)


@verb(any_node=True)
def version(session: Session) -> None:
    """Show the version of farmctl, and of the farmd that runs."""
    running, node = None, ""
    try:
        answer = session.client().status()
        running, node = next((machine["version"] for machine in answer.data.get("machine", ())), None), answer.node
        farmd_line = f"farmd {running or 'of an unknown version'} on {node}"
    except (DaemonUnreachable, NotPermitted) as error:
        if session.node is not None:
            raise
        farmd_line = f"farmd cannot be asked: {error.cause}"
    session.emit("Versions", {"farmctl": __version__, "farmd": running}, f"farmctl {__version__}\n{farmd_line}", node)
