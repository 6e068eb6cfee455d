# SPDX-License-Identifier: Apache-2.0
"""Copies a stack's data into its mirror or its upload folders, and back. Nothing of the user's is deleted.

Its functions raise OSError.
"""

from __future__ import annotations

import filecmp
import http.client
import json
import os
import shutil
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path, PurePath

from farmd.base import programs
from farmd.config import stacks
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.modules.compose.engine import PROJECT_LABEL, ContainerEngine, Described, EngineError, service_of
from farmd.modules.compose.stack import DataMount, Stack

_DEPLOYED = "deployed"
"""This folder in the mirror has each single file as the release has last brought it."""
_DRAFT = "draft"


def plain_places(engine: ContainerEngine, stack: Stack, containers: Sequence[Described]) -> dict[str, Path]:
    """Return where a plain Compose, whose `containers` these are, keeps the data that `stack` mirrors.

    A place that lies in another is left out, and so is a volume that does not exist.
    """
    mounted = {}
    for container in containers:
        for mount in container.get("Mounts") or ():
            mounted[service_of(container), str(PurePath(mount["Destination"]))] = mount.get("Name", "")
    paths = {}
    for data in stack.data_mounts():
        source = data.mount.get("source", "")
        if data.mount["type"] == "bind":
            paths[data.place] = Path(os.path.realpath(source))
            continue
        volume = stack.config["volumes"][source]["name"] if source else mounted.get((data.service, data.target))
        if volume and (described := engine.find("volumes", volume)):
            paths[f"volumes/{source}" if source else data.place] = _volume_path(described)
    return {place: path for place, path in paths.items() if paths.keys().isdisjoint(map(str, PurePath(place).parents))}


def size_bytes(paths: Iterable[Path]) -> int:
    """Return the room that copies of the existing `paths` need."""
    existing = [path for path in paths if path.exists()]
    # A file may vanish while the application runs, so the status counts for nothing.
    lines = (
        programs.run(["du", "--summarize", "--total", "--block-size=1", "--", *existing]).output if existing else "0"
    )
    return int(lines.splitlines()[-1].split()[0])


def copy_in(name: str, places: Mapping[str, Path]) -> None:
    """Make the data folder of the stack `name` from its `places`, as `plain_places` returns them."""
    folder = stacks.data_folder(name)
    folder.mkdir(0o755)
    for place, path in places.items():
        if path.exists():
            copy(path, folder / place)
        if path.is_file():
            copy(path, folder / _DEPLOYED / place)
    programs.run(["sync", "--file-system", folder]).checked()


def copy_out(source: Path, places: Mapping[str, Path], aside: Path) -> None:
    """Copy a stack's data from `source` to its `places`. What is there moves below the folder `aside` first."""
    for place, path in places.items():
        if not (mirrored := source / place).exists():
            continue
        # The folder itself stays: it may be a mount point, or the engine's.
        for entry in list(path.iterdir()) if path.is_dir() else [path] if path.exists() else []:
            kept = aside / place / entry.relative_to(path)
            kept.parent.mkdir(parents=True, exist_ok=True)
            programs.run(["mv", "--no-target-directory", "--", entry, kept]).checked()
        if path.is_dir() and not mirrored.is_dir():
            path.rmdir()
        copy(mirrored, path)
        programs.run(["sync", "--file-system", path]).checked()


def make_missing(engine: ContainerEngine, name: str, stack: Stack) -> None:
    """Give each mount of the stack `name` its place in the mirror, as the engine or the release would fill it.

    A mounted file that no container has changed follows the release: it holds settings.
    """
    folder = stacks.data_folder(name)
    for data in sorted(stack.data_mounts(), key=lambda data: data.place):
        path, deployed = folder / data.place, folder / _DEPLOYED / data.place
        released = stacks.release_folder(name) / data.place
        if os.path.lexists(path) and not _is_outdated(path, deployed, released):
            continue
        _remove(draft := folder / _DRAFT)
        if data.mount["type"] == "bind" and released.exists():
            copy(released, draft)
        elif data.place.startswith("host/") and os.path.exists(data.mount["source"]):
            copy(Path(data.mount["source"]).resolve(), draft)
        else:
            draft.mkdir(0o755)
        if data.mount["type"] == "volume" and not data.mount.get("volume", {}).get("nocopy"):
            _fill_from_image(engine, stack.pinned_name(name, data.service), data, draft, stacks.project(name))
        path.parent.mkdir(parents=True, exist_ok=True)
        draft.replace(path)
        if path.is_file() and released.is_file():
            copy(released, deployed)


