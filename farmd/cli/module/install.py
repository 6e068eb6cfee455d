# SPDX-License-Identifier: Apache-2.0
"""`farmctl module add|check|remove`: a module's files."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from farmd.base.errors import BadRequest, ConfigError, DaemonUnreachable, FarmError, Refused, TimedOut
from farmd.base.phrases import counted, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.cli.cluster.configuration import change, patient_client
from farmd.cli.cluster.firewall import offer_for_module
from farmd.cli.module.catalogue import add_ready, show_ready
from farmd.cli.module_text import condition, require_started
from farmd.cli.options import agree
from farmd.cli.output import envelope, note, say, say_json, table
from farmd.cli.session import Session, verb
from farmd.model.nodes import SILENT, Role
from farmd.model.wishes import ReadyWishes
from farmd.operations.module_advice import advice_after_removal, server_with_data
from farmd.operations.progress import wait_until
from farmd.revisions.change_lock import has_majority

if TYPE_CHECKING:
    from farmd.client import Client
    from farmd.findings.finding import Finding
    from farmd.model.answers import MemberData, ModuleData

_RETURN_S = 20.0
_STOP_S = 60.0
PROMOTION_S = 60.0
"""The timeout for an order that moves a module. It is longer than the timeout of the mirror's agent for an order."""
_FIRST_S = 0.1
"""The pause before the first poll: until farmd restarts for a change, it still answers with the old modules."""

ConfigOption = Annotated[Path, typer.Option("--config", help="The farm.toml; its folder has the modules")]
SetOption = Annotated[
    list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="A macro of a .safe package; repeatable")
]
SourceArgument = Annotated[
    Path, typer.Argument(metavar="SOURCE", readable=False, help="A module's folder or file, or a zip such as a .safe")
]
AddArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="SOURCE",
        readable=False,
        help="A folder with a module.toml, a .safe package, or a ready module  [default: list the ready ones]",
    ),
]
VipOption = Annotated[str, typer.Option("--vip", metavar="ADDRESS", help="Ready module: its virtual IP")]
ServiceOption = Annotated[
    str, typer.Option("--service", metavar="UNIT", help="Ready module: its systemd unit, if farmd does not find it")
]
PortOption = Annotated[
    list[str] | None,
    typer.Option(
        "--port",
        metavar="PORT[/udp]",
        help="Ready module: its ports  [default: all on which the service listens]; repeatable",
    ),
]
WithOption = Annotated[
    str, typer.Option("--with", metavar="NODE", help="Ready module with data: the node that gets the second copy")
]
DirectoryOption = Annotated[
    list[str] | None,
    typer.Option(
        "--directory",
        metavar="PATH",
        help="Ready module with data: a directory to mirror (farmd finds those of a database); repeatable",
    ),
]
ImageOption = Annotated[
    str, typer.Option("--image", metavar="SIZE", help="Ready module with data: keep the data in an image, e.g. 20G")
]


@verb()
def check(
    session: Session, source: SourceArgument, settings: SetOption = None, config: ConfigOption = DEFAULT_CONFIG
) -> None:
    """Check whether a module will run. Shows each mistake with its place, and needs no farmd.

    It names the scripts that farmd calls, and each file in bin that will never run. For a package of SafeKit it says,
    line by line, what farmd will do. On a server of a farm it warns if the module does not fit into that farm.
    """
    from farmd.config.module import store
    from farmd.config.module.folder import name_problem
    from farmd.config.module.review import review
    from farmd.config.module.scripts import STANDBY, called_scripts
    from farmd.config.safekit.explain import explain
    from farmd.config.safekit.package import is_package, parse_settings
    from farmd.findings.catalogue.files import BAD_NAME, DOES_NOT_FIT

    macros = parse_settings(settings or [])
    warnings: list[Finding] = []

    def warn(finding: Finding) -> None:
        warnings.append(finding)
        warn_of(finding)

    with store.copied(source, macros, warn) as staged:
        lines = explain(staged)[0] if is_package(staged) else []
        if lines and not session.json:
            rows = [(str(one.line), printable(one.word), str(one.effect), one.says) for one in lines]
            note(table(("LINE", "WORD", "HERE", "WHAT IT DOES"), rows, right=("LINE",)) + "\n")
        module = review(staged, warn)
        scripts = [path.name for path in called_scripts(module)]
        if wrong := name_problem(module.name):
            warn(BAD_NAME(cause=wrong[0]))
        elif os.access(config, os.R_OK):
            try:
                with store.named_as(source, staged):
                    store.fit(config, staged, macros)
            except FarmError as error:
                warn(DOES_NOT_FIT(cause=f"{error.subject}: {error.cause}", step=error.next_step.rstrip(".")))
    explained = [{"line": one.line, "word": one.word, "effect": str(one.effect), "text": one.says} for one in lines]
    report = {"valid": True, "name": module.name, "words": explained, "scripts": scripts}
    report["warnings"] = [one.as_problem() for one in warnings]
    verdict = f"valid, with {counted(len(warnings), 'warning')}" if warnings else "valid"
    text = f"{source}: {verdict}. {module.summary}"
    if scripts:
        placed = [f"{name} (on the standby)" if name in STANDBY else name for name in scripts]
        text += printable(f"\nfarmd calls {listed(placed)}.")
    session.tell("ModuleReport", report, text)


