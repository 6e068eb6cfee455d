# SPDX-License-Identifier: Apache-2.0
"""Reads a user's Compose folder, gets its images, checks the nodes, and makes a release. No container is touched."""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.errors import reason_and_file
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import archive
from farmd.control.operations.deploying.sync import left_out_text
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.progress import Progress, Steps, slow_call, warnings_of
from farmd.model.cluster.nodes import SILENT
from farmd.model.containers import ContainerNeeds
from farmd.modules.apps.translation import module_values
from farmd.modules.compose import binds, reading, review, running, unkept
from farmd.modules.compose.binds import BindKind
from farmd.modules.compose.engine import ContainerEngine, service_of
from farmd.modules.compose.images import released_image, stack_image, with_earlier_ids
from farmd.modules.compose.node_files import load_stack
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import Stack, StackImage
from farmd.modules.compose.translation import compose_settings


def stack_modules(texts: Mapping[str, str]) -> dict[str, stacks.ComposeSettings]:
    """Return the `[compose]` of each of the modules with these `texts` that has one."""
    return {name: compose for name, text in texts.items() if (compose := compose_settings(module_values(text)))}


@contextmanager
def reading_folder(folder: Path) -> Iterator[None]:
    """Turn an OSError in the block into the refusal that `folder` cannot be read."""
    try:
        yield
    except OSError as error:
        raise findings.COMPOSE_UNREAD.error(folder=folder, cause=printable(reason_and_file(error))) from error


def require_compose(engine: ContainerEngine) -> None:
    """Raise Refused unless this node's `engine` answers, and has Docker Compose."""
    try:
        reading.require_compose(engine)
    except OSError as error:
        raise findings.COMPOSE_MISSING.error(node="this node", cause=reason_and_file(error)) from error


def read_config(project: PlainProject) -> Steps[dict[str, Any]]:
    """Return the configuration of `project`, and yield Compose's warnings. Raises FarmError."""
    with reading_folder(project.folder):
        config, warnings = project.read_config()
    yield from warnings_of("compose", map(printable, warnings))
    return config


def draft_stack(
    project: PlainProject,
    config: dict[str, Any],
    picked: Sequence[str],
    *,
    is_mirrored: bool,
    uploads: Collection[str] = (),
) -> Stack:
    """Return the stack for the `picked` services of `config`, or for all, with images that are only named yet."""
    known = config.get("services") or {}
    if unknown := [service for service in picked if service not in known] or ([] if known else ["at all"]):
        cause = printable(f"the Compose file has no service {listed(unknown)}")
        step = f"Its services are {listed(sorted(known))}" if known else "Add one, or set COMPOSE_PROFILES in .env"
        raise findings.STACK_USAGE.error(subject=project.folder, cause=cause, step=step)
    images = {name: StackImage(known[name].get("image") or f"{config['name']}-{name}", "") for name in picked or known}
    with reading_folder(project.folder):
        data_binds = binds.of_kind(binds.writable_binds(config, images, project.folder), BindKind.DATA)
        shares = binds.shares(config, images)
        variables = project.secret_variables(config)
    return Stack(
        folder=str(project.folder),
        config=config,
        images=images,
        home=str(project.folder),
        is_mirrored=is_mirrored,
        data_binds=data_binds,
        made_ns=time.time_ns(),
        keeps_names=not picked,
        shares=shares,
        uploads=sorted(str(Path(name)) for name in uploads),
        read_files=[*project.files, *project.env_files],
        variables=variables,
    )


def as_it_runs(project: PlainProject, stack: Stack, declared: Collection[str]) -> tuple[Stack, list[str]]:
    """Return `stack` with the images of the containers that the plain `project` has, so protecting it updates nothing.

    Also return a sentence for each thing of those containers that the module would not have. `declared` are the names
    of the data that may be lost. Raises FarmError.
    """
    with reading_folder(project.folder):
        containers, images = project.containers(), dict(stack.images)
        own = project.containers(stack.images)
        for container in sorted(own, key=lambda container: container["State"]["Running"]):
            if image := project.engine.find("images", container["Image"]):
                images[service_of(container)] = stack_image(images[service_of(container)].name, image)
        stack = replace(stack, images=images)
        stack = replace(stack, jobs=running.finished_jobs(stack, own))
        sentences = running.differences(project.engine, stack, containers)
        sentences += running.network_obstacles(project.engine, stack)
        return stack, [*sentences, *map(_unkept_text, unkept.container_places(project.engine, stack, own, declared))]


def _unkept_text(place: unkept.UnkeptPlace) -> str:
    return f"nothing would keep {place.title}: {place.remedy}, or give --disposable {shlex.quote(place.name)}"


def refuse_obstacles(
    stack: Stack,
    name: str,
    texts: Mapping[str, str],
    vips: Collection[str],
    accepted: Collection[str],
    more: Sequence[str] = (),
) -> None:
    """Raise Refused with all that keeps the module `name` at `vips` from running `stack` beside the modules `texts`.

    `accepted` are the names of the data that each node may have for itself. `more` are obstacles that the caller knows.
    """
    elsewhere: set[str] = set()
    others = {other: compose for other, compose in stack_modules(texts).items() if other != name}
    for compose in others.values():
        if compose.project == stack.config["name"]:
            elsewhere.update(compose.services or stack.config["services"])
    obstacles = review.obstacles(stack, vips, elsewhere, accepted)
    with reading_folder(Path(stack.folder)):
        obstacles += review.clashes(stack, {other: live for other in others if (live := load_stack(other))})
        obstacles += map(_unkept_text, unkept.node_places(stack, accepted))
    _refuse(stack, [*obstacles, *more], exists=name in texts, module=name)


