# SPDX-License-Identifier: Apache-2.0
"""`farmctl`'s command line as a whole: all verbs with their options and their help, as Typer reads them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib import import_module
from typing import Any

import typer
from typer.core import TyperGroup

from farmd import __version__
from farmd.base.phrases import paragraph
from farmd.interfaces.cli.command_table import COMMANDS, DEFAULT_VERBS, GROUPS, implementation_of
from farmd.interfaces.cli.errors import ExitCode
from farmd.interfaces.cli.options import ColourOption, JsonOption, NodeOption, SocketOption, TimeoutOption, add_verb
from farmd.interfaces.cli.output import print_note, say
from farmd.interfaces.cli.overview import HELP_OPTIONS, command_path_in, overview, positional_words, suggest_commands
from farmd.interfaces.cli.session import Session
from farmd.interfaces.cli.waiting import normalize_durations
from farmd.model.changes import CHANGING_COMMANDS

# Typer exports no name for the class of all usage errors; it is the parent of the one that it does export.
_UsageError: type[Exception] = typer.BadParameter.__bases__[0]


class _Group(TyperGroup):
    """farmctl itself, or a group of its commands."""

    def get_help(self, ctx: Any) -> str:
        """Return a group's usual help, or the overview of all commands for `farmctl` itself."""
        return super().get_help(ctx) if ctx.parent else overview()

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse `args`. Insert the group's default verb first, unless they begin with a command or a typo of one."""
        default, first = DEFAULT_VERBS.get(self.name or ""), "".join(args[:1])
        if default and not ctx.resilient_parsing and first not in (*self.commands, *HELP_OPTIONS):
            is_mistyped = first.isalpha() and suggest_commands(first, self.name or "")
            args = args if is_mistyped else [default, *args]
        return super().parse_args(ctx, normalize_durations(ctx, args, {}))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Look up the command that `args` begin with. For an unknown one, fail and suggest similar commands."""
        word = args[0]
        if word not in self.commands and not word.startswith("-") and not ctx.resilient_parsing:
            suggestions = " or ".join(
                f"`farmctl {path}`" for path in suggest_commands(word, ctx.info_name if ctx.parent else "")
            )
            ctx.fail(f"No such command {word!r}." + (f" Did you mean {suggestions}?" if suggestions else ""))
        return super().resolve_command(ctx, args)


def build_app(arguments: Sequence[str] | None = None) -> typer.Typer:
    """Build the Typer app with the commands that `arguments` need; without `arguments`, with all."""
    app = typer.Typer(
        name="farmctl",
        cls=_Group,
        # Only while the shell asks for completions. At other times this would just add two options to the help.
        add_completion="_FARMCTL_COMPLETE" in os.environ,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": list(HELP_OPTIONS), "max_content_width": 100},
    )
    app.callback(invoke_without_command=True)(farmctl)
    groups = {"": app}
    for path in _needed_commands(arguments):
        group, _, name = path.rpartition(" ")
        if group not in groups:
            groups[group] = typer.Typer(cls=_Group, help=GROUPS[group], rich_markup_mode=None)
            groups[group].callback(invoke_without_command=True)(_help_if_alone)
            app.add_typer(groups[group], name=group)
        module, function = implementation_of(path)
        epilog = f"\b\nExample:\n  farmctl {path} {COMMANDS[path].example}".rstrip()
        listing = {"name": name, "is_change": path in CHANGING_COMMANDS, "epilog": epilog}
        add_verb(groups[group], getattr(import_module(module), function), **listing)
    return app


def _needed_commands(arguments: Sequence[str] | None) -> list[str]:
    """Return the commands that Typer must know to parse `arguments`; all for None. Each one costs an import."""
    if arguments is None:
        return list(COMMANDS)
    words = positional_words(arguments)
    wanted = {command_path_in(words)}
    if wanted == {"help"}:
        wanted.add(command_path_in(" ".join(words[1:]).lower().split()))
    return [path for path in COMMANDS if wanted & {path, path.split()[0]}]


def _help_if_alone(context: typer.Context) -> None:
    """Print the group's help if no subcommand was given."""
    if context.invoked_subcommand is None:
        say(context.get_help())


def farmctl(
    ctx: typer.Context,
    socket: SocketOption = None,
    node: NodeOption = None,
    json_output: JsonOption = False,
    no_color: ColourOption = False,
    timeout: TimeoutOption = None,
    version: bool = typer.Option(False, "--version", help="Show the version"),
) -> None:
    """Watch and manage a cluster, from any of its nodes."""
    if version:
        say(f"farmctl {__version__}")
        raise typer.Exit
    ctx.obj = Session.from_environment().override(socket, node, json_output, no_color, timeout)
    _help_if_alone(ctx)


def run_command_line(arguments: Sequence[str]) -> int:
    """Parse `arguments` with Typer, run the command and return its exit code. Raises FarmError and
    KeyboardInterrupt.
    """
    try:
        app = build_app(arguments)
        code = app(list(arguments), prog_name="farmctl", standalone_mode=False)
    except typer.Abort as error:
        raise KeyboardInterrupt from error
    except _UsageError as error:
        print_note(_format_usage_error(error))
        return ExitCode.USAGE
    return code if isinstance(code, int) else ExitCode.OK


def _format_usage_error(error: Exception) -> str:
    context = getattr(error, "ctx", None)
    command = context.command_path if context else "farmctl"
    cause = error.format_message() if hasattr(error, "format_message") else str(error)
    return paragraph(command, cause[:1].lower() + cause[1:], f"See `{command} --help`")