def warn_of(finding: Finding) -> None:
    """Print what a person should know about a module's files."""
    note(printable(f"farmctl: warning: {finding.text}. {finding.remedy}."))


@verb()
def add(
    session: Session,
    source: AddArgument = None,
    settings: SetOption = None,
    vip: VipOption = "",
    service: ServiceOption = "",
    port: PortOption = None,
    other: WithOption = "",
    directory: DirectoryOption = None,
    image: ImageOption = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask")] = False,
    name: Annotated[str, typer.Option("--name", help="The module's name  [default: that of SOURCE]")] = "",
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Add a module to all servers, and start it. A database runs on one server at a time.

    A ready module is a template that comes with farmd, such as `nginx`. Without SOURCE, farmctl lists them.

    The new module replaces a module of the same name. The old files are kept: see `farmctl module undo`. A ready
    module never replaces a module of mode mirror.

    To see beforehand what will happen with a folder or a .safe package, run `farmctl module check SOURCE`.
    """
    from farmd.config.module import store
    from farmd.config.module.folder import MODULES
    from farmd.config.module.source import is_source, name_of
    from farmd.config.safekit.package import parse_settings

    if source is None:
        show_ready(session)
        return
    name = name or name_of(source)
    wanted = ReadyWishes(vip, service, tuple(port or ()), other, tuple(directory or ()), image)
    refuse_other_edits(session, config, name)
    folder = config.absolute().parent / MODULES / name
    done, had_mirror = "replaced" if os.path.isdir(folder) else "added", has_mirror(folder)
    with store.undone_if_refused(config, name):
        if not is_source(source):
            add_ready(session, source, config, name, wanted, yes=yes, ask_all=_takes_orders(config))
        elif wanted == ReadyWishes():
            store.add(config, source.absolute(), parse_settings(settings or []), name, warn_of)
        else:
            step = (
                "Leave out --vip and similar options: the module's files set those, and --set fills a package's macros"
            )
            raise BadRequest(str(source), "it is not one of the ready modules", step)
        text = f"module {name} is {done}: see `farmctl module show {name}`"
        data_here = bool(wanted.other) and _takes_orders(config)
        if data_here:
            text += f"\nWhen {wanted.other} has a copy, see whether it works: farmctl drill {name} --standby"
        if not data_here and not had_mirror and has_mirror(folder):
            text += f"\nThen, on the server with the data: farmctl promote {name} --accept first"
            note("farmctl: a new mirror's application does not start until you say which server has the right files")
        offer_for_module(session, config, name, yes=yes)
        put_in_force(session, config, text, name, data_here=data_here)


def has_mirror(folder: Path) -> bool:
    """Whether `folder` has a valid module of mode `mirror`."""
    from farmd.config.module.folder import load_any

    try:
        return load_any(folder).pair is not None
    except (FarmError, OSError):
        return False


@verb()
def remove(
    session: Session,
    module: Annotated[str, typer.Argument(metavar="MODULE", help="A module's name")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Stop a module and remove it from all servers. Its files are kept.

    `farmctl module undo` brings it back. To bring back a module of mode mirror, run `farmctl module add` on the server
    with the data instead.
    """
    refuse_other_edits(session, config, module)
    client, is_cluster = session.client(), _takes_orders(config)
    preview = client.compare_configuration(module=module).data
    if not preview["difference"]:  # The module was never applied, so there is nothing to stop.
        _remove_here(session, config, module, "")
        return
    if not (folder := config.absolute().parent / "modules" / module).is_dir():
        raise Refused(f"module {module}", f"{folder} is missing", "Copy that folder from another server first")
    answer = client.module(module)
    data, where = answer.data, "all servers" if is_cluster else "this server"
    if not yes and sys.stdin.isatty():
        agree(f"This stops the application of {module} on {where}. Remove the module?")
    if is_cluster:
        refuse_without_majority(module, client.status().data["members"])
        patient_client(session).compare_configuration(module=module, ask_all=True)
    before, then = _my_copy(client, module), ""
    advice_after_removal(data, before)  # Called only for its check: it raises Refused before the application stops.
    start = f"farmctl module start {module}{' --node all' if is_cluster else ''}"
    note(f"stopping {module} on {where}. If this command is cut short, repeat it, or go back with `{start}`")
    try:
        _stop(session, client, module, config)
        copy, was = _my_copy(client, module), before.get("role", "")
        then = advice_after_removal(data, copy, where, was, answer.node)
        if data["mode"] == "mirror":  # Say it now: the removal deletes the record, and farmctl may be cut off.
            note(f"after the removal, use the data on {server_with_data(data, copy, was, answer.node)}")
        if not is_cluster:
            _remove_here(session, config, module, then)
            return
        change(session, is_quiet=True, module=module)  # farmd moves the folder, and only if the servers agree.
    except (FarmError, KeyboardInterrupt):
        note(f"farmctl: {module} was told to stop on {where}. If `farmctl module list` has it, start it: {start}")
        if then:
            note(f"If that list no longer has {module}, the removal has succeeded{then}")
        raise
    _wait(session, module, is_removed=True, patient=True)
    session.tell("ModuleList", {"modules": []}, _removed(config, module, then, "farm.toml" in preview["files"]))


def _remove_here(session: Session, config: Path, module: str, then: str) -> None:
    """Take the module out of this server's files, and put them in force."""
    from farmd.config.module import store

    with store.undone_if_refused(config, module), store.dropping_replaced_rules(config, module) as had:
        store.remove(config, module)
        put_in_force(session, config, _removed(config, module, then, had), module, is_removed=True)


def _removed(config: Path, module: str, then: str, had_rule: bool) -> str:
    from farmd.config.module.store import earlier

    if had_rule:
        then += "\nThe [[rule]] for its port is taken out of farm.toml, so that clients do not reach two databases"
    return f"module {module} is removed; its settings and scripts are kept in {earlier(config, module)}{then}"


def refuse_without_majority(module: str, members: Sequence[MemberData]) -> None:
    """Raise Refused if too many voters are away: `remove` would stop the module, and then fail to remove it."""
    voters = {one["name"] for one in members if one["voter"]}
    away = [one["name"] for one in members if one["voter"] and one["state"] in SILENT]
    if away and not has_majority(voters, voters.difference(away)):
        cause = f"a majority of the voters must agree to its removal, and {listed(away)} cannot; it was not stopped"
        step = "Bring them back. For a server that is lost for good, run `farmctl replace NODE --alone`"
        raise Refused(f"module {module}", cause, step)


def _my_copy(client: Client, module: str) -> Mapping[str, Any]:
    return next((one for one in client.mirrors().data["mirrors"] if one["name"] == module), {})


def _stop(session: Session, client: Client, module: str, config: Path) -> None:
    """Order all servers to stop the module, and wait until it has stopped here. Raises FarmError."""
    servers = [client]
    if _takes_orders(config):
        servers += [replace(session, node=one["name"]).client() for one in _members(session) if not one["self"]]
    # The primary last: else another server would take the module over.
    for server in sorted(servers, key=lambda one: _runs(one, module)):
        try:
            server.order_module(module, "stop")
        except FarmError:
            if server is client:
                raise
            # A server that is away learns of the removal when it is back.
    if not wait_until(lambda: client.module(module).data["state"] == "STOP", _STOP_S):
        step = f"End it with `farmctl module forcestop {module}`, then remove it again"
        raise TimedOut(f"module {module}", f"it has not stopped within {_STOP_S:g} s", step)


def _runs(client: Client, module: str) -> bool:
    try:
        return client.module(module).data["state"] in ("PRIM", "ALONE")
    except FarmError:
        return False


def put_in_force(
    session: Session,
    config: Path,
    text: str,
    name: str,
    *,
    is_removed: bool = False,
    data_here: bool = False,
    is_edit: bool = False,
) -> None:
    """Put this server's files in force, wait for the module `name` here, and print `text`.

    If the servers take orders from each other, all of them get the files. `is_removed`: wait until the module is gone.
    `data_here`: if the module's mirror is new, this server's data become its first content.
    `is_edit`: also print the difference, with its warnings.
    """
    others = [] if _takes_orders(config) else [one["name"] for one in _members(session) if not one["self"]]
    try:
        if _takes_orders(config):
            first = {"data_of": name, "data_on": session.client().configuration().node} if data_here else {}
            change(session, is_quiet=True, shows_difference=is_edit, **first)
        else:
            session.client().reload()
    except DaemonUnreachable as error:
        cause = f"its files are changed, but farmd does not run and cannot use them ({error.cause})"
        raise DaemonUnreachable(f"module {name}", cause, error.next_step) from None
    except FarmError as error:
        if error.code != FarmError.code:
            raise
        # A plain FarmError, as from a full disk, means that no server has taken the change. So report a refusal.
        raise Refused(error.subject, error.cause, error.next_step) from None
    if data_here:
        wait_until(lambda: _runs(session.client(), name), _STOP_S)
    data = _wait(session, name, is_removed=is_removed, patient=not others)
    if not session.json:
        say(text)
    if data is not None and not others:
        require_started(data)
    if session.json:
        say_json(envelope("ModuleList", {"modules": [data] if data else []}))
    elif others:
        say(f"Now run the same command on {', '.join(others)}: the change comes into force when all nodes have it")
    elif data is not None:
        say(condition(data))


def refuse_other_edits(session: Session, config: Path, module: str) -> None:
    """Raise Refused if a file outside of `module` has an edit that is not applied.

    All files of this server come into force together, so a change of the module would apply that edit, too.
    """
    if not _takes_orders(config):
        return
    try:
        edits = session.client().compare_configuration().data["files"]
    except FarmError as error:
        place = error.subject.partition("modules/")[2]
        if error.code != ConfigError.code or config.name in error.subject or (place and place.split("/")[0] != module):
            raise  # `remove` would stop the module on all servers, and only then be refused.
        return  # The mistake may be in this module, which the caller is about to replace or remove.
    if others := [file for file in edits if not file.startswith(f"modules/{module}/")]:
        step = "See `farmctl diff`; then run `farmctl apply`, or take the edit back"
        raise Refused(", ".join(others), "it has an edit on this server that nobody has applied", step)


def _takes_orders(config: Path) -> bool:
    """Whether the servers of this cluster take orders from each other. They do if `farmctl init` made the cluster."""
    from farmd.revisions.files import AUTHORITY

    return (config.parent / AUTHORITY).exists()


def _wait(session: Session, name: str, *, is_removed: bool, patient: bool) -> ModuleData | None:
    """Wait until farmd lists the module, or with `is_removed` no longer does. Returns the module as last seen.

    With `patient`, also wait until the module is ready, has trouble, or waits for something. A timeout is no error.
    """
    client = session.client()
    data: ModuleData | None = None

    def is_settled() -> bool:
        nonlocal data
        data = next((one for one in client.modules().data["modules"] if one["name"] == name), None)
        if is_removed:  # Wait for the mirror's removal, too: only then are its directories ordinary ones again.
            return data is None and all(one["name"] != name for one in client.mirrors().data["mirrors"])
        if data is None:
            return False
        waits = data["waits_for"] and data["mode"] != "light"  # In mode light the nodes soon choose who runs it.
        return bool(not patient or data["readiness"] == "Ready" or data["trouble"] or waits)

    time.sleep(_FIRST_S)
    wait_until(is_settled, _RETURN_S)
    return data


def _members(session: Session) -> list[MemberData]:
    """All members except witnesses, whether they are up or not; none if farmd cannot say."""
    try:
        return [one for one in session.client().status().data["members"] if one["role"] == Role.NODE]
    except FarmError:
        return []
