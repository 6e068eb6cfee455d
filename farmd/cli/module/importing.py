# SPDX-License-Identifier: Apache-2.0
"""`farmctl import`: modules from keepalived's files, and the take-over of its VIPs."""

from __future__ import annotations

import os
import pwd
from collections.abc import Sequence
from dataclasses import asdict
from ipaddress import ip_network
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.phrases import counted, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.cli.module.install import ConfigOption, TerminalOperator
from farmd.cli.options import family
from farmd.cli.output import table
from farmd.cli.session import Session, verb

if TYPE_CHECKING:
    from farmd.config.keepalived.modules import Imported, NodeFile

_OUTPUT = Path("from-keepalived")
_SCRIPT_USER = "keepalived_script"
"""If this user exists, keepalived runs scripts as it."""
_SHOWN = 44


@verb()
def keepalived(
    session: Session,
    files: Annotated[
        list[str],
        typer.Argument(metavar="[NODE[@ID]=]FILE...", help="Each node's keepalived.conf, or one file for all nodes"),
    ],
    output: Annotated[Path, typer.Option("--output", "-o", help="The folder for the modules")] = _OUTPUT,
    home: Annotated[Path, typer.Option("--home", help="The files' folder on their nodes")] = Path("/etc/keepalived"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite modules in the output folder")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Write modules that do what keepalived does, and say what became of each line. Changes nothing in the cluster.

    NODE may be left out if the file or its folder is named after the node. ID is what keepalived compares `@name`
    with, if that is not the node's name.
    """
    from farmd.config.farm import reader
    from farmd.config.keepalived.folder import write_import
    from farmd.config.keepalived.modules import import_files

    nodes = [node.name for node in reader.load(config).nodes] if os.path.exists(config) else []
    given = _node_files(files, nodes)
    imported = import_files(given, nodes, home, _default_user())
    write_import(output, imported, [one.node for one in given], overwrite=force)
    report = {
        "folder": str(output),
        "modules": [one.name for one in imported.modules],
        "lines": [asdict(one) for one in imported.notes],
        "advice": list(imported.advice),
    }
    session.emit("KeepalivedImport", report, _explained(imported, output))


@verb(name="take-over")
def take_over(
    session: Session,
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="What the import has written")] = _OUTPUT,
    stop: Annotated[str, typer.Option("--stop-command", help="Stops keepalived  [default: by systemctl]")] = "",
    start: Annotated[str, typer.Option("--start-command", help="Starts it again  [default: by systemctl]")] = "",
    force: Annotated[bool, typer.Option("--force", help="Go on although some lines were lost")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Add the imported modules, take their VIPs over from the running keepalived, and stop it on all nodes.

    Each VIP stays on its node, with its connections. If a step fails, keepalived gets the VIPs back.
    """
    from farmd.operations import from_keepalived as steps

    wanted = steps.TakeOverOptions(folder, stop or steps.STOP, start or steps.START, force)
    if not force:
        _refuse_foreign_networks(folder)
    session.follow(steps.take_over(session, config, wanted, TerminalOperator(session, yes)))


def _refuse_foreign_networks(folder: Path) -> None:
    """keepalived's address brings a route to its network. A VIP of farmd does not."""
    from farmd.config.keepalived.folder import read_import
    from farmd.config.module.folder import load_any
    from farmd.findings.catalogue.keepalived import CANNOT_TAKE_OVER
    from farmd.host.net.addresses import with_networks

    record = read_import(folder)
    vips = {vip for name in record.modules for vip in load_any(folder / name).vips}
    own = [address for address, _ in with_networks() if address.ip not in vips]
    for network in record.networks:
        if not any(ip_network(network).network_address in address.network for address in own):
            cause = f"this node has no address of its own in {network}, so only keepalived's VIP gives it a route there"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy="Give each node an address there, or add --force")


def _default_user() -> str:
    try:
        return pwd.getpwnam(_SCRIPT_USER).pw_name
    except KeyError:
        return ""


def _node_files(arguments: Sequence[str], nodes: Sequence[str]) -> list[NodeFile]:
    """`nodes`: those of the cluster; none on a server outside of one."""
    from farmd.config.keepalived.modules import NodeFile
    from farmd.findings.catalogue.keepalived import FILE_OF_NO_NODE

    found: list[NodeFile] = []
    for argument in arguments:
        who, _, file = (
            ("", "", argument) if os.path.exists(argument) or "=" not in argument else argument.partition("=")
        )
        (node, _, config_id), path = who.partition("@"), Path(file)
        guesses = [one for one in (path.stem, path.absolute().parent.name) if one != "keepalived"]
        if node:
            names = [node]
        elif len(arguments) == 1:
            names = list(nodes) or [os.uname().nodename]
        else:
            names = [one for one in guesses if one in nodes or not nodes][:1]
        if not names or (nodes and names[0] not in nodes) or any(one.node in names for one in found):
            raise FILE_OF_NO_NODE.error(file=argument, nodes=listed(nodes) or "their host names")
        found += [NodeFile(name, path, config_id or name.partition(".")[0]) for name in names]
    return found


def _explained(imported: Imported, output: Path) -> str:
    parts = []
    files = list(dict.fromkeys(one.file for one in imported.notes))
    notes = sorted(imported.notes, key=lambda one: (files.index(one.file), one.line))
    for file, each in groupby(notes, key=lambda one: one.file):
        rows = [(str(one.line), printable(_short(one.text)), str(one.fate), printable(one.says)) for one in each]
        parts.append(f"{printable(file)}\n{table(('LINE', 'TEXT', 'FATE', 'IN FARMD'), rows, right=('LINE',))}")
    parts.append("\n".join(f"{printable(line)}." for line in imported.advice))
    lost = sum(one.fate == "lost" for one in notes)
    result = f"Wrote {counted(len(imported.modules), 'module')} to {output}"
    result += f", without {counted(lost, 'lost line')}" if lost else ""
    force = " (with --force, if you can do without what is lost)" if lost else ""
    return "\n\n".join([*parts, f"{result}. Next: farmctl import take-over {output}{force}"])


def _short(text: str) -> str:
    return text if len(text) <= _SHOWN else f"{text[: _SHOWN - 3]}..."


import_ = family("Move from keepalived: translate its files, then take its VIPs over.", keepalived, take_over)
