# SPDX-License-Identifier: Apache-2.0
"""Registers verbs and their options with Typer. The global options are accepted before a verb and after it."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperArgument, TyperCommand

from farmd.base.findings.catalogue.usage import BAD_AFFINITY, COMMAND_IS_FOR_ONE_NODE, COMMAND_IS_LOCAL
from farmd.interfaces.cli.consent import PlanShown, TerminalConsenter
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import ALL, VERBS, Session, run_on_all_nodes
from farmd.interfaces.cli.waiting import Waiting, normalize_durations
from farmd.model.network.rules import Affinity
from farmd.model.plans import Consent

# readable=False: Typer would report an unreadable socket as a usage error. The client raises NotPermitted instead.
SocketOption = Annotated[
    Path | None,
    typer.Option("--socket", metavar="PATH", readable=False, help="farmd's API socket  [env: FARMCTL_SOCKET]"),
]
NodeOption = Annotated[
    str | None,
    typer.Option("--node", metavar="NODE|all", help="Run it on this node, or on all nodes  [default: this node]"),
]
_HiddenNode = Annotated[str | None, typer.Option("--node", hidden=True)]
JsonOption = Annotated[
    bool, typer.Option("--json", help="Write JSON, errors to stderr; a stream has one object a line")
]
ColourOption = Annotated[bool, typer.Option("--no-color", help="No colour  [env: NO_COLOR]")]
TimeoutOption = Annotated[
    float | None,
    typer.Option("--timeout", metavar="SECONDS", min=0.1, help="Wait this long for an answer  [default: 5]"),
]
WithinOption = Annotated[
    int, typer.Option("--within", metavar="SECONDS", min=0, help="Node by node: how long a node's requests get to end")
]
LastNodeOption = Annotated[
    bool, typer.Option("--force", help="Node by node: go on even if no other node can take a node's clients")
]
CheckTimeoutOption = Annotated[
    int, typer.Option("--check-timeout", metavar="SECONDS", min=0, help="How long a node's checks get to pass")
]
ConfigOption = Annotated[
    Path,
    typer.Option("--config", metavar="FILE", readable=False, help="This node's farm.toml; its folder has the modules"),
]
DatabaseOption = Annotated[
    str,
    typer.Option(
        "--database", metavar="NAME", help="A product such as redis, or an entry of `more`  [default: the main one]"
    ),
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Agree to the plan without a question")]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", "-n", help="Only show the plan")]
_AcceptCodesOption = Annotated[
    list[str] | None,
    typer.Option("--accept", metavar="CODE", help="Take a risk that --yes does not cover. The plan names its code"),
]


class _PlainArgument(TyperArgument):
    """An argument that the help shows by its `metavar` alone, as the manual does: no Python type, no more brackets."""

    def get_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the argument's part of the usage line."""
        name = self.display_name_raw
        return [name if self.required or name.startswith("[") else f"[{name}]"]

    def display_type_rich(self, ctx: Any) -> None:
        """Show no type."""


