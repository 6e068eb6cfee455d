# SPDX-License-Identifier: Apache-2.0
"""`farmctl`'s command line as a whole: all verbs with their options and their help, as Typer reads them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from copy import copy
from importlib import import_module
from typing import Any

import typer
from typer.core import TyperGroup
from typer.models import CommandInfo

from farmd import __version__
from farmd.base.phrases import paragraph
from farmd.cli.command_table import ADDED, EXAMPLES, OLD_NAMES, TASKS
from farmd.cli.errors import ExitCode, exit_code_table
from farmd.cli.options import ColourOption, JsonOption, NodeOption, SocketOption, TimeoutOption, add_verb
from farmd.cli.output import note, say
from farmd.cli.report.status import spell_out_watch
from farmd.cli.session import Session

# Typer exports no name for the class of all usage errors; it is the parent of the one that it does export.
_UsageError: type[Exception] = typer.BadParameter.__bases__[0]

_EPILOG = f"""\b
Exit codes:
{exit_code_table()}

\b
Completion of commands and node names:
  eval "$(_FARMCTL_COMPLETE=source_bash farmctl)"    (or source_zsh, source_fish)
"""

_OPTIONS = """Options: --node NODE|all, --json, --timeout SECONDS, --socket PATH, --no-color
`farmctl help COMMAND` has an example; `farmctl help topics` lists the manual."""


class _Overview(TyperGroup):
    """farmctl itself. Its help fits a screen of 80 by 24 characters."""

    def get_help(self, ctx: Any) -> str:
        formatter = ctx.make_formatter()
        (first, everyday), *others = TASKS.items()
        self.format_usage(ctx, formatter)
        with formatter.section(first):
            formatter.write_dl([(name, self.commands[name].get_short_help_str(formatter.width)) for name in everyday])
        formatter.write_paragraph()
        formatter.write_dl([(f"{task}:", ", ".join(names)) for task, names in others])
        return f"{formatter.getvalue()}\n{_OPTIONS}"


def build(arguments: Sequence[str] = ()) -> typer.Typer:
    """Build the Typer app. To save time, import only the verbs' files that `arguments` need; without a verb, all."""
    app = typer.Typer(
        name="farmctl",
        cls=_Overview,
        help="Watch and manage a cluster, from any of its nodes.",
        epilog=_EPILOG,
        # Only while the shell asks for completions. At other times this would just add two options to the help.
        add_completion="_FARMCTL_COMPLETE" in os.environ,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )
    app.callback(invoke_without_command=True)(farmctl)
    known = {name: (task, place) for task, places in TASKS.items() for name, place in places.items()}
    command = _command_in(arguments)
    command = OLD_NAMES.get(command, command)
    for name in [command] if command in known and command != "help" else known:
        task, place = known[name]
        module, _, function = place.partition(":")
        verb = getattr(import_module(f"farmd.cli.{module}"), function or name.replace("-", "_"))
        if isinstance(verb, typer.Typer):
            app.add_typer(_family(verb, name), name=name, rich_help_panel=task)
        else:
            add_verb(app, verb)
            app.registered_commands[-1].rich_help_panel = task
    app.registered_commands = _as_listed(app.registered_commands, "")
    return app


def _command_in(arguments: Sequence[str]) -> str:
    """The first word that is no global option; "" if the help of farmctl itself comes first."""
    words = iter(arguments)
    for word in words:
        if word in ("--socket", "--node", "--timeout"):
            next(words, "")
        elif word in ("-h", "--help"):
            break
        elif not word.startswith("-"):
            return word
    return ""


def _family(defined: typer.Typer, name: str) -> typer.Typer:
    """A copy of a family, with the commands that the table adds to it and the names that it gives them."""
    family = copy(defined)
    family.registered_commands = []
    for path, place in ADDED.items():
        if path.startswith(f"{name} "):
            module, _, function = place.partition(":")
            add_verb(family, getattr(import_module(f"farmd.cli.{module}"), function))
    family.registered_commands = _as_listed([*family.registered_commands, *defined.registered_commands], f"{name} ")
    return family


def _as_listed(defined: Sequence[CommandInfo], family: str) -> list[CommandInfo]:
    """The commands with their examples, and unlisted under their old names. Code defines either name, or both."""
    commands = {f"{family}{one.name}": one for one in defined}
    for old, new in OLD_NAMES.items():
        one = commands.get(old) or commands.get(new)
        if one is not None and all(name.rpartition(" ")[0] == family.strip() for name in (old, new)):
            commands = {**commands, old: one, new: commands.get(new, one)}
    listed = []
    for path, one in commands.items():
        listed.append(command := copy(one))
        command.name = path.removeprefix(family)
        if path in OLD_NAMES:
            command.hidden, command.epilog = True, f"The usual name for this is `farmctl {OLD_NAMES[path]}`."
        elif path in EXAMPLES:
            command.epilog = command.epilog or f"\b\nExample:\n  farmctl {path} {EXAMPLES[path]}".rstrip()
    return listed


def _show_version(wanted: bool) -> None:
    if wanted:
        say(f"farmctl {__version__}")
        raise typer.Exit


def farmctl(
    ctx: typer.Context,
    socket: SocketOption = None,
    node: NodeOption = None,
    json_output: JsonOption = False,
    no_color: ColourOption = False,
    timeout: TimeoutOption = None,
    version: bool = typer.Option(False, "--version", callback=_show_version, is_eager=True, help="Show the version"),
) -> None:
    """Watch and manage a cluster, from any of its nodes."""
    ctx.obj = Session.from_environment().override(socket, node, json_output, no_color, timeout)
    if ctx.invoked_subcommand is None:
        say(ctx.get_help())


def carry_out(arguments: Sequence[str]) -> int:
    """Do what `arguments` say, and return the exit code. Raises FarmError and KeyboardInterrupt."""
    try:
        app = build(arguments)
        code = app(list(spell_out_watch(arguments)), prog_name="farmctl", standalone_mode=False)
    except typer.Abort as error:
        raise KeyboardInterrupt from error
    except _UsageError as error:
        note(_usage(error))
        return ExitCode.USAGE
    return code if isinstance(code, int) else ExitCode.OK


def _usage(error: Exception) -> str:
    context = getattr(error, "ctx", None)
    command = context.command_path if context else "farmctl"
    cause = error.format_message() if hasattr(error, "format_message") else str(error)
    return paragraph(command, cause[:1].lower() + cause[1:], f"See `{command} --help`")
