# SPDX-License-Identifier: Apache-2.0
"""Tab completion for bash, zsh and fish: commands from the command table, options from the manual's reference page.

The shells run the scripts that Typer writes, so question and answer have Typer's forms.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.manual import manual, topics
from farmd.interfaces.cli.command_table import COMMANDS, DEFAULT_VERBS, GROUPS
from farmd.interfaces.cli.output import say
from farmd.interfaces.cli.overview import command_path_in, positional_words
from farmd.interfaces.cli.session import ALL, Session

_TEMPLATES = Path(__file__).parents[2] / "modules/templates/ready"
_TIMEOUT_S = 0.2


def typed_words() -> list[str]:
    """Return the words after `farmctl` up to the cursor. The last one is the word to complete, and may be empty."""
    if "COMP_CWORD" in os.environ:
        return [*os.environ.get("COMP_WORDS", "").split(), ""][1 : int(os.environ["COMP_CWORD"]) + 1] or [""]
    return re.split(r"\s+", os.environ.get("_TYPER_COMPLETE_ARGS", "").lstrip())[1:] or [""]


def complete(request: str) -> int | None:
    """Answer the shell's completion `request`, such as `complete_bash`, and return the exit code.

    Returns None if Typer must answer instead.
    """
    *before, prefix = typed_words()
    candidates = _option_candidates(before) if prefix.startswith("-") else _word_candidates(before)
    if request not in ("complete_bash", "complete_zsh", "complete_fish") or candidates is None:
        return None
    # zsh evaluates the answer, so it has only plain words.
    matches = [word for word in candidates if word.startswith(prefix) and re.fullmatch(r"[\w.-]+", word)]
    if request == "complete_zsh":
        say(f"_arguments '*: :({' '.join(matches)})'" if matches else "_files")
    elif request == "complete_fish" and os.environ.get("_TYPER_COMPLETE_FISH_ACTION") == "is-args":
        return 0 if matches else 1
    else:
        say("\n".join(matches))
    return 0


def _option_candidates(before: Sequence[str]) -> list[str] | None:
    """Return the long options of the command in the words `before`, with the global options.

    They are read from the manual's reference page. Returns None if that page is missing or lacks the command.
    """
    path = command_path_in(positional_words(before))
    path = f"{path} {DEFAULT_VERBS[path]}" if path in DEFAULT_VERBS else path
    with suppress(OSError):
        common, *sections = (manual() / "reference/commands.md").read_text(encoding="utf-8").split("\n## ")
        command_sections = [section for section in sections if section.startswith(f"farmctl {path}\n")]
        if command_sections or not path:
            records = re.findall(r"(?m)^[-|] `(-[^`]*)`", "".join([*command_sections, common]))
            return list(dict.fromkeys(re.findall(r"--[\w-]+", " ".join(records))))
    return None


def _word_candidates(before: Sequence[str]) -> list[str]:
    """Return the subcommands or names that may follow the words `before` on the command line."""
    previous, words = "".join(before[-1:]), positional_words(before)
    if previous in ("--node", "--with"):
        return _names_of_kind("node") + [ALL] * (previous == "--node")
    path = " ".join(words)
    if path == "" or path in GROUPS:
        subcommands = (command.split()[len(words)] for command in COMMANDS if command.split()[: len(words)] == words)
        return list(dict.fromkeys(subcommands))
    if path != command_path_in(words):  # It has its first argument.
        return []
    return _names_of_kind(COMMANDS[path].completes)


def _names_of_kind(kind: str) -> list[str]:
    """Return the names that Tab offers for `kind`: `module`, `node`, `name` (either), `template` or `topic`.

    Nodes and modules are fetched from farmd. The list is empty if farmd does not answer at once, or `kind` is "".
    """
    if kind == "template":
        return sorted(file.stem for file in _TEMPLATES.glob("*.toml"))
    if kind == "topic":
        return [*topics(manual()), *_word_candidates([])]
    if kind:
        from farmd.client import Client

        with suppress(FarmError):
            status = Client(Session.from_environment().socket, _TIMEOUT_S).status().data
            nodes = [member["name"] for member in status["members"]]
            modules = {*status.get("pairs", ()), *(module["name"] for module in status.get("modules", ()))}
            return {"node": nodes, "module": sorted(modules)}.get(kind, [*sorted(modules), *nodes])
    return []
