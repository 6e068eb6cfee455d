# SPDX-License-Identifier: Apache-2.0
"""Says what each path is that a container may write on its node. Its functions raise OSError.

A path holds data unless it is known to be something else.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from pathlib import Path
from typing import Any

from farmd.base.files.mount_table import MountTable
from farmd.config import stacks
from farmd.host import writes

_OF_KERNEL = ("/dev", "/proc", "/sys", "/lib/modules", "/usr/lib/modules")
_SETTINGS = ("/etc/ssl", "/usr/share/zoneinfo")
_PROGRAMS = ("/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/local/bin")
_SCRATCH = ("/run", "/var/run", "/tmp", "/var/tmp", "/var/log")
_SYSTEM_FOLDERS = (
    *("/boot", "/etc", "/lib", "/usr", "/usr/lib", "/usr/local", "/usr/share", "/usr/src", "/var", "/var/lib"),
    *("/var/lib/containers", "/var/lib/docker", "/var/lib/docker/containers", "/var/lib/docker/volumes"),
)
_SHARED_KINDS = (
    *("9p", "ceph", "cifs", "gfs2", "lustre", "nfs", "nfs4", "ocfs2", "smb3", "virtiofs"),
    *("fuse.ceph-fuse", "fuse.glusterfs", "fuse.juicefs", "fuse.rclone", "fuse.s3fs", "fuse.sshfs"),
)
_MEMORY_KINDS = ("ramfs", "tmpfs")


class BindKind(Enum):
    """The kind of a writable bind mount, which decides whether farmd mirrors its source."""

    DATA = auto()
    SHARE = auto()
    """A path on a file server, which each node mounts."""
    NODES_OWN = auto()
    """A socket, a device, logs, temporary files, or a setting of the system."""
    UNKNOWN = auto()
    """A whole folder of the system, or a rare file system: it may hold data, and cannot be mirrored."""


def writable_binds(config: Mapping[str, Any], services: Iterable[str], folder: Path) -> dict[str, BindKind]:
    """Return the kind of each path that `services` of the project in `folder` bind without `:ro`."""
    table, kinds = MountTable(), dict[str, BindKind]()
    for service in services:
        for mount in config["services"][service].get("volumes", ()):
            if mount["type"] != "bind" or mount.get("read_only"):
                continue
            if kinds.get(mount["source"], BindKind.NODES_OWN) is BindKind.NODES_OWN:
                kinds[mount["source"]] = _kind(table, Path(mount["source"]), mount["target"], folder)
    return dict(sorted(kinds.items()))


def of_kind(kinds: Mapping[str, BindKind], wanted: BindKind) -> list[str]:
    """Return the paths that have the kind `wanted`."""
    return [path for path, kind in kinds.items() if kind is wanted]


def shares(config: Mapping[str, Any], services: Iterable[str]) -> list[str]:
    """Return the paths on a file server that `services` bind, also for reading."""
    mounts = [mount for service in services for mount in config["services"][service].get("volumes", ())]
    sources = {mount["source"] for mount in mounts if mount["type"] == "bind"}
    return sorted(source for source in sources if is_share(Path(source)))


def is_share(path: Path) -> bool:
    """Return whether `path` is on a file server."""
    real = path.resolve()
    (real / "x").exists()  # Has an automount mount it.
    return _file_system(MountTable(), real) in _SHARED_KINDS


def _kind(table: MountTable, source: Path, target: str, folder: Path) -> BindKind:
    real = source.resolve()
    is_special = not (real.is_dir() or real.is_file()) if real.exists() else source.suffix == ".sock"
    if is_special or _is_below(source, _OF_KERNEL):
        return BindKind.NODES_OWN
    if is_share(source):
        return BindKind.SHARE
    if not source.is_relative_to(folder):
        if _is_of_system(source) or _is_scratch(source, target):
            return BindKind.NODES_OWN
        if str(source) in _SYSTEM_FOLDERS or stacks.ROOT.is_relative_to(source):
            return BindKind.UNKNOWN
    if not real.exists() or writes.is_on_disk(table, real):
        return BindKind.DATA
    return BindKind.NODES_OWN if _file_system(table, real) in _MEMORY_KINDS else BindKind.UNKNOWN


def _is_of_system(source: Path) -> bool:
    """Return whether `source` is a setting or a program of the node. People often bind those without `:ro`."""
    is_single_file = source.parent == Path("/etc") and not source.is_dir()
    return is_single_file or _is_below(source, (*_SETTINGS, *_PROGRAMS))


def _is_scratch(source: Path, target: str) -> bool:
    """Return whether `source` is for logs or temporary files. `/tmp/db:/var/lib/mysql` is not."""
    if str(source) in _SCRATCH or source.is_relative_to("/var/log"):
        return True
    return _is_below(source, _SCRATCH) and _is_below(Path(target), _SCRATCH)


def _is_below(path: Path, folders: Iterable[str]) -> bool:
    return any(map(path.is_relative_to, folders))


def _file_system(table: MountTable, path: Path) -> str:
    return next((entry.mount.kind for entry in reversed(table.way_to(path))), "")
