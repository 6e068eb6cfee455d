# SPDX-License-Identifier: Apache-2.0
"""`farmctl module undelete`: brings deleted or overwritten uploads back, from the nodes that keep them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.phrases import counted, duration
from farmd.base.terminal import printable_line
from farmd.config.app.values import release_folder
from farmd.config.upload_folders import UploadFolder
from farmd.findings.catalogue.upload_folders import NO_HELD_DELETION, NO_SUCH_UPLOAD_FOLDER, UNDELETE_FAILED
from farmd.model.upload_folders import KeptFile
from farmd.operations import held_deletions
from farmd.operations.clients import Clients
from farmd.operations.module_change import nodes_of
from farmd.operations.operator import Operator
from farmd.operations.progress import Progress, Steps, done

_SHOWN = 20
_FILES_A_CALL = 500
"""Even with long names, so many fit into one request."""


@dataclass(frozen=True, slots=True)
class UndeleteOrder:
    """The files to bring back: those of a module, or below a path, that were set aside in the last `within_s`.

    For a whole folder, those of a held deletion come back, too. Without `within_s`, only they do.
    """

    target: str
    within_s: float | None
    with_overwritten: bool = False
    is_dry_run: bool = False


def undelete(
    cluster: Clients, folders: Sequence[UploadFolder], order: UndeleteOrder, operator: Operator
) -> Steps[None]:
    """Carry out `order` in the cluster's upload `folders`. Raises FarmError."""
    places = upload_places(folders, order.target)
    holds = yield from held_deletions.find_holds(cluster, whole_folders(places))
    if order.within_s is None and not holds:
        raise NO_HELD_DELETION.error(path=printable_line(order.target))
    plans = {}
    if order.within_s is not None:
        plans = yield from _plan(cluster, places, order.within_s, with_overwritten=order.with_overwritten)
    names = [f"{path}/{file['name']}" for path, plan in plans.items() for _, file in plan]
    if not (names or holds):
        within = duration(order.within_s or 0)
        yield done(printable_line(f"no file of {order.target} that was deleted in the last {within} is kept"))
        return
    shown = names if order.is_dry_run else names[:_SHOWN]
    more = [f"and {len(names) - len(shown)} more"] if len(names) > len(shown) else []
    held = [f"the {counted(hold.files, 'file')} of {hold.path} that {hold.node} lacks" for hold in holds]
    yield Progress("plan", "\n".join([*map(printable_line, shown), *more, *held]), kind="result")
    if order.is_dry_run:
        yield done("nothing was changed")
        return
    if not operator.yes:
        operator.agree(f"Bring {counted(len(names) + sum(hold.files for hold in holds), 'file')} back on all nodes?")
    for path, plan in plans.items():
        yield from _bring_back(cluster, path, plan)
    for hold in holds:
        yield from held_deletions.refill(cluster, hold)
    outcomes = [f"brought back {counted(len(names), 'file')}"] if names else []
    outcomes += [f"{hold.node} fetches {counted(hold.files, 'file')}, and then gets clients again" for hold in holds]
    yield done("; ".join(outcomes))


def _plan(
    cluster: Clients, places: Mapping[str, str], within_s: float, *, with_overwritten: bool
) -> Steps[dict[str, list[tuple[str, KeptFile]]]]:
    """Return for each upload folder of `places` the kept files to bring back, with their nodes. Raises FarmError."""
    since = int(datetime.fromisoformat(cluster.client().status().generated_at).timestamp() - within_s)
    plans = {}
    for path, below in places.items():
        kept = yield from _kept_by_node(cluster, path, below, since)
        oldest = [(node, file) for node, file in oldest_versions(kept) if not file["is_same"]]
        plans[path] = [(node, file) for node, file in oldest if file["is_missing"] or with_overwritten]
        if overwritten := len(oldest) - len(plans[path]):
            text = f"{path} also has older versions of {counted(overwritten, 'file')}: --overwritten brings those back"
            yield Progress("plan", text, kind="remark")
    return plans


def oldest_versions(kept: Mapping[str, Sequence[KeptFile]]) -> list[tuple[str, KeptFile]]:
    """Return for each name the node with its oldest version among `kept`, and that version. Sorted by name.

    A node keeps only what other nodes have changed, so no single one has all versions.
    """
    oldest: dict[str, tuple[str, KeptFile]] = {}
    for node, files in kept.items():
        for file in files:
            if file["name"] not in oldest or file["kept_at"] < oldest[file["name"]][1]["kept_at"]:
                oldest[file["name"]] = node, file
    return [oldest[name] for name in sorted(oldest)]


def upload_places(folders: Sequence[UploadFolder], target: str) -> dict[str, str]:
    """Return the upload folders that the module or path `target` means, each with a name in it. Raises NotFound."""
    places = {str(folder.path): "" for folder in folders if folder.module == target}
    path = Path(target).absolute()
    for folder in () if places else folders:
        for top in (folder.path, release_folder(folder.module) / folder.name):
            if path.is_relative_to(top):
                places[str(folder.path)] = str(path.relative_to(top))
    if not places:
        known = [str(folder.path) for folder in folders]
        raise NO_SUCH_UPLOAD_FOLDER.error(path=printable_line(target), known=known, none=not known)
    return places


def whole_folders(places: Mapping[str, str]) -> list[str]:
    """Return those upload folders of `places` that are meant as a whole."""
    return [path for path, below in places.items() if below in ("", ".")]


def _kept_by_node(cluster: Clients, path: str, below: str, since: int) -> Steps[dict[str, list[KeptFile]]]:
    """Return what each node keeps of the upload folder `path`, and warn of those that cannot say. Raises FarmError."""
    kept, errors = {}, []
    for node in (member["name"] for member in nodes_of(cluster)):
        try:
            kept[node] = list(_kept_on(cluster.on(node), path, below, since))
        except FarmError as error:
            errors.append(error)
            yield Progress("ask", f"what {node} keeps is left out: {error.cause}", node, kind="warning")
    if not kept:
        raise errors[0]
    return kept


def _kept_on(node: Clients, path: str, below: str, since: int) -> Iterator[KeptFile]:
    """Yield the kept files of the upload folder `path` on `node`, page by page. Raises FarmError."""
    after = ""
    while True:
        page = node.client().kept_uploads(path, since, below, after).data
        yield from page["files"]
        if not page["has_more"]:
            return
        after = page["files"][-1]["name"]


def _bring_back(cluster: Clients, path: str, plan: Sequence[tuple[str, KeptFile]]) -> Steps[None]:
    """Have each node in `plan` move its files back into the upload folder `path`. Raises FarmError."""
    restored, failures = 0, []
    for node in dict.fromkeys(node for node, _ in plan):
        versions = [(file["name"], file["kept_at"]) for keeper, file in plan if keeper == node]
        for start in range(0, len(versions), _FILES_A_CALL):
            outcome = cluster.on(node).client().undelete_uploads(path, dict(versions[start : start + _FILES_A_CALL]))
            restored += outcome.data["restored"]
            failures += outcome.data["failures"]
            if restored < len(plan):
                yield Progress("restore", f"{restored} of {len(plan)} files are back in {path}", node)
    if failures:
        raise UNDELETE_FAILED.error(path=path, restored=restored, wanted=len(plan), cause=printable_line(failures[0]))
