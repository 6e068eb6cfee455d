# SPDX-License-Identifier: Apache-2.0
"""`farmctl module undelete`: brings deleted or overwritten uploads back, from the nodes that keep them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.upload_folders import NO_HELD_DELETION, NO_SUCH_UPLOAD_FOLDER, UNDELETE_FAILED
from farmd.base.phrases import counted, duration, listed
from farmd.base.terminal import printable_line
from farmd.config.app.values import release_folder
from farmd.config.upload_folders import UploadFolder
from farmd.control.operations.clients import Clients
from farmd.control.operations.deleted_uploads import held_deletions
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.progress import Progress, Steps, done, run
from farmd.control.operations.runner import NoState, OperationKind
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.model.upload_folders import KeptFile

_SHOWN = 1000
_FILES_A_CALL = 500
"""Even with long names, so many fit into one request."""
_RETURNS = Risk("files-return", "Files that somebody has deleted on purpose return, too")
_OVERWRITES = Risk("files-overwritten", "Older versions replace the present files")


@dataclass(frozen=True, slots=True)
class UndeleteOrder:
    """The files to bring back: those in `places` that were set aside in the last `within_s`.

    For a whole folder, those of a held deletion come back, too. Without `within_s`, only they do.
    """

    places: dict[str, str]
    """By upload folder: the file or folder in it that is meant, or "" for all of it."""
    within_s: float | None = None
    with_overwritten: bool = False


@dataclass(frozen=True, slots=True)
class _LostFiles:
    kept: Mapping[str, Sequence[tuple[str, KeptFile]]]
    """By upload folder: the versions to bring back, each with the node that keeps it."""
    holds: Sequence[held_deletions.HeldDeletion]

    @property
    def names(self) -> list[str]:
        return [f"{path}/{file['name']}" for path, files in self.kept.items() for _, file in files]


def plan_undelete(cluster: Clients, order: UndeleteOrder) -> ChangePlan:
    """Return the plan of `order`, whose details list the files. Raises FarmError."""
    remarks: list[Progress] = []
    lost = run(_find(cluster, order), remarks.append)
    names = lost.names
    steps = [
        PlanStep("undelete", f"{node} puts {counted(count, 'file')} back into {path}", node)
        for path, files in lost.kept.items()
        for node, count in sorted(Counter(node for node, _ in files).items())
    ]
    steps += [
        PlanStep("refill", f"{hold.node} fetches the {counted(hold.files, 'file')} that it lacks", hold.node)
        for hold in lost.holds
    ]
    lines = names[:_SHOWN] + ([f"and {len(names) - _SHOWN} more"] if names[_SHOWN:] else [])
    details = "\n".join(map(printable_line, [*lines, *(remark.text for remark in remarks)]))
    risks = (_RETURNS, _OVERWRITES) if order.with_overwritten else (_RETURNS,)
    return ChangePlan(f"Bring files back to {_target(order)}", tuple(steps), risks if steps else (), details)


def undelete(cluster: Clients, order: UndeleteOrder) -> Steps[None]:
    """Carry out `order`. Raises FarmError."""
    lost = yield from _find(cluster, order)
    for path, files in lost.kept.items():
        yield from _bring_back(cluster, path, files)
    for hold in lost.holds:
        yield from held_deletions.refill(cluster, hold)
    outcomes = [f"brought back {counted(len(lost.names), 'file')}"] if lost.names else []
    outcomes += [
        f"{hold.node} fetches {counted(hold.files, 'file')}, and then gets clients again" for hold in lost.holds
    ]
    nothing = f"no file of {_target(order)} that was deleted in the last {duration(order.within_s or 0)} is kept"
    yield done("; ".join(outcomes) or nothing)


def _target(order: UndeleteOrder) -> str:
    return printable_line(listed([str(Path(path, below)) for path, below in order.places.items()]))


def _find(cluster: Clients, order: UndeleteOrder) -> Steps[_LostFiles]:
    holds = yield from held_deletions.find_holds(cluster, whole_folders(order.places))
    if order.within_s is not None:
        kept = yield from _versions(cluster, order.places, order.within_s, with_overwritten=order.with_overwritten)
        return _LostFiles(kept, holds)
    if not holds:
        raise NO_HELD_DELETION.error(path=_target(order))
    return _LostFiles({}, holds)


def _versions(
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


KIND = OperationKind(
    order=UndeleteOrder,
    state=NoState,
    steps=lambda operation: undelete(operation.cluster, operation.order),
    what=lambda order: f"return of files to {_target(order)}",
    command="module undelete",
    plan=plan_undelete,
)
