# SPDX-License-Identifier: Apache-2.0
"""Finds the files that a container has written into its own layer, and keeps them when the container is removed.

Its functions raise OSError.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from posixpath import dirname

from farmd.base.clock import utc_text
from farmd.config import stacks
from farmd.modules.compose.engine import (
    DISPOSABLE_LABEL,
    ONE_OFF_LABEL,
    PROJECT_LABEL,
    STACK_LABEL,
    ContainerEngine,
    Described,
    EngineError,
    name_of,
)

SETTINGS = "/etc"
"""Many images write their settings there at each start."""
_NO_DATA = ("/dev", "/proc", "/run", "/sys", "/var/run", "/var/lock", "/sbin/docker-init", "/usr/sbin/docker-init")
_NO_DATA_FOLDERS = frozenset({"cache", ".cache", ".npm", "__pycache__", "log", "logs", "temp", "tmp"})
_NO_DATA_ENDINGS = (".lock", ".log", ".pid", ".pyc", "_history")
_ADDED, _DELETED = 1, 2
_NOT_REGULAR = 0x8F280000
"""The bits of Go's `fs.ModeType`."""
_MOST_ASKED = 100
"""The engine is asked about at most so many files of a container, and may mount the layer for each."""
_ANONYMOUS = re.compile("[0-9a-f]{64}")


def written_folders(engine: ContainerEngine, container: Described, spared: Collection[str]) -> dict[str, str]:
    """Return the folders in which `container` has written data outside its mounts, each with one such file.

    Logs, caches, temporary files and the paths `spared` are no data.
    """
    if container["State"]["Status"] == "created":
        return {}
    with engine.stream(f"/containers/{container['Id']}/changes", "GET", {}) as answer:
        kinds = {change["Path"]: change["Kind"] for change in json.load(answer) or ()}
    left_out = [*_NO_DATA, *spared, *(mount["Destination"] for mount in container.get("Mounts") or ())]
    prefixes = tuple(path.rstrip("/") + "/" for path in left_out)
    above = set(map(dirname, kinds))
    paths = [path for path in kinds if kinds[path] != _DELETED and path not in above and _may_be_data(path, prefixes)]
    folders: dict[str, str] = {}
    asked = 0
    for path in sorted(paths, key=lambda path: (kinds[path] != _ADDED, path)):
        if (folder := _folder_to_name(path, kinds)) in folders:
            continue
        asked += 1
        is_added = kinds[path] == _ADDED
        # A start that gives each file of the image another owner changes thousands.
        if is_added if asked > _MOST_ASKED else _has_data(engine, container, path, is_added=is_added):
            folders[folder] = path
    return folders


def remove_keeping(engine: ContainerEngine, name: str, containers: Iterable[Described]) -> list[str]:
    """Remove `containers`, which have run services of the stack `name`, and return the images that keep their data.

    An anonymous volume goes with its container only if it is disposable.
    """

    def remove(container: Described) -> str:
        label = container["Config"]["Labels"].get(DISPOSABLE_LABEL)
        disposable = json.loads(label) if label else []
        image = _keep_layer(engine, name, container, [SETTINGS, *disposable] if label else [])
        volumes = [mount for mount in container.get("Mounts") or () if _ANONYMOUS.fullmatch(mount.get("Name", ""))]
        engine.remove(container, with_volumes=bool(label) and all(v["Destination"] in disposable for v in volumes))
        return image

    with ThreadPoolExecutor(max_workers=8) as pool:
        return list(filter(None, pool.map(remove, containers)))


def _keep_layer(engine: ContainerEngine, name: str, container: Described, spared: Collection[str]) -> str:
    """Make an image of `container` if its layer has data, and return the image's name; else ""."""
    try:
        if not written_folders(engine, container, spared):
            return ""
    except EngineError:  # The container is gone, or the engine has lost its layer.
        return ""
    tag = f"{name_of(container)[:100]}-{re.sub('[-:]', '', utc_text(timespec='seconds'))}"
    # A container that a person runs from the image must not count as one of the stack.
    changes = [f"LABEL {PROJECT_LABEL}=-", f"LABEL {STACK_LABEL}=-", f"LABEL {ONE_OFF_LABEL}=True"]
    query = {"container": container["Id"], "repo": stacks.kept_repository(name), "tag": tag, "changes": changes}
    with engine.stream("/commit", "POST", query, body=b"{}") as answer:
        answer.read()
    return f"{stacks.kept_repository(name)}:{tag}"


def _may_be_data(path: str, left_out: tuple[str, ...]) -> bool:
    is_left_out = f"{path}/".startswith(left_out) or path.endswith(_NO_DATA_ENDINGS)
    return not is_left_out and _NO_DATA_FOLDERS.isdisjoint(path.split("/")[:-1])


def _folder_to_name(path: str, kinds: dict[str, int]) -> str:
    """Return the highest new folder above the changed `path`, or else the folder that it lies in."""
    folder = dirname(path)
    while kinds.get(dirname(folder)) == _ADDED:
        folder = dirname(folder)
    return path if folder == "/" else folder


def _has_data(engine: ContainerEngine, container: Described, path: str, *, is_added: bool) -> bool:
    """Return whether `path` is a file with content that `container` has not got from its image."""
    with suppress(EngineError), engine.stream(f"/containers/{container['Id']}/archive", "HEAD", {"path": path}) as head:
        about = json.loads(base64.b64decode(head.headers["X-Docker-Container-Path-Stat"], altchars=b"-_"))
        is_newer = datetime.fromisoformat(about["mtime"]) > datetime.fromisoformat(container["Created"])
        return not about["mode"] & _NOT_REGULAR and about["size"] > 0 and (is_added or is_newer)
    return False
