# SPDX-License-Identifier: Apache-2.0
"""`farmctl upgrade`: another version of farmd on all servers, one after the other, under traffic."""

from __future__ import annotations

import base64
import hashlib
import subprocess
import time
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
from farmd.cli.report.elsewhere import ask_pairs
from farmd.cli.report.status import unhealthy
from farmd.cli.session import Session, verb
from farmd.model.nodes import SILENT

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
    packages: Annotated[list[Path], typer.Argument(metavar="FILE.deb", readable=False, help="farmd's package")],
    force: Annotated[
        bool, typer.Option("--force", help="Even if something is not healthy; servers that are away keep their version")
    ] = False,
) -> None:
    """Install another version of farmd, server after server.

    No client notices. farmctl checks each server before it upgrades the next server. If a server has a new problem
    after its upgrade, that server goes back to the old version by itself, and the upgrade ends there. If this command
    is interrupted, run it again: it skips the servers that have the new version.
    """
    package, *others = packages
    if others:
        raise BadRequest(" ".join(map(str, packages)), "these are several packages", "Name only the new package")
    try:
        data = package.read_bytes()
    except OSError as error:
        raise BadRequest(str(package), f"it cannot be read: {reason(error)}", "Name farmd's package") from error
    status = session.client().status().data
    if (reasons := unhealthy(status, ask_pairs(session, status))) and not force:
        raise Refused(
            "the upgrade",
            f"the cluster is not healthy: {'; '.join(reasons)}",
            "Fix that first: `farmctl status` says how. To upgrade without fixing it, use --force",
        )
    members = sorted(status["members"], key=lambda member: member["self"])  # This server is the last one.
    away = [member["name"] for member in members if member["state"] in SILENT]
    new = _identity(package)
    for member in members:
        name = member["name"]
        if name in away:
            note(f"{name} is away and keeps its version: run this again when it is back")
            continue
        client = replace(session, node=None if member["self"] else name, timeout_s=30.0).client()
        now = _ask(client, _START_S)
        if now.get("runs"):
            note(f"{name}: another upgrade is under way there")
            _follow(client, name)
            now = _ask(client, _START_S)
        if (now["version"], now.get("files")) == new:
            note(f"{name} runs {now['version']} already")
            continue
        note(f"{name}: gets the package")
        _send(client, data)
        note(f"{name} runs {_follow(client, name)}")
    session.done(f"all servers {f'but {listed(away)} ' if away else ''}run the new version")


def _identity(package: Path) -> tuple[str, str]:
    """The version and checksum that a server reports once it has `package`. The first server refuses a bad file."""
    asked = (["--field", str(package), "Version"], ["--info", str(package), "md5sums"])
    version, sums = (subprocess.run(["dpkg-deb", *one], capture_output=True, check=False).stdout for one in asked)
    return version.decode().strip(), hashlib.sha256(sums).hexdigest()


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
