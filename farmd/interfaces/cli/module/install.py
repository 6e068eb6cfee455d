# SPDX-License-Identifier: Apache-2.0
"""`farmctl module add|check|remove`: a module's files."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.stacks import STACK_USAGE
from farmd.base.phrases import counted, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.config import spellings
from farmd.control.operations.operator import Operator
from farmd.interfaces.cli.cluster.firewall import offer_for_mirror, offer_for_module
from farmd.interfaces.cli.module.drill import offer_switchover
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import AffinityOption, ModuleArgument, YesOption, ask_affinity, parse_affinity
from farmd.interfaces.cli.options import ConfigOption as ConfigOption
from farmd.interfaces.cli.output import print_note, table
from farmd.interfaces.cli.session import Session, verb
from farmd.model.module_options import ReadyOptions

if TYPE_CHECKING:
    from farmd.base.findings.finding import Finding
    from farmd.config.module.values import ModuleConfig

_COMPOSE, _VM = "compose", "vm"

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
        help="A folder with a module.toml, a .safe package, or a template  [default: list the templates]",
    ),
]
VipOption = Annotated[str, typer.Option("--vip", metavar="ADDRESS", help="Template: its virtual IP")]
ComposeFolderArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[DIR|GUEST]",
        readable=False,
        help="Template compose: the folder of the Compose file. Template vm: a guest of libvirt",
    ),
]
ServiceOption = Annotated[
    list[str] | None,
    typer.Option(
        "--service",
        metavar="UNIT",
        help="Template: its systemd unit, if farmd does not find it. Template compose: run only this service of the "
        "file; repeatable",
    ),
]
PortOption = Annotated[
    list[str] | None,
    typer.Option(
        "--port",
        metavar="PORT[/udp]",
        help="Template: its ports  [default: all on which the service listens]; repeatable",
    ),
]
WithOption = Annotated[
    str, typer.Option("--with", metavar="NODE", help="Template with data: the node that gets the second replica")
]
DirectoryOption = Annotated[
    list[str] | None,
    typer.Option(
        "--directory",
        metavar="PATH",
        help="Template with data: a directory to mirror (farmd finds those of a database); repeatable",
    ),
]
AccessLogOption = Annotated[
    list[str] | None,
    typer.Option(
        "--access-log",
        metavar="PATH",
        help="Template on all nodes: an access log in which farmd looks for HTTP errors; repeatable",
    ),
]
HostOption = Annotated[
    list[str] | None,
    typer.Option("--host", metavar="NAME", help="Templates proxy and compose: a host name of the site; repeatable"),
]
UploadsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--uploads",
        metavar="PATH",
        help="Template on all nodes: a folder that every node writes. Template compose: also a volume; repeatable",
    ),
]
DisposableOption = Annotated[
    list[str] | None,
    typer.Option(
        "--disposable",
        metavar="PORT|VOLUME|PATH",
        help="Template: a database, a stack's data or a guest's output that may be lost, such as a cache; repeatable",
    ),
]
ReplicatedOption = Annotated[
    list[str] | None,
    typer.Option(
        "--replicated",
        metavar="PORT|VOLUME",
        help="Template on all nodes: a database or a stack's data that the nodes keep equal without farmd; repeatable",
    ),
]
AllowFromOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-from",
        metavar="NETWORK",
        help="Template: an address or network that reaches its ports beside the nodes, or `nodes`, or `everybody`  "
        "[default: those who reach them now]; repeatable",
    ),
]
ToOption = Annotated[str, typer.Option("--to", metavar="MODULE:PORT", help="Template proxy: the application behind it")]
ImageOption = Annotated[
    str, typer.Option("--image", metavar="SIZE", help="Template with data: keep the data in an image, e.g. 20G")
]
ModuleAckOption = Annotated[
    str, typer.Option("--ack", metavar="strict|barrier", help="Template with data: what waits for the standby")
]
BackupOption = Annotated[
    Path | None,
    typer.Option("--backup", metavar="FILE", readable=False, help="Template with data: a file with its [backup] table"),
]


def terminal_operator(session: Session, yes: bool) -> Operator:
    """Return the `Operator` through which an operation asks its questions of the user at this terminal.

    `yes` is the option --yes: open firewall ports without asking.
    """
    operator = Operator(
        choose_affinity=partial(ask_affinity, session, yes=yes),
        offer_mirror_port=partial(offer_for_mirror, session, yes=yes),
        offer_module_ports=partial(offer_for_module, session, yes=yes),
        offer_switchover=partial(offer_switchover, session, yes=yes),
        check_containers=_check_containers,
    )
    if session.is_dry_run:
        return replace(operator, offer_mirror_port=lambda *_: None, offer_module_ports=lambda *_: None)
    return operator


def _checked_uploads(given: list[str]) -> tuple[str, ...]:
    """Return the `given` upload folders as normal paths. Raises FarmError if one is missing, or holds a database.

    farmd cannot look into every folder, and takes a missing one for a new node's.
    """
    from farmd.base.files.upload_names import find_database
    from farmd.base.findings.catalogue.upload_folders import UPLOADS_NO_FOLDER, UPLOADS_WITH_DATABASE

    paths = tuple(map(os.path.normpath, given))
    for path in filter(os.path.isabs, paths):
        if not os.path.isdir(path):
            raise UPLOADS_NO_FOLDER.error(path=printable(path))
        if database := find_database(Path(path)):
            raise UPLOADS_WITH_DATABASE.error(path=printable(path), file=printable(database), me="this node")
    return paths


def _check_containers(module: ModuleConfig) -> None:
    """Raise FarmError if a container of `module` mounts data that the module does not mirror, or restarts itself."""
    import asyncio

    from farmd.host import containers

    asyncio.run(containers.require_fit_containers(containers.ContainerOwner.of_module(module)))


@verb()
def check(
    session: Session, source: SourceArgument, settings: SetOption = None, config: ConfigOption = DEFAULT_CONFIG
) -> None:
    """Check whether a module will run. Shows each error with its place, and needs no farmd.

    It names the scripts that farmd calls, and each file in bin that will never run. For a package of SafeKit it says,
    line by line, what farmd will do. On a node it warns if the module does not fit into the cluster.
    """
    from farmd.base.findings.catalogue.files import BAD_NAME, DOES_NOT_FIT
    from farmd.config.module import store
    from farmd.config.module.folder import name_problem
    from farmd.config.module.review import review
    from farmd.config.module.scripts import STANDBY, called_scripts
    from farmd.config.safekit.explain import explain
    from farmd.config.safekit.package import is_package, parse_settings

    macros = parse_settings(settings or [])
    warnings: list[Finding] = []

    def warn(finding: Finding) -> None:
        """Print `finding` as a warning, and collect it for the report."""
        warnings.append(finding)
        print_module_warning(finding)

    with store.copied(source, macros, warn) as staged:
        lines = explain(staged)[0] if is_package(staged) else []
        if lines and not session.json:
            rows = [(str(line.line), printable(line.word), str(line.effect), line.says) for line in lines]
            print_note(table(("LINE", "WORD", "HERE", "WHAT IT DOES"), rows, right=("LINE",)) + "\n")
        module = review(staged, warn)
        scripts = [path.name for path in called_scripts(module)]
        if name_error := name_problem(module.name):
            warn(BAD_NAME(cause=name_error[0]))
        elif os.access(config, os.R_OK):
            try:
                with store.named_as(source, staged):
                    store.fit_into_cluster(config, staged, macros)
            except FarmError as error:
                warn(DOES_NOT_FIT(cause=f"{error.subject}: {error.cause}", step=error.next_step.rstrip(".")))
    explained = [
        {"line": line.line, "word": line.word, "effect": str(line.effect), "text": line.says} for line in lines
    ]
    report = {"valid": True, "name": module.name, "words": explained, "scripts": scripts}
    report["warnings"] = [warning.as_problem() for warning in warnings]
    verdict = f"valid, with {counted(len(warnings), 'warning')}" if warnings else "valid"
    text = f"{source}: {verdict}. {module.summary}"
    if scripts:
        placed = [f"{name} (on the standby)" if name in STANDBY else name for name in scripts]
        text += printable(f"\nfarmd calls {listed(placed)}.")
    session.emit("ModuleReport", report, text)


def print_module_warning(finding: Finding) -> None:
    """Print `finding`, a warning about a module's files, with its remedy to stderr."""
    print_note(printable(f"farmctl: warning: {finding.text}. {finding.remedy}."))


