# SPDX-License-Identifier: Apache-2.0
"""`farmctl upgrade`: another version of farmd on all servers, one after the other, under traffic."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from farmd.base.errors import (
    BadRequest,
    DaemonUnreachable,
    FarmError,
    KernelError,
    PeerError,
    Refused,
    TimedOut,
    reason,
)
from farmd.base.phrases import listed
from farmd.cli.output import note
from farmd.cli.report.status import unhealthy
from farmd.cli.session import Session, verb
from farmd.install import package
from farmd.install.layout import Kind
from farmd.model.nodes import SILENT
from farmd.operations.pairs import ask_pairs

if TYPE_CHECKING:
    from farmd.client import Client

_PIECE = 512 << 10
_SERVER_S = 600.0
_POLL_S = 0.5
_START_S = 60.0
_AWAY = (DaemonUnreachable, KernelError, PeerError, TimedOut)


@verb()
def upgrade(
    session: Session,
    packages: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE...",
            readable=False,
            help="farmd's .deb or .rpm; one for each kind of server",
        ),
    ],
    force: Annotated[
        bool, typer.Option("--force", help="Even if something is not healthy; servers that are away keep their version")
    ] = False,
) -> None:
    """Install another version of farmd, server after server.

    No client notices. farmctl checks each server before it upgrades the next server. If a server has a new problem
    after its upgrade, that server goes back to the old version by itself, and the upgrade ends there. If this command
    is interrupted, run it again: it skips the servers that have the new version.
    """
    offered = _read(packages)
    status = session.client().status().data
    if (reasons := unhealthy(status, ask_pairs(session, status))) and not force:
        raise Refused(
            "the upgrade",
            f"the cluster is not healthy: {'; '.join(reasons)}",
            "Fix that first: `farmctl status` says how. To upgrade without fixing it, use --force",
        )
    members = sorted(status["members"], key=lambda member: member["self"])  # This server is the last one.
    away = [member["name"] for member in members if member["state"] in SILENT]
    clients = {
        member["name"]: replace(session, node=None if member["self"] else member["name"], timeout_s=30.0).client()
        for member in members
        if member["name"] not in away
    }
    # Before any server is changed.
    fitting = {name: _fitting(offered, name, _ask(client, _START_S)) for name, client in clients.items()}
    for name in away:
        note(f"{name} is away and keeps its version: run this again when it is back")
    for name, client in clients.items():
        new = fitting[name]
        now = _ask(client, _START_S)
        if now.get("runs"):
            note(f"{name}: another upgrade is under way there")
            _follow(client, name)
            now = _ask(client, _START_S)
        if (now["version"], now.get("files")) == (new.version, new.files):
            note(f"{name} runs {now['version']} already")
            continue
        note(f"{name}: gets the package")
        _send(client, offered[new])
        note(f"{name} runs {_follow(client, name)}")
    session.done(f"all servers {f'but {listed(away)} ' if away else ''}run the new version")


def _read(files: list[Path]) -> dict[package.Package, bytes]:
    """The packages and their bytes. Raises FarmError unless they are one version, for different kinds of server."""
    offered = {}
    for file in files:
        try:
            data = file.read_bytes()
        except OSError as error:
            raise BadRequest(str(file), f"it cannot be read: {reason(error)}", "Name farmd's package") from error
        offered[package.read(data, str(file))] = data
    kinds = {(one.kind, one.architecture) for one in offered}
    if len(kinds) < len(offered) or len({one.version for one in offered}) > 1:
        raise BadRequest(" ".join(map(str, files)), "these are several packages", "Name only the new package")
    return offered


def _fitting(offered: Iterable[package.Package], name: str, server: Mapping[str, Any]) -> package.Package:
    """The package for a server that has answered `server`. Raises Refused."""
    kind, architecture = server.get("kind", Kind.DEB), server.get("architecture", "x86_64")  # An earlier release.
    if kind not in (Kind.DEB, Kind.RPM):
        step = package.WITH_PIPX if kind == Kind.WHEEL else "Upgrade it by hand"
        raise Refused(name, "farmd was not installed from its package there", step)
    for one in offered:
        if (one.kind, one.architecture) == (kind, architecture):
            return one
    step = "Give `farmctl upgrade` a package for each kind of server"
    raise Refused(name, f"it needs the .{kind} for {architecture}", step)


def _send(client: Client, data: bytes) -> None:
    for offset in range(0, len(data), _PIECE):
        client.send_package(offset, base64.b64encode(data[offset : offset + _PIECE]).decode())
    client.install_package(hashlib.sha256(data).hexdigest())


def _ask(client: Client, within_s: float) -> dict[str, Any]:
    """A server's upgrade state. Retries for `within_s`, because an upgrade restarts that server's farmd."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            return client.upgrade_state().data
        except _AWAY:
            if time.monotonic() >= deadline:
                raise
        time.sleep(_POLL_S)


def _follow(client: Client, name: str) -> str:
    """Wait for a server's upgrade, and return its new version. Raises FarmError if the upgrade fails or is undone."""
    deadline = time.monotonic() + _SERVER_S
    last = ""
    while time.monotonic() < deadline:
        time.sleep(_POLL_S)
        try:
            now = _ask(client, deadline - time.monotonic())
        except _AWAY:
            break
        if now["state"] != last:
            last = now["state"]
            note(f"{name}: {last}")
        if last == "done":
            return str(now["version"])
        if last.startswith(("went back", "failed")):
            step = f"The servers after it keep their version. See `journalctl -u farm-upgrade` on {name}"
            raise FarmError(f"the upgrade of {name}", f"it {last}", step)
    raise TimedOut(
        f"the upgrade of {name}",
        f"it takes longer than {_SERVER_S:.0f} s",
        f"See `journalctl -u farm-upgrade` on {name}",
    )
