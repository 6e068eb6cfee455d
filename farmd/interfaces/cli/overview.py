# SPDX-License-Identifier: Apache-2.0
"""Finds the command in a command line, lists the commands, and guesses a mistyped one. Imports none of them."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.interfaces.cli.command_table import COMMANDS, DEFAULT_VERBS, EVERY_DAY, GROUPS, SYNONYMS, TASKS

HELP_OPTIONS = ("-h", "--help")
OPTIONS_WITH_VALUE = ("--socket", "--node", "--timeout")
"""The global options that take a value."""

_FOOTER = """Options: --node NODE|all, --json, --timeout SECONDS, --socket PATH, --no-color
`farmctl help COMMAND` has an example; `farmctl help topics` lists the manual."""


def overview() -> str:
    """Return the text of `farmctl --help`. It fits a screen of 80 by 24 characters."""
    lines = ["Usage: farmctl [OPTIONS] COMMAND [ARGS]...", "", "Every day:"]
    lines += [f"  {name:<12}{summary}" for name, summary in EVERY_DAY.items()]
    lines.append("")
    lines += [f"{task + ':':<14}{', '.join(names)}" for task, names in TASKS.items()]
    return "\n".join([*lines, "", _FOOTER])


def positional_words(arguments: Sequence[str]) -> list[str]:
    """Return the arguments before any `--help`, without options and the values of global options."""
    words = []
    rest = iter(arguments)
    for word in rest:
        if word in HELP_OPTIONS:
            break
        if word in OPTIONS_WITH_VALUE:
            next(rest, "")
        elif not word.startswith("-"):
            words.append(word)
    return words


def command_path_in(words: Sequence[str]) -> str:
    """Return the command or group with which `words` begin; "" if there is none."""
    for path in (" ".join(words[:2]), " ".join(words[:1])):
        if path in COMMANDS or path in GROUPS:
            return path
    return ""


def suggest_commands(word: str, group: str = "") -> list[str]:
    """Return the commands that somebody may mean by the unknown `word`, typed alone or after `group`."""
    from difflib import get_close_matches

    meanings: dict[str, list[str]] = {}
    shown = {path: path for path in (*COMMANDS, *GROUPS)}
    for path, command in (shown | SYNONYMS).items():
        owner, _, name = path.rpartition(" ")
        is_lab_word = owner == "lab" and name != "demo"
        may_be_argument = group in DEFAULT_VERBS and path != word
        is_foreign = owner != group and (is_lab_word or may_be_argument)
        if not is_foreign and command not in meanings.setdefault(name, []):
            meanings[name].append(command)
    near = get_close_matches(word, meanings, n=1, cutoff=0.7)
    commands = meanings[near[0]] if near else []
    return [command for command in commands if group and command.startswith(f"{group} ")] or commands