@verb()
def add(
    session: Session,
    source: AddArgument = None,
    folder: ComposeFolderArgument = None,
    settings: SetOption = None,
    vip: VipOption = "",
    service: ServiceOption = None,
    port: PortOption = None,
    other: WithOption = "",
    directory: DirectoryOption = None,
    image: ImageOption = "",
    access_log: AccessLogOption = None,
    yes: YesOption = False,
    name: Annotated[str, typer.Option("--name", help="The module's name  [default: that of SOURCE]")] = "",
    config: ConfigOption = DEFAULT_CONFIG,
    affinity: AffinityOption = None,
    to: ToOption = "",
    host: HostOption = None,
    ack: ModuleAckOption = "",
    backup: BackupOption = None,
    uploads: UploadsOption = None,
    disposable: DisposableOption = None,
    replicated: ReplicatedOption = None,
    allow_from: AllowFromOption = None,
) -> None:
    """Add a module to all nodes, and start it. A database runs on one node at a time.

    Templates, such as `nginx`, come with farmd. Without SOURCE, farmctl lists them. `compose DIR` runs the
    Compose file in DIR as it is: see `farmctl help containers`. `vm GUEST` protects a guest of libvirt: see
    `farmctl help virtual-machine`.

    If the module exists, a template adds what it lacks, such as ports and sites, and shows the difference. Your
    settings and files stay, but --affinity changes its rules. A module of mode mirror, or for another application, is
    refused.

    A folder or package replaces a module of the same name, if you agree. `farmctl rollback` brings that back.

    To see beforehand what will happen with a folder or a .safe package, run `farmctl module check SOURCE`.
    """
    from farmd.config.module.template import load_backup_file
    from farmd.config.safekit.package import parse_settings
    from farmd.control.operations.module_changes.module_add import NewModule, add_module

    if source is None:
        show_templates(session)
        return
    unit = service[-1] if service else ""
    wanted = ReadyOptions(
        spellings.address(vip) or vip, unit, tuple(port or ()), other, tuple(directory or ()), image, to
    )
    request = NewModule(
        source, name, wanted, parse_settings(settings or []), tuple(access_log or ()), parse_affinity(affinity)
    )
    request = replace(request, ack=ack, backup=load_backup_file(backup) if backup else {})
    request = replace(request, uploads=_checked_uploads(uploads or []))
    request = replace(request, disposable=tuple(disposable or ()), replicated=tuple(replicated or ()))
    request = replace(request, wanted=replace(wanted, hosts=tuple(host or ()), allow_from=tuple(allow_from or ())))
    if folder is not None and str(source) == _VM:
        from farmd.control.operations.module_changes.libvirt_guests import add_guest
        from farmd.modules.libvirt.virsh import Domain

        session.follow(add_guest(session, config, Domain(str(folder)), request, terminal_operator(session, yes)))
        return
    if folder is not None or (str(source) == _COMPOSE and not (source / "module.toml").exists()):
        from farmd.control.operations.compose.add import add_stack

        if folder is None or str(source) != _COMPOSE:
            cause = "only the template compose takes a folder, and it needs one"
            raise STACK_USAGE.error(subject="DIR", cause=cause, step="Run `farmctl module add compose DIR`")
        place = Path(os.path.realpath(folder))
        picked = list(dict.fromkeys(service or ()))
        session.follow(add_stack(session, config, place, picked, request, terminal_operator(session, yes)))
        return
    if host:
        from farmd.control.operations.module_changes.site_add import add_site

        session.follow(add_site(session, config, request, terminal_operator(session, yes)))
        return
    session.follow(add_module(session, config, request, terminal_operator(session, yes)))


