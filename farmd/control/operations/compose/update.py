# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy` for a Compose folder: makes a release for each of its modules, and deploys those that differ."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from farmd.base.files.checkout import commit_note
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.control.operations import follower
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose import release
from farmd.control.operations.compose.deploy import KIND_NAME, StackOrder, released_stack, require_holder
from farmd.control.operations.deploying import archive
from farmd.control.operations.progress import Progress, Steps, done, warnings_of
from farmd.model.plans import ChangePlan
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps.translation import module_values
from farmd.modules.compose import reading, review
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.node_files import load_stack
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import Stack, StackImage


def update_stacks(cluster: Clients, order: ReleaseOrder, module: str) -> Steps[None]:
    """Deploy the Compose folder `order.source` to `module`, or else to each module of its project. Raises FarmError."""
    folder = Path(order.source)
    if not (changed := (yield from _changed_stacks(cluster, folder, module))):
        yield done("nothing was changed")
        return
    note = order.note or commit_note(folder)
    for name, (stack, earlier) in changed.items():
        source = yield from release.write_release(stack, earlier)
        wanted = StackOrder(name, replace(order, source=source, note=note, is_unpacked=True))
        yield from follower.start(cluster, KIND_NAME, wanted, partial(archive.remove_unpacked, source))


def plan_updates(cluster: Clients, order: ReleaseOrder, module: str) -> Steps[list[ChangePlan]]:
    """Yield what `update_stacks` would change, and return the plans of its operations."""
    changed = yield from _changed_stacks(cluster, Path(order.source), module)
    return [follower.plan(cluster, KIND_NAME, StackOrder(name, order)) for name in changed]


def _changed_stacks(cluster: Clients, folder: Path, module: str) -> Steps[dict[str, tuple[Stack, Stack | None]]]:
    """Check the `folder`, and return the new and the earlier release of each stack that differs, a database's first."""
    texts = module_texts(cluster)
    modules = release.stack_modules(texts)
    names = [module] if module else _modules_of(folder, modules)
    values = {name: module_values(texts[name]) for name in names}
    changed: dict[str, tuple[Stack, Stack | None]] = {}
    for name in sorted(names, key=lambda name: values[name].get("mode") != "mirror"):
        require_holder(cluster, name, texts[name])
        project = PlainProject.of_module(modules[name], folder)
        release.require_compose(project.engine)
        config = yield from release.read_config(project)
        earlier = released_stack(cluster, name)
        is_mirrored = values[name].get("mode") == "mirror"
        uploads = values[name].get("uploads", ())
        stack = release.draft_stack(project, config, modules[name].services, is_mirrored=is_mirrored, uploads=uploads)
        vips = [table["address"] for table in values[name].get("vip", ())]
        release.refuse_obstacles(stack, name, texts, vips, release.accepted_data(texts[name], earlier))
        _refuse_lost_variables(name, folder)
        _refuse_lost_shares(stack, earlier)
        release.require_nodes(cluster, project.engine.name, stack, values[name].get("nodes", ()))
        stack = yield from release.with_images(project, stack, earlier, is_first=False, module=name)
        release.refuse_spread_data(stack, name, texts[name], earlier)  # Now with the volumes of the images.
        stack = replace(stack, home=earlier.home, jobs=earlier.jobs) if earlier else stack
        with release.reading_folder(folder):
            yield from warnings_of("plan", map(printable, _warnings(stack, earlier)))
        if earlier and earlier.digest == stack.digest:
            yield Progress("unchanged", f"{name}: nothing that its containers get has changed", kind="remark")
            continue
        changed[name] = stack, earlier
        if cluster.is_dry_run:
            yield from release.name_left_out(stack, is_whole=True)
        yield Progress("plan", printable("\n".join(_differences(name, stack, earlier))), kind="remark")
    return changed


def modules_from(folder: Path, names: Iterable[str]) -> list[str]:
    """Return those of the stacks `names` whose live release on this node, or whose first, was made from `folder`."""
    with release.reading_folder(folder):
        return [name for name in names if (live := load_stack(name)) and str(folder) in (live.home, live.folder)]


def _modules_of(folder: Path, modules: Mapping[str, stacks.ComposeSettings]) -> list[str]:
    """Return those of `modules` that run the project in `folder`. Raises FarmError if there is none."""
    projects = sorted({modules[name].project for name in modules_from(folder, modules)})
    if len(projects) > 1:
        cause = f"it runs as the projects {listed(projects)}"
        raise findings.STACK_USAGE.error(subject=folder, cause=cause, step="Name a module with --to")
    if not projects:
        engine = ContainerEngine(next(iter(modules.values())).engine)
        release.require_compose(engine)
        with release.reading_folder(folder):
            projects = [PlainProject(engine, folder).read_config()[0]["name"]]
    if not (names := [name for name, compose in modules.items() if compose.project in projects]):
        raise findings.NO_SUCH_STACK.error(subject=f"{folder}, whose project is {projects[0]}")
    return names


def _refuse_lost_shares(stack: Stack, earlier: Stack | None) -> None:
    """Raise BadRequest if `stack` would write to the node's disk where its `earlier` release has a file server."""
    if earlier is None:
        return
    for share in map(Path, earlier.shares):
        path = stack.folder / share.relative_to(earlier.folder) if share.is_relative_to(earlier.folder) else share
        if str(path) in stack.data_binds:
            cause, step = f"no file server is mounted at {path}", f"Mount it, or deploy from {earlier.folder}"
            raise findings.STACK_USAGE.error(subject=stack.folder, cause=cause, step=step)


def _refuse_lost_variables(name: str, folder: Path) -> None:
    """Raise BadRequest if the live release of the stack `name` has a `.env`, and `folder` has none."""
    live = stacks.release_folder(name) / stacks.PROJECT_FOLDER / ".env"
    if live.exists() and not (folder / live.name).exists():
        cause = f"it has no .env, so {name} would lose its variables"
        raise findings.STACK_USAGE.error(subject=folder, cause=cause, step=f"Copy {live}, or make an empty one")


def _differences(name: str, stack: Stack, earlier: Stack | None) -> Iterator[str]:
    """Yield the lines that say how `stack` differs from the `earlier` release of the module `name`."""
    yield f"{name} gets a new release"
    before: Mapping[str, StackImage] = earlier.images if earlier else {}
    for service, image in stack.images.items():
        if service not in before or before[service].id != image.id:
            yield f"  {service}: the image {image.name} ({image.id.removeprefix('sha256:')[:12]})"
        if earlier and service in before and earlier.settings_text(service) != stack.settings_text(service):
            yield f"  {service}: other settings"
    if earlier and earlier.files_digest != stack.files_digest:
        yield "  mounted files have changed"
    yield from (f"  {service} is removed" for service in before if service not in stack.images)


def _warnings(stack: Stack, earlier: Stack | None) -> Iterator[str]:
    """Yield what `stack` does to data that its owner may not expect after the `earlier` release. Raises OSError."""
    if earlier is None:
        return
    yield from sorted(set(review.warnings(stack)) - set(review.warnings(earlier)))
    places = {data.place for data in earlier.data_mounts()}
    if titles := sorted({data.title for data in stack.data_mounts() if data.place not in places}):
        yield f"{listed(titles)} is new in the mirror, and gets only the files of its image, this folder or the node"
    for folder in reading.changed_data_folders(stack, earlier.made_ns):
        if any(data.mount.get("source") == str(folder) and data.place in places for data in stack.data_mounts()):
            yield f"the changes in {folder} are not deployed: containers use the mirror's copy of a writable folder"