def accepted_data(text: str, earlier: Stack | None) -> set[str]:
    """Return the names of the data that each node of the module with this `text` may have for itself.

    What its `earlier` release has already does not hold up a deployment: the status names that.
    """
    values = module_values(text)
    names = {str(Path(str(name))) for key in ("uploads", "disposable", "replicated") for name in values.get(key, ())}
    if earlier is None:
        return names
    mounts = (mount for service in earlier.images for mount in earlier.declared_mounts(service))
    bound = {mount["source"] for mount in mounts if mount["type"] == "bind" and not mount.get("read_only")}
    return names | review.spread_names(earlier) | bound


def refuse_spread_data(stack: Stack, name: str, text: str, earlier: Stack | None) -> None:
    """Raise Refused if `stack` gives each node of the module `name` new data of its own, which `text` does not name."""
    obstacles = list(review.spread_obstacles(stack, accepted_data(text, earlier)))
    _refuse(stack, obstacles, exists=earlier is not None, module=name)


def _refuse(stack: Stack, obstacles: Sequence[str], *, exists: bool, module: str) -> None:
    if obstacles:
        lines = "".join(f"\n  - {printable(obstacle)}" for obstacle in obstacles)
        kind = findings.RELEASE_UNFIT if exists else findings.STACK_UNFIT
        raise kind.error(folder=stack.folder, obstacles=lines, stack=module)


def with_images(
    project: PlainProject, stack: Stack, earlier: Stack | None, *, is_first: bool, module: str = ""
) -> Steps[Stack]:
    """Return `stack` with the ID of each image. Raises FarmError.

    An ID that `stack` has stays. A release that `is_first` builds only what this node lacks, and any other builds anew.
    An image that this node lacks by name is that of the `earlier` release of `module`,
    or is pulled.
    """
    images = {}
    for service, settings in stack.services.items():
        name = wanted = stack.images[service].name
        before = earlier.images.get(service) if earlier else None
        try:
            is_here = project.engine.find("images", name) is not None
            kept = released_image(project.engine, module, earlier, service) if before and before.name == name else None
            if stack.images[service].id:
                wanted = stack.images[service].id
            elif "build" in settings and not (is_first and is_here):
                yield Progress("build", f"building the image of {service}")
                yield from slow_call(partial(project.compose, "build", service), f"the image of {service}")
            elif kept and not is_here:
                wanted = kept["Id"]
            elif not is_here or settings.get("pull_policy") == "always":
                yield Progress("pull", f"pulling {printable(name)}")
                yield from slow_call(partial(project.compose, "pull", service), f"the image of {service}")
            if (image := project.engine.find("images", wanted)) is None:
                raise OSError(f"{project.engine.name} has no image {name}")
        except OSError as error:
            cause = printable(reason_and_file(error))
            raise findings.STACK_IMAGE_UNAVAILABLE.error(service=service, cause=cause) from error
        images[service] = stack_image(name, image)
    with reading_folder(project.folder):
        stack = with_earlier_ids(project.engine, module, replace(stack, images=images), earlier)
        return replace(stack, files_digest=reading.files_digest(stack))


def require_nodes(cluster: Clients, engine: str, stack: Stack, only: Collection[str]) -> None:
    """Raise Refused if another node that is present lacks the `engine`, its Compose, or a path that `stack` mounts.

    With `only`, just those nodes are asked.
    """
    needs = ContainerNeeds(engine, paths=reading.node_paths(stack), compose=True, shares=stack.shares)
    for member in nodes_of(cluster):
        node = member["name"]
        if member["self"] or member["state"] in SILENT or (only and node not in only):
            continue
        lacking = cluster.on(node).client().container_needs(needs).data
        if cause := lacking["engine_fault"]:
            raise findings.COMPOSE_MISSING.error(node=node, cause=cause)
        if paths := lacking["paths"]:
            raise findings.STACK_PATH_MISSING.error(node=node, paths=paths)


def write_release(stack: Stack, earlier: Stack | None) -> Steps[str]:
    """Copy the folder of `stack` into a release for `archive.remove_unpacked`, and return its path. Raises FarmError.

    Data that the `earlier` release has mirrored are left out; without one, all are.
    """
    mirrored = {data.place for data in (earlier or stack).data_mounts()}
    mirrored.update(_data_of_others(stack))
    yield from name_left_out(stack, is_whole=False)
    target = archive.make_private_folder() / "files"
    try:
        with reading_folder(Path(stack.folder)):
            yield from slow_call(partial(reading.write_release, stack, target, mirrored), "the copy of the folder")
    except BaseException:
        archive.remove_unpacked(str(target))
        raise
    return str(target)


def name_left_out(stack: Stack, *, is_whole: bool) -> Steps[None]:
    """Yield a remark on the private files in the folder of `stack`, which no node gets. Raises FarmError."""
    with reading_folder(Path(stack.folder)):
        names = sorted(reading.private_names(stack))
    if names:
        yield Progress("left-out", left_out_text(names, is_whole=is_whole), values={"names": names}, kind="remark")


def _data_of_others(stack: Stack) -> Iterator[str]:
    """Yield the places of the project's folders that only the services of other modules mount, and may write."""
    own = [Path(path) for path in (*stack.given_paths(), *stack.data_binds)]
    for source in binds.of_kind(
        binds.writable_binds(stack.config, stack.other_services, Path(stack.folder)), BindKind.DATA
    ):
        inner = stack.in_folder(source)
        if inner is not None and not any(path.is_relative_to(source) for path in own):
            yield str(stacks.PROJECT_FOLDER / inner)
