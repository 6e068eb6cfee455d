# SPDX-License-Identifier: Apache-2.0
"""Answers a Tab in bash, zsh or fish from the table of commands, and options from the manual's page of commands.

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
from farmd.cli.command_table import ALIASES, COMMANDS, DEFAULT_VERBS, GROUPS
from farmd.cli.output import say
from farmd.cli.overview import path_in, plain_words
from farmd.cli.session import ALL, Session

_TEMPLATES = Path(__file__).parents[1] / "modules/ready"
_TIMEOUT_S = 0.2


def typed_words() -> list[str]:
    """Return the words after `farmctl` up to the cursor. The last one is the word to complete, and may be empty."""
    if "COMP_CWORD" in os.environ:
        return [*os.environ.get("COMP_WORDS", "").split(), ""][1 : int(os.environ["COMP_CWORD"]) + 1] or [""]
    return re.split(r"\s+", os.environ.get("_TYPER_COMPLETE_ARGS", "").lstrip())[1:] or [""]


def complete(request: str) -> int | None:
    """Answer the shell's `request`, such as `complete_bash`, and return the exit code. None: Typer must answer."""
    *before, begun = typed_words()
    candidates = _options(before) if begun.startswith("-") else _candidates(before)
    if request not in ("complete_bash", "complete_zsh", "complete_fish") or candidates is None:
        return None
    # zsh evaluates the answer, so it has only plain words.
    found = [word for word in candidates if word.startswith(begun) and re.fullmatch(r"[\w.-]+", word)]
    if request == "complete_zsh":
        say(f"_arguments '*: :({' '.join(found)})'" if found else "_files")
    elif request == "complete_fish" and os.environ.get("_TYPER_COMPLETE_FISH_ACTION") == "is-args":
        return 0 if found else 1
    else:
        say("\n".join(found))
    return 0


def _options(before: Sequence[str]) -> list[str] | None:
    """The command's own options and the global ones. None if the generated page lacks the command."""
    path = path_in(plain_words(before))
    path = f"{path} {DEFAULT_VERBS[path]}" if path in DEFAULT_VERBS else path
    with suppress(OSError):
        common, *sections = (manual() / "reference/commands.md").read_text(encoding="utf-8").split("\n## ")
        own = [section for section in sections if section.startswith(f"farmctl {path}\n")]
        if own or not path:
            records = re.findall(r"(?m)^[-|] `(-[^`]*)`", "".join([*own, common]))
            return list(dict.fromkeys(re.findall(r"--[\w-]+", " ".join(records))))
    return None


def _candidates(before: Sequence[str]) -> list[str]:
    previous, words = "".join(before[-1:]), plain_words(before)
    if previous in ("--node", "--with"):
        return _names("node") + [ALL] * (previous == "--node")
    path = " ".join(words)
    if path == "" or path in GROUPS:
        below = (command.split()[len(words)] for command in COMMANDS if command.split()[: len(words)] == words)
        return list(dict.fromkeys(below))
    if path != path_in(words):  # It has its first argument.
        return []
    return _names(COMMANDS[ALIASES[path].command if path in ALIASES else path].completes)


def _names(kind: str) -> list[str]:
    """The names of a kind that `Listed.completes` knows. Empty if farmd does not answer at once."""
    if kind == "template":
        return sorted(file.stem for file in _TEMPLATES.glob("*.toml"))
    if kind == "topic":
        return [*topics(manual()), *_candidates([])]
    if kind:
        from farmd.client import Client

        with suppress(FarmError):
            status = Client(Session.from_environment().socket, _TIMEOUT_S).status().data
            nodes = [member["name"] for member in status["members"]]
            modules = {*status.get("pairs", ()), *(module["name"] for module in status.get("modules", ()))}
            return {"node": nodes, "module": sorted(modules)}.get(kind, [*sorted(modules), *nodes])
    return []
