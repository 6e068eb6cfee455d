# SPDX-License-Identifier: Apache-2.0
"""Ends the hold on a deletion of most of an upload folder: by `farmctl module confirm`, or by `module undelete`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.upload_folders import HELD_DELETION_GREW, HOLD_NOT_ENDED, NO_HELD_DELETION
from farmd.base.phrases import counted
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Polls, Progress, Steps, done, ignoring_errors
from farmd.model.upload_folders import KEPT_DAYS

_ENDS_S = 300.0
"""The agent starts anew, and scans the whole folder."""


@dataclass(frozen=True, slots=True)
class HeldDeletion:
    """So many `files` of the upload folder `path` are gone on `node`, and only there."""

    node: str
    path: str
    files: int


def find_holds(cluster: Clients, paths: Collection[str]) -> Steps[list[HeldDeletion]]:
    """Return the held deletions in the upload folders `paths`, and warn of silent nodes. Raises FarmError."""
    holds = []
    for node in (member["name"] for member in cluster.client().status().data["members"]):
        try:
            holds += [hold for hold in _holds_on(cluster, node) if hold.path in paths]
        except FarmError as error:
            yield Progress("ask", f"{node} cannot say whether it holds a deletion: {error.cause}", node, kind="warning")
    return holds


def confirm(cluster: Clients, paths: Sequence[str]) -> Steps[None]:
    """Let the held deletions in the upload folders `paths` reach all nodes. Raises FarmError."""
    holds = yield from find_holds(cluster, paths)
    if not holds:
        raise NO_HELD_DELETION.error(path=paths[0])
    for hold in holds:
        yield Progress("plan", f"{hold.node} lacks {counted(hold.files, 'file')} of {hold.path}", kind="remark")
    for hold in holds:
        cluster.on(hold.node).client().confirm_upload_deletion(hold.path, hold.files)
    for hold in holds:
        yield from _await_end(cluster, hold, is_confirmed=True)
    yield done(f"the other nodes delete the files now. `farmctl module undelete` brings them back for {KEPT_DAYS} days")


def refill(cluster: Clients, hold: HeldDeletion) -> Steps[None]:
    """Have the node of `hold` get its files back from the others, and wait until that has begun. Raises FarmError."""
    cluster.on(hold.node).client().refill_uploads(hold.path)
    yield from _await_end(cluster, hold, is_confirmed=False)


def _await_end(cluster: Clients, hold: HeldDeletion, *, is_confirmed: bool) -> Steps[None]:
    for poll in Polls(_ENDS_S):
        folder = None
        with ignoring_errors():
            folders = cluster.on(hold.node).client().status().data.get("uploads", ())
            folder = next((folder for folder in folders if folder["path"] == hold.path), None)
        if folder and folder["state"] in ("current", "behind") and not folder["held_files"]:
            return
        if folder and is_confirmed and (missing := folder["held_files"]) > hold.files:
            raise HELD_DELETION_GREW.error(path=hold.path, me=hold.node, missing=missing, confirmed=hold.files)
        yield from poll.remind(f"{hold.node} to scan {hold.path}")
    raise HOLD_NOT_ENDED.error(path=hold.path, me=hold.node)


def _holds_on(cluster: Clients, node: str) -> list[HeldDeletion]:
    folders = cluster.on(node).client().status().data.get("uploads", ())
    return [HeldDeletion(node, folder["path"], folder["held_files"]) for folder in folders if folder.get("held_files")]
