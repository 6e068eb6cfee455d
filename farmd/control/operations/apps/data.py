# SPDX-License-Identifier: Apache-2.0
"""The parts of a deployment that only an application with `data` has: its mirror, and the files that it begins with."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from farmd.base.errors import reason_and_file
from farmd.base.findings.catalogue import application_data as findings
from farmd.base.phrases import listed
from farmd.config.app.values import AppConfig
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import UNREACHED, Progress, Steps, wait
from farmd.modules.apps import layout
from farmd.modules.apps.account import set_aside
from farmd.modules.apps.review import brought_data
from farmd.modules.apps.translation import application_of, module_values

_PRIMARY_S = 60.0
_STANDBY_S = 120.0


def refuse_other_data(app: AppConfig, modules: Mapping[str, str]) -> None:
    """Raise Refused if `app` is among `modules` with another `data`. It would not find its data, or have no mirror."""
    text = modules.get(app.name, "")
    if application_of(text) != app.name:
        return
    present = module_values(text)["application"].get("data", "")
    if present != app.data:
        kind = findings.DATA_KEY_CHANGED if present else findings.DATA_KEY_ADDED
        raise kind.error(application=app.name, data=present, removed=layout.REMOVED)


def make_first_data(app: AppConfig, source: Path) -> Steps[None]:
    """Make this node's folder for the mirror of the new `app`, with the data in the release `source`.

    The application has no user yet, so only root can reach the folder. Raises FarmError.
    """
    folder = layout.data_folder(app.name)
    try:
        if folder.is_dir() and any(folder.iterdir()):
            yield Progress("data", f"what was in {folder} has moved to {set_aside(folder, app.name)}", kind="warning")
        layout.ROOT.mkdir(0o755, parents=True, exist_ok=True)
        layout.top_folder(app.name).mkdir(0o700, exist_ok=True)
        folder.mkdir(0o750, exist_ok=True)
        if names := brought_data(app, source):
            yield Progress("data", f"{app.name} begins with the data in {listed(names)}", kind="result")
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            if (source / name).is_dir():
                shutil.copytree(source / name, folder / name, symlinks=True)
            else:
                shutil.copy2(source / name, folder / name)
        os.sync()
    except OSError as error:
        raise findings.FIRST_DATA_NOT_COPIED.error(application=app.name, cause=reason_and_file(error)) from error


def data_left_out_text(names: Sequence[str]) -> str:
    """Return the remark that the data `names` in a developer's folder do not reach the application."""
    cause = "only a first deployment on a node brings data"
    return f"the release leaves out {listed(names)}: {cause}. `farmctl help application` says how to replace them"


def await_primary(cluster: Clients, name: str) -> Steps[str]:
    """Return the node that has the data of the application `name`. Raises FarmError if none has them soon."""
    primary = ""

    def has_primary() -> bool:
        nonlocal primary
        primary = find_primary(cluster, name)[0]
        return bool(primary)

    if not (yield from wait(has_primary, _PRIMARY_S, what=f"the mirror of {name}", every_s=0.5)):
        raise findings.DATA_WITHOUT_PRIMARY.error(application=name)
    return primary


def await_standby(cluster: Clients, name: str) -> Steps[None]:
    """Wait a while until the standby of the new application `name` has all data, and say where those are."""
    nodes = _nodes_of(cluster, name)
    if (yield from wait(lambda: find_primary(cluster, name)[1], _STANDBY_S, what="the standby")):
        text = f"the data of {name} are on {listed(nodes)}, in {layout.data_folder(name)}"
        yield Progress("data", text, kind="result")
    else:
        text = f"{name} cannot fail over until its standby has all data: see `farmctl status {name}`"
        yield Progress("data", text, kind="warning")


def _nodes_of(cluster: Clients, name: str) -> list[str]:
    return list(cluster.client().status().data["pairs"][name])


def find_primary(cluster: Clients, name: str) -> tuple[str, bool]:
    """Return the primary of the mirror `name`, or "", and whether its standby is in sync."""
    me = cluster.client().modules().node
    for node in sorted(_nodes_of(cluster, name), key=lambda node: node != me):
        try:
            mirrors = cluster.on(None if node == me else node).client().mirrors().data["mirrors"]
        except UNREACHED:
            continue
        for mirror in mirrors:
            if (mirror["name"], mirror["role"]) == (name, "primary"):
                return node, mirror["in_sync"]
    return "", False
