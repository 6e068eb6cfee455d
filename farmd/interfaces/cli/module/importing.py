# SPDX-License-Identifier: Apache-2.0
"""`farmctl import`: modules from keepalived's files, and the take-over of its VIPs."""

from __future__ import annotations

import os
import pwd
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from ipaddress import ip_address, ip_network
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.findings.catalogue.api import NOT_A_PORT
from farmd.base.findings.catalogue.keepalived import CANNOT_TAKE_OVER, FILE_OF_NO_NODE, NOT_A_REAL_SERVER
from farmd.base.phrases import counted, listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.config.farm import reader
from farmd.config.keepalived.folder import read_import, write_import
from farmd.config.keepalived.lines import ConfLines
from farmd.config.keepalived.modules import Imported, NodeFile, import_files
from farmd.config.module.folder import load_any
from farmd.control.operations.keepalived import from_keepalived, rehearsal
from farmd.control.operations.keepalived.vip_survey import Ports
from farmd.control.operations.progress import Progress, Steps, done
from farmd.host.net.addresses import with_networks
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.output import table
from farmd.interfaces.cli.session import Session, verb
from farmd.model.network.rules import Address
from farmd.model.network.survey import port_and_protocol

_OUTPUT = Path("from-keepalived")
_SCRIPT_USER = "keepalived_script"
"""If this user exists, keepalived runs scripts as it."""
_SHOWN = 44

FolderArgument = Annotated[Path, typer.Argument(metavar="FOLDER", help="What the import has written")]
AddedPorts = Annotated[
    list[str] | None, typer.Option("--port", metavar="PORT", help="Also compare this port, such as one that NAT serves")
]
IgnoredPorts = Annotated[
    list[str] | None, typer.Option("--ignore-port", metavar="PORT", help="Do not compare this port, such as 123/udp")
]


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
    real_servers: Annotated[
        list[str] | None,
        typer.Option(
            "--real-server", metavar="NODE=ADDRESS", help="An LVS real server, if farm.toml lacks its address"
        ),
    ] = None,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Write modules that do what keepalived does, and say what became of each line. Changes nothing in the cluster.

    NODE may be left out if the file or its folder is named after the node. ID is what keepalived compares `@name`
    with, if that is not the node's name. NODE may also be an LVS director outside of the cluster.
    """
    cluster = reader.load(config) if os.path.exists(config) else None
    nodes = [node.name for node in cluster.nodes] if cluster else []
    node_files = _parse_node_files(files, nodes)
    outside = [node_file for node_file in node_files if nodes and node_file.node not in nodes]
    for director in outside:
        if not any(
            line.code.startswith("virtual_server") for line in ConfLines(director.path, director.config_id, home).read()
        ):
            raise FILE_OF_NO_NODE.error(file=f"{director.node}={director.path}", nodes=listed(nodes))
    servers = dict(_parse_real_server(option, nodes) for option in real_servers or ())
    imported = import_files(node_files, nodes, home, _default_script_user(), cluster=cluster, real_servers=servers)
    write_import(
        output, imported, [node_file.node for node_file in node_files if node_file not in outside], overwrite=force
    )
    report = {
        "folder": str(output),
        "modules": [module.name for module in imported.modules],
        "lines": [asdict(line_note) for line_note in imported.notes],
        "advice": list(imported.advice),
    }
    session.emit("KeepalivedImport", report, _import_report(imported, output))


@verb()
def take_over(
    session: Session,
    folder: FolderArgument = _OUTPUT,
    stop: Annotated[str, typer.Option("--stop-command", help="Stops keepalived  [default: by systemctl]")] = "",
    start: Annotated[str, typer.Option("--start-command", help="Starts it again  [default: by systemctl]")] = "",
    force: Annotated[bool, typer.Option("--force", help="Go on although some lines were lost")] = False,
    added: AddedPorts = None,
    ignored: IgnoredPorts = None,
    rehearses: Annotated[bool, typer.Option("--rehearse", help="Then rehearse a failover")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Add the imported modules, take their VIPs over from the running keepalived, and stop it on all nodes.

    Each floating VIP stays on its node, with its connections. If a step fails, or if a port that answered under
    keepalived does not under farmd, keepalived gets the VIPs back.
    """
    wanted = from_keepalived.TakeOverOptions(folder, stop, start, force, _parse_ports(added), _parse_ports(ignored))
    if not force:
        _refuse_foreign_networks(folder)

    def steps() -> Steps[None]:
        """Take the VIPs over, then rehearse a failover if the user wants that. Yields the progress."""
        result = yield from from_keepalived.take_over(session, config, wanted, rehearses=rehearses)
        survey = from_keepalived.floating_survey(session, config, wanted)
        if survey.modules and rehearses:
            yield Progress("taken-over", "farmd has taken the VIPs over")
            result += ". " + (yield from rehearsal.rehearse(survey))
        elif survey.modules:
            yield Progress("next", f"to try a failover, run `farmctl import rehearse {folder}`", kind="remark")
        yield done(result)

    session.follow(steps())