@verb()
def remove(
    session: Session,
    module: ModuleArgument,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Remove a module from all nodes, and give its service back. Its files are kept.

    What ran before `module add` runs on without farmd, and what farmd has started is stopped. A database runs on the
    node with the newest data. A module that you have stopped stays stopped.

    `farmctl rollback` brings it back. To bring back a module of mode mirror, run `farmctl module add` on the node
    with the data instead.
    """
    from farmd.control.operations import follower
    from farmd.control.operations.module_changes import module_remove
    from farmd.control.operations.module_changes.module_change import is_managed
    from farmd.control.operations.module_changes.removal_plan import plan_removal

    if steered(session, module_remove.KIND_NAME, attach, resume, abort, subject=module):
        return
    if is_managed(config):
        session.follow(follower.start(session, module_remove.KIND_NAME, module_remove.ModuleRemovalOrder(module)))
    else:  # Its nodes take no commands from each other, so nothing can keep an operation's record.
        session.agree(partial(plan_removal, session, module))
        session.follow(module_remove.remove_module(session, module, module_remove.StoppedModules(), lambda: None))


def show_templates(session: Session) -> None:
    """Print the table of the module templates that come with farmd."""
    answer = session.client().catalogue()
    modes = answer.data.get("modes", {})
    rows = [(name, modes.get(name, ""), title) for name, title in answer.data["modules"].items()]
    rows = sorted([*rows, (_COMPOSE, "farm or mirror", "a Compose file, with Docker or Podman: add `compose DIR`")])
    text = "To add one of them: farmctl module add NAME --vip ADDRESS, for mode mirror also --with NODE"
    text += ".\nIf farmd does not find service or data, add --service UNIT or --directory PATH."
    session.print_answer(answer, f"{table(('READY', 'MODE', 'WHAT IT IS'), rows)}\n\n{text}")
