# SPDX-License-Identifier: Apache-2.0
"""`farmctl`'s command line as a whole: all verbs with their options and their help, as Typer reads them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib import import_module

import typer

from farmd import __version__
from farmd.cli.errors import ExitCode, exit_code_table, paragraph
from farmd.cli.options import ColourOption, JsonOption, NodeOption, SocketOption, TimeoutOption, add_verb
from farmd.cli.output import note, say
from farmd.cli.report.status import spell_out_watch
from farmd.cli.session import Session

# Typer exports no name for the class of all usage errors; it is the parent of the one that it does export.
_UsageError: type[Exception] = typer.BadParameter.__bases__[0]

_EPILOG = f"""\b
Words:
  cluster        the servers that share one configuration
  node, member   a server of the cluster
  farm           the nodes that run now, and share the clients
  VIP            a virtual IP address: clients connect to it, and the nodes share it
  rule, group    a rule names ports of a VIP; the rules of a group share the nodes' weights
  filter         farmd's program in the kernel: it accepts the packets of this node's clients
  engine         farmd's process that talks to the other nodes and steers the filter
  bucket         a part of a group's clients; exactly one node owns each bucket
  voter          a node that counts for a majority; a witness votes and serves no clients
  lease          a node's right to accept clients; it ends soon unless it is renewed
  view           what the nodes have agreed on: the members, and the owner of each bucket
  module         an application that farmd starts, watches and restarts
  mirror         directories that the primary node replicates to its peer, the secondary node
  resync         the primary sends the secondary the data that the secondary lacks

\b
Exit codes:
{exit_code_table()}

\b
Completion of commands and node names:
  eval "$(_FARMCTL_COMPLETE=source_bash farmctl)"    (or source_zsh, source_fish)
"""

_FAMILIES = {
    "cluster.init": ("init", "invite", "join"),
    "cluster.configuration": ("apply", "diff", "history", "rollback", "confirm"),
    "cluster.members": ("remove", "replace", "rekey", "third-vote"),
    "cluster.upgrade": ("upgrade",),
    "cluster.install": ("install", "uninstall"),
    "cluster.backup": ("backup", "restore"),
    "report.status": ("status",),
    "module.commands": ("module",),
    "module.drill": ("drill",),
    "cluster.drain": ("drain", "ready", "leave", "reload"),
    "cluster.weight": ("weight",),
    "report.explain": ("explain",),
    "report.trace": ("trace",),
    "report.doctor": ("doctor",),
    "report.story": ("story",),
    "report.events": ("events",),
    "report.counters": ("counters",),
    "report.support": ("support",),
    "files": ("check-config", "keygen"),
    "lab": ("lab",),
    "mirror.commands": ("mirror",),
    "cluster.user": ("user",),
    "cluster.certificate": ("certificate",),
    "demo": ("demo",),
}
"""Modules of this folder and their verbs, in the order of the help. Each verb is a function, or a family of verbs."""


def build(arguments: Sequence[str] = ()) -> typer.Typer:
    """Build the Typer app. To save time, import only the verbs' files that `arguments` need; without a verb, all."""
    app = typer.Typer(
        name="farmctl",
        help="Look at a farm and steer it, from any of its nodes.",
        epilog=_EPILOG,
        # Only while the shell asks for completions. At other times this would just add two options to the help.
        add_completion="_FARMCTL_COMPLETE" in os.environ,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )
    app.callback(invoke_without_command=True)(farmctl)
    for place in [name for name, verbs in _FAMILIES.items() if not set(verbs).isdisjoint(arguments)] or _FAMILIES:
        module = import_module(f"farmd.cli.{place}")
        for name in _FAMILIES[place]:
            verb = getattr(module, name.replace("-", "_"))
            if isinstance(verb, typer.Typer):
                app.add_typer(verb, name=name)
            else:
                add_verb(app, verb)
    return app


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
    """Look at a farm and steer it, from any of its nodes."""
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