def add_verb(app: typer.Typer, function: Callable[..., None], **listing: Any) -> None:
    """Register `function` as a command of the Typer `app`, with the global options beside its own.

    `listing` is its name and the like, for Typer. A command that `is_change` also gets the options of consent. A
    parameter of the function replaces the added option of that name, and a verb with its own `dry_run` shows the plan
    itself. Everyday commands name `typer` in their annotations without importing it, so this function supplies it.
    """
    own_parameters = list(inspect.signature(function, locals={"typer": typer}, eval_str=True).parameters.values())[1:]
    taken = {parameter.name for parameter in own_parameters}
    if waiting := Waiting.of(own_parameters):
        own_parameters = waiting.as_options(own_parameters)
    added = [parameter for parameter in _COMMON if parameter.name not in taken]
    is_change = listing.pop("is_change", False)
    consenting = [parameter for parameter in _CONSENTING if is_change and parameter.name not in taken]
    settings = {"name": function.__name__.replace("_", "-"), **listing, **VERBS[function]}
    any_node, one_node = settings.pop("any_node"), settings.pop("one_node", False)
    one_node_without = settings.pop("one_node_without", "")
    in_turn = settings.pop("in_turn", False)
    bare_s = settings.pop("bare_s", {}) | ({"--wait": waiting.limit_s} if waiting else {})

    class VerbCommand(TyperCommand):
        """A Typer command that accepts units and optional values for seconds."""

        def __init__(self, *positional: Any, **named: Any) -> None:
            super().__init__(*positional, **named)
            for parameter in self.params:
                if isinstance(parameter, TyperArgument):  # Typer takes no class for arguments.
                    parameter.__class__ = _PlainArgument

        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            """Parse `args` after converting durations to seconds."""
            return super().parse_args(ctx, normalize_durations(ctx, args, bare_s))

    if not any_node:  # The help must not offer `--node`. It is still parsed, so that the refusal can say why.
        added = [option.replace(annotation=_HiddenNode) if option.name == "node" else option for option in added]

    def run(**arguments: Any) -> None:
        """Call the verb with a session built from the global options, once for each node with `--node all`."""
        session = (arguments["context"] if "context" in taken else arguments.pop("ctx")).obj
        session = session.override(**{parameter.name: arguments.pop(parameter.name) for parameter in added})
        if is_change:
            given = {parameter.name: arguments.pop(parameter.name) for parameter in consenting}
            accept = (arguments | given)["accept"] or ()
            consent = Consent((arguments | given)["yes"], (accept,) if isinstance(accept, str) else tuple(accept))
            may_be_asked = session.node != ALL or in_turn  # The nodes' threads cannot share the terminal.
            person = TerminalConsenter(consent, given.get("dry_run", False), session.json, may_be_asked)
            session = replace(session, consenter=person)
        if session.node is not None and not any_node:
            raise COMMAND_IS_LOCAL.error()
        if session.node == ALL and (one_node or (one_node_without and arguments[one_node_without] is None)):
            raise COMMAND_IS_FOR_ONE_NODE.error()
        if waiting:
            arguments = waiting.verb_arguments(arguments)
        if session.node == ALL and not in_turn:
            run_on_all_nodes(session, lambda on_node: call(on_node, arguments))
        else:
            call(session, arguments)

    def call(session: Session, arguments: dict[str, Any]) -> None:
        with suppress(PlanShown):
            function(session, **arguments)

    parameters = [*own_parameters, *consenting, *added]
    parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in parameters]
    parameters += [] if "context" in taken else [_CONTEXT]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    run.__doc__ = function.__doc__
    app.command(cls=VerbCommand, **settings)(run)


AffinityOption = Annotated[
    str | None,
    typer.Option(
        "--affinity",
        metavar="NAME",
        help="What stays on one node: client-ip (each client, for sites that keep sessions on their nodes), "
        "client-network, or client-ip-port (each connection)  [default: ask at a terminal]",
    ),
]


def parse_affinity(text: str | None) -> Affinity | None:
    """Parse the value of `--affinity`; None if the option is not given. Raise BadRequest for an unknown name."""
    known = (Affinity.CLIENT_IP, Affinity.CLIENT_IP_PORT, Affinity.CLIENT_NETWORK)
    if text is not None and text not in known:
        raise BAD_AFFINITY.error(text=repr(text), known=list(map(str, known)))
    return None if text is None else Affinity(text)


def ask_affinity(session: Session, *, yes: bool) -> Affinity | None:
    """Ask the user whether the site keeps sessions on its nodes, and return the affinity that fits.

    Returns None without asking if `yes` or --json is set, or in a script.
    """
    if yes or session.json or not sys.stdin.isatty():
        return None
    print_note(
        "A site that keeps logins or carts in a node's memory or files needs each visitor to stay on one node. "
        "Otherwise farmd can spread connections more evenly, and move them off a slow node."
    )
    try:
        has_sessions = typer.confirm("Does the site keep sessions on its nodes?", default=True, err=True)
    except typer.Abort as abort:
        if not isinstance(abort.__context__, EOFError):
            raise
        print_note("")
        return None  # A script with a terminal, as under `ssh -t`.
    return Affinity.CLIENT_IP if has_sessions else Affinity.CLIENT_IP_PORT


ModuleArgument = Annotated[str, typer.Argument(metavar="MODULE", help="A module's name")]
NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="A node's name")]

_CONTEXT = inspect.Parameter("ctx", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
_CONSENTING = [
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
    for name, default, annotation in (
        ("dry_run", False, _DryRunOption),
        ("yes", False, YesOption),
        ("accept", None, _AcceptCodesOption),
    )
]
_COMMON = [
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
    for name, default, annotation in (
        ("socket", None, SocketOption),
        ("node", None, NodeOption),
        ("json_output", False, JsonOption),
        ("no_color", False, ColourOption),
        ("timeout", None, TimeoutOption),
    )
]