@verb()
def rehearse(
    session: Session,
    folder: FolderArgument = _OUTPUT,
    added: AddedPorts = None,
    ignored: IgnoredPorts = None,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Move each imported floating VIP to its standby and back, and see that the same ports answer there.

    Each move ends the VIP's connections, and runs its hooks.
    """
    wanted = from_keepalived.TakeOverOptions(folder, added=_parse_ports(added), ignored=_parse_ports(ignored))
    survey = from_keepalived.floating_survey(session, config, wanted)
    session.agree(lambda: rehearsal.plan_rehearsal(survey))
    session.done(session.follow(rehearsal.rehearse(survey)))


def _parse_ports(texts: Sequence[str] | None) -> Ports:
    """Parse options such as `80` or `123/udp` into ports with their protocols. Raise FarmError if one is invalid."""
    ports = set()
    for text in texts or ():
        try:
            ports.add(port_and_protocol(text))
        except ValueError:
            raise NOT_A_PORT.error(port=repr(text)) from None
    return frozenset(ports)


def _parse_real_server(text: str, nodes: Sequence[str]) -> tuple[Address, str]:
    """Parse `NODE=ADDRESS` into the address and the node. Raise FarmError if it is malformed or the node is unknown.

    `nodes` names the cluster's nodes. It is empty outside a cluster, and any node is then accepted.
    """
    node, _, address = text.partition("=")
    with suppress(ValueError):
        if node in nodes or (node and not nodes):
            return ip_address(address), node
    raise NOT_A_REAL_SERVER.error(value=text, nodes=listed(nodes) or "their host names")


def _refuse_foreign_networks(folder: Path) -> None:
    """Raise FarmError if this node has no address of its own in a network of the VIPs imported into `folder`.

    keepalived's address brings a route to its network, but a VIP of farmd does not.
    """
    record = read_import(folder)
    vips = {vip for name in record.modules for vip in load_any(folder / name).vips}
    own_addresses = [address for address, _ in with_networks() if address.ip not in vips]
    for network in record.networks:
        if not any(ip_network(network).network_address in address.network for address in own_addresses):
            cause = f"this node has no address of its own in {network}, so only keepalived's VIP gives it a route there"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy="Give each node an address there, or add --force")


def _default_script_user() -> str:
    """Return the user as which keepalived runs scripts by default, or "" if that user does not exist."""
    try:
        return pwd.getpwnam(_SCRIPT_USER).pw_name
    except KeyError:
        return ""


def _parse_node_files(arguments: Sequence[str], nodes: Sequence[str]) -> list[NodeFile]:
    """Parse the `[NODE[@ID]=]FILE` arguments into one keepalived.conf for each node.

    `nodes` names the cluster's nodes, and is empty outside a cluster. Without NODE, a sole file is for all nodes;
    otherwise the node is guessed from the name of the file or its folder. Raises FarmError if a file fits no node, or a
    node gets two.
    """
    node_files: list[NodeFile] = []
    for argument in arguments:
        node_and_id, _, file = (
            ("", "", argument) if os.path.exists(argument) or "=" not in argument else argument.partition("=")
        )
        (node, _, config_id), path = node_and_id.partition("@"), Path(file)
        guesses = [guess for guess in (path.stem, path.absolute().parent.name) if guess != "keepalived"]
        if node:
            names = [node]
        elif len(arguments) == 1:
            names = list(nodes) or [os.uname().nodename]
        else:
            names = [guess for guess in guesses if guess in nodes or not nodes][:1]
        if not names or any(earlier.node in names for earlier in node_files):
            raise FILE_OF_NO_NODE.error(file=argument, nodes=listed(nodes) or "their host names")
        node_files += [NodeFile(name, path, config_id or name.partition(".")[0]) for name in names]
    return node_files


def _import_report(imported: Imported, output: Path) -> str:
    """Return the report of an import: what became of each line of keepalived's files, advice, and the next step."""
    parts = []
    files = list(dict.fromkeys(line_note.file for line_note in imported.notes))
    notes = sorted(imported.notes, key=lambda line_note: (files.index(line_note.file), line_note.line))
    for file, file_notes in groupby(notes, key=lambda line_note: line_note.file):
        rows = [
            (str(line_note.line), printable(_truncate(line_note.text)), str(line_note.fate), printable(line_note.says))
            for line_note in file_notes
        ]
        parts.append(f"{printable(file)}\n{table(('LINE', 'TEXT', 'FATE', 'IN FARMD'), rows, right=('LINE',))}")
    parts.append("\n".join(f"{printable(line)}." for line in imported.advice))
    lost = sum(line_note.fate == "lost" for line_note in notes)
    result = f"Wrote {counted(len(imported.modules), 'module')} to {output}"
    result += f", without {counted(lost, 'lost line')}" if lost else ""
    force = " (with --force, if you can do without what is lost)" if lost else ""
    return "\n\n".join([*parts, f"{result}. Next: farmctl import take-over {output}{force}"])


def _truncate(text: str) -> str:
    """Cut `text` to `_SHOWN` characters for a table cell, ending it with "..." if it was longer."""
    return text if len(text) <= _SHOWN else f"{text[: _SHOWN - 3]}..."
