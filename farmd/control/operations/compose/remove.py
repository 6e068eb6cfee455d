# SPDX-License-Identifier: Apache-2.0
"""Gives a removed stack back: a plain Compose with the present data on this node."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose import plain
from farmd.control.operations.compose.deploy import require_holder
from farmd.control.operations.compose.release import stack_modules
from farmd.control.operations.module_changes.way_back import GiveBack, WayBack
from farmd.control.operations.progress import Progress, Steps, slow_call, wait
from farmd.modules.apps.translation import module_values
from farmd.modules.compose.node_files import load_stack
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import Stack

_UNMOUNT_S = 60.0


def _check(cluster: Clients, name: str, text: str, replica: Mapping[str, Any]) -> None:
    """Raise Refused unless this node can give the stack `name` back. `replica` is the status of its mirror here."""
    require_holder(cluster, name, text)
    is_newest = replica.get("newer") in ("this", "neither") and not replica["peer"].get("primary")
    has_data = replica.get("generation", "0") != "0" or replica.get("peer", {}).get("generation") not in ("0", None)
    if has_data and replica["role"] != "primary" and not is_newest:
        peer = cluster.client().module(name).data.get("peer", "its primary")
        cause = "its data are given back where it runs"
        raise findings.STACK_ELSEWHERE.error(module=name, cause=cause, nodes=f"{peer}, or switch it over to this node")


def _prepare(cluster: Clients, name: str, text: str, is_wanted: bool, until_removed: ExitStack) -> GiveBack | None:
    """Keep what the removal of the stack `name` deletes, and return what gives the stack back; None without a release.

    `text` is its module.toml. If it `is_wanted`, the plain Compose is started where it has the data, or has run before.
    """
    try:
        if (stack := load_stack(name)) is None:
            return None
        project = plain.plain_project(stack_modules({name: text})[name], stack)
        released = plain.prepare_return(name, project, stack)
        starts = is_wanted and (stack.is_mirrored or bool(project.containers(stack.images)))
    except OSError as error:
        raise _failure(name, "the way back", error, "Nothing has changed") from error
    return partial(_give_back, name, text, project, stack, released, starts=starts)


def _give_back(
    name: str, text: str, project: PlainProject, stack: Stack, released: Path | None, *, starts: bool
) -> Steps[str]:
    kept = ""
    if stack.is_mirrored:
        data = stacks.data_folder(name)
        yield Progress("copy", f"giving the data in {data} back to the Compose in {stack.home}")
        try:
            if not (yield from wait(lambda: not data.is_mount(), _UNMOUNT_S, what="the end of the mirror")):
                raise OSError(f"a program still uses {data}")
            aside = yield from plain.give_data_back(name, project, stack)
        except OSError as error:
            step = f"The module is removed, and all its data are in {data} on this node. Copy them by hand"
            raise _failure(name, "the copy of its data", error, step) from error
        kept = f". Its data are back in its volumes and folders on this node. Both nodes keep a copy in {data}"
        kept += f", and what the volumes held before is in {aside}" if aside.exists() else ""
    elif stack.upload_mounts(uploads := module_values(text).get("uploads", ())):
        try:
            aside = yield from plain.give_uploads_back(name, project, stack, uploads)
        except OSError as error:
            step = f"The module is removed, and each node has its uploads in {STACK_UPLOADS / name}. Copy them by hand"
            raise _failure(name, "the copy of its uploads", error, step) from error
        kept = f". Its uploads are back in its volumes and folders on this node. All nodes keep {STACK_UPLOADS / name}"
        kept += f", and what the volumes held before is in {aside}" if aside.exists() else ""
    start = project.start_command
    if released:  # Other files might not fit the data.
        warning = f"{stack.home} differs from the release that has run, which is kept in {released}. Compare them first"
        yield Progress("kept", warning, kind="warning")
    if released or not starts:
        return f"the stack {name} is stopped{kept}.\nTo go on without farmd: {start}"
    try:
        yield from slow_call(partial(project.compose, "up", "--detach", "--no-deps", *stack.images), "the containers")
    except OSError as error:
        raise _failure(name, "its start without farmd", error, f"The module is removed. Run `{start}`") from error
    return f"the stack {name} runs on this node as the plain Compose in {stack.home}{kept}"


def _failure(name: str, doing: str, error: OSError, step: str) -> FarmError:
    return findings.STACK_FAILED.error(module=name, doing=doing, cause=printable(reason_and_file(error)), step=step)


WAY_BACK = WayBack("its data back to a plain Compose", _check, _prepare)
