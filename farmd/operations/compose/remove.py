# SPDX-License-Identifier: Apache-2.0
"""Removes the module of a stack, and leaves a plain Compose with the present data on this node."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from farmd.apps.translation import module_values
from farmd.base.errors import reason_and_file
from farmd.base.terminal import printable
from farmd.compose.node_files import load_stack
from farmd.config import stacks
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.findings.catalogue import stacks as findings
from farmd.operations.apps.deploy import without_last
from farmd.operations.clients import Clients
from farmd.operations.compose import plain
from farmd.operations.compose.deploy import require_holder
from farmd.operations.compose.release import stack_modules
from farmd.operations.module_change import module_done
from farmd.operations.progress import Progress, Steps, wait

_UNMOUNT_S = 60.0


def remove_stack(cluster: Clients, name: str, text: str, remove: Callable[[], Steps[None]]) -> Steps[None]:
    """Remove the stack `name`, whose module.toml is `text`, by `remove`, and give its data back. Raises FarmError."""
    require_holder(cluster, name, text)
    engine = stack_modules({name: text})[name].engine
    try:
        stack = load_stack(name)
        if stack and stack.is_mirrored:
            _require_primary(cluster, name)
        released = plain.prepare_return(name, plain.plain_project(engine, stack), stack) if stack else None
    except OSError as error:
        values = {"doing": "the way back", "cause": printable(reason_and_file(error)), "step": "Nothing has changed"}
        raise findings.STACK_FAILED.error(module=name, **values) from error
    last = yield from without_last(remove())
    if stack is None:
        yield last
        return
    kept = ""
    if stack.is_mirrored:
        data = stacks.data_folder(name)
        yield Progress("copy", f"giving the data in {data} back to the Compose in {stack.home}")
        try:
            if not (yield from wait(lambda: not data.is_mount(), _UNMOUNT_S, what="the end of the mirror")):
                raise OSError(f"a program still uses {data}")
            aside = yield from plain.give_data_back(name, plain.plain_project(engine, stack), stack)
        except OSError as error:
            step = f"The module is removed, and all its data are in {data} on this node. Copy them by hand"
            values = {"doing": "the copy of its data", "cause": printable(reason_and_file(error)), "step": step}
            raise findings.STACK_FAILED.error(module=name, **values) from error
        kept = f". Its data are back in its volumes and folders on this node. Both nodes keep a copy in {data}"
        kept += f", and what the volumes held before is in {aside}" if aside.exists() else ""
    elif stack.upload_mounts(uploads := module_values(text).get("uploads", ())):
        try:
            aside = yield from plain.give_uploads_back(name, plain.plain_project(engine, stack), stack, uploads)
        except OSError as error:
            step = f"The module is removed, and each node has its uploads in {STACK_UPLOADS / name}. Copy them by hand"
            values = {"doing": "the copy of its uploads", "cause": printable(reason_and_file(error)), "step": step}
            raise findings.STACK_FAILED.error(module=name, **values) from error
        kept = f". Its uploads are back in its volumes and folders on this node. All nodes keep {STACK_UPLOADS / name}"
        kept += f", and what the volumes held before is in {aside}" if aside.exists() else ""
    if released:
        warning = f"{stack.home} differs from the release that has run, which is kept in {released}. Compare them first"
        yield Progress("kept", warning, kind="warning")
    yield module_done(
        f"module {name} is removed{kept}.\nTo go on without farmd: cd {stack.home} && {engine} compose up -d"
    )


def _require_primary(cluster: Clients, name: str) -> None:
    """Raise Refused unless this node's replica of the mirror `name` has all data, and keeps them during a stop."""
    client = cluster.client()
    mirrors: Sequence[Mapping[str, Any]] = client.mirrors().data["mirrors"]
    replica = next((mirror for mirror in mirrors if mirror["name"] == name), {})
    is_newest = replica.get("newer") in ("this", "neither") and not replica["peer"].get("primary")
    if replica.get("role") != "primary" and not is_newest:
        peer = client.module(name).data.get("peer", "its primary")
        cause = "its data are given back where it runs"
        raise findings.STACK_ELSEWHERE.error(module=name, cause=cause, nodes=f"{peer}, or switch it over to this node")
