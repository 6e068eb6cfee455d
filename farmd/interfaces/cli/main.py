# SPDX-License-Identifier: Apache-2.0
"""`farmctl`'s entry point: runs the command and turns what it raises into a sentence and an exit code."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from farmd import __version__
from farmd.base.errors import FarmError
from farmd.interfaces.cli.command_table import implementation_of
from farmd.interfaces.cli.errors import ExitCode, exit_code, print_error, print_error_json
from farmd.interfaces.cli.output import ReaderGone, say
from farmd.interfaces.cli.overview import overview
from farmd.interfaces.cli.session import ALL, Session, run_on_all_nodes

_EVERYDAY = ("status", "why", "events")
"""Commands that people and their scripts run all day."""


def run(arguments: Sequence[str]) -> int:
    """Run farmctl with `arguments` (without the program's name) and return its exit code."""
    try:
        code = _dispatch(arguments)
        sys.stdout.flush()
    except FarmError as error:
        print_error(error)
        if "--json" in arguments:
            print_error_json(error)
        return exit_code(error)
    except (ReaderGone, BrokenPipeError):
        # Python flushes stdout at exit, and would print an error about the closed pipe. So let it write to /dev/null.
        with contextlib.suppress(OSError, ValueError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.READER_GONE
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    return code


def _dispatch(arguments: Sequence[str]) -> int:
    """Run the command in `arguments`, and return its exit code.

    Completion, the overview and everyday commands bypass Typer, whose import takes longer than they do.
    """
    if request := os.environ.get("_FARMCTL_COMPLETE"):
        from farmd.interfaces.cli.completion import complete, typed_words

        if (code := complete(request)) is not None:
            return code
        arguments = typed_words()
    elif list(arguments) in ([], ["-h"], ["--help"], ["help"], ["--version"]):
        say(f"farmctl {__version__}" if "--version" in arguments else overview())
        return ExitCode.OK
    elif command := parse_everyday_command(arguments):
        command()
        return ExitCode.OK
    from farmd.interfaces.cli.command_line import run_command_line

    return run_command_line(arguments)


def parse_everyday_command(arguments: Sequence[str]) -> Callable[[], None] | None:
    """Parse `arguments` without Typer, and return a function that runs the command.

    This works for the commands in `_EVERYDAY`, with global options, switches and the NAME of `status` only. Returns
    None if Typer must parse `arguments`.
    """
    session = Session.from_environment()
    words: list[str] = []
    switches: set[str] = set()
    rest = iter(arguments)
    for word in rest:
        if word == "--json":
            session = replace(session, json=True)
        elif word == "--no-color":
            session = replace(session, no_color=True)
        elif word in ("--socket", "--node"):
            value = next(rest, "")
            if not value or value.startswith("-"):
                return None
            session = session.override(Path(value)) if word == "--socket" else session.override(node=value)
        elif word.startswith("-"):
            switches.add(word[2:])
        else:
            words.append(word)
    # The word after --wait may be its time.
    named = {"name": words.pop()} if words[:-1] == ["status"] and "wait" not in switches else {}
    if " ".join(words) not in _EVERYDAY:
        return None
    module, name = implementation_of(" ".join(words))
    function = getattr(import_module(module), name)
    defaults = function.__defaults__ or ()
    names = function.__code__.co_varnames[: function.__code__.co_argcount][-len(defaults) :]
    if not switches <= {name for name, default in zip(names, defaults, strict=False) if default is False}:
        return None
    command = partial(function, **named, **dict.fromkeys(switches, True))
    return partial(run_on_all_nodes, session, command) if session.node == ALL else partial(command, session)


def main() -> NoReturn:
    """Run farmctl with `sys.argv`, and exit with its code. This is the console script's entry point."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # The caller has closed it, as with `2>&-`.
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115 - open until the end
    for stream in (sys.stdout, sys.stderr):
        # A name that the terminal cannot show must not end the program.
        stream.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    sys.exit(run(sys.argv[1:]))