def make_mount_points(name: str, stack: Stack) -> None:
    """Make the folders that the `inner_mounts` of the stack `name` cover. An engine cannot, in a read-only mount."""
    for mount in (mount for service in stack.images for mount in stack.inner_mounts(service)):
        inner = stack.in_folder(mount["source"])
        path = Path(mount["source"]) if inner is None else stacks.release_folder(name) / stacks.PROJECT_FOLDER / inner
        if not os.path.lexists(path):
            path.mkdir(parents=True)


def plain_upload_places(engine: ContainerEngine, stack: Stack, uploads: Collection[str]) -> dict[str, Path]:
    """Return where a plain Compose keeps the `uploads` of `stack` on this node. A missing volume is left out."""
    paths = {}
    for data in stack.upload_mounts(uploads):
        if data.mount["type"] == "bind":
            paths[data.place] = Path(stack.home, data.place)
        elif described := engine.find("volumes", stack.config["volumes"][data.place]["name"]):
            paths[data.place] = _volume_path(described)
    return paths


def make_upload_folders(engine: ContainerEngine, name: str, stack: Stack, uploads: Collection[str]) -> None:
    """Make those `uploads` of the stack `name` that this node lacks, with the files that its containers had so far."""
    top = STACK_UPLOADS / name
    for data in stack.upload_mounts(uploads):
        if (folder := top / data.place).exists():
            continue
        top.mkdir(0o700, parents=True, exist_ok=True)
        _remove(draft := top / f".{_DRAFT}")
        former = stacks.release_folder(name) / stacks.PROJECT_FOLDER / data.place
        if data.mount["type"] == "volume" or (data.place in stack.uploads and Path(stack.home, data.place).is_dir()):
            former = plain_upload_places(engine, stack, [data.place]).get(data.place, draft)
        if former.is_dir():
            copy(former.resolve(), draft)
        else:
            draft.mkdir(0o755)
        if data.mount["type"] == "volume" and former == draft:
            _fill_from_image(engine, stack.pinned_name(name, data.service), data, draft, stacks.project(name))
        folder.parent.mkdir(parents=True, exist_ok=True)
        programs.run(["sync", "--file-system", draft]).checked()
        draft.replace(folder)


def copy(source: Path, target: Path) -> None:
    """Copy the file or folder `source` to `target`, with owners, modes, links and attributes."""
    target.parent.mkdir(parents=True, exist_ok=True)
    programs.run(["cp", "--archive", "--reflink=auto", "--no-target-directory", "--", source, target]).checked()


def _is_outdated(path: Path, deployed: Path, released: Path) -> bool:
    """Return whether the mirrored file `path` is still as it was `deployed`, and the file `released` differs."""
    if not all(file.is_file() and not file.is_symlink() for file in (path, deployed, released)):
        return False
    return not filecmp.cmp(deployed, released, shallow=False) and filecmp.cmp(deployed, path, shallow=False)


def _fill_from_image(engine: ContainerEngine, image: str, data: DataMount, folder: Path, project: str) -> None:
    """Give `folder` the files, the owner and the mode that `image` has at the target of the new volume `data`."""
    # It never starts. The label has it removed if this is cut short.
    settings = {"Image": image, "Cmd": ["none"], "Labels": {PROJECT_LABEL: project}}
    with engine.stream("/containers/create", "POST", {}, body=json.dumps(settings).encode()) as answer:
        container = json.load(answer)
    argv = ["tar", "--extract", "--numeric-owner", "--same-permissions", f"--directory={folder}"]
    try:
        archive = engine.download(f"/containers/{container['Id']}/archive", path=data.target)
        first = next(archive)
        with subprocess.Popen([*argv, "--transform=s,^/*[^/]*,.,S"], stdin=subprocess.PIPE) as tar:
            assert tar.stdin is not None
            tar.stdin.write(first)
            tar.stdin.writelines(archive)
        if tar.returncode:
            raise OSError(f"{data.title} cannot be filled from its image")
    except EngineError as error:
        if error.status != http.client.NOT_FOUND:
            raise
    finally:
        engine.remove(container, with_volumes=True)


def _volume_path(volume: Described) -> Path:
    """Return the folder that holds the files of `volume`, also while no container has mounted it."""
    options = volume.get("Options") or {}
    is_bound = {"bind", "rbind"}.intersection(options.get("o", "").split(","))
    if options.get("device") and not is_bound:  # Its folder is empty while no container runs.
        raise OSError(f"the volume {volume['Name']} is on {options['device']}, and cannot be copied")
    return Path(options["device"] if is_bound else volume["Mountpoint"])


def _remove(path: Path) -> None:
    """Delete farmd's own file or folder `path`, if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
