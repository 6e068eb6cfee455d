# SPDX-License-Identifier: Apache-2.0
"""Lists what becomes of each place that a stack's containers can write, for the plan. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import PurePath

from farmd.base.phrases import listed
from farmd.modules.compose.stack import DataMount, ServiceMount, Stack


def place_lines(stack: Stack, disposable: Collection[str], replicated: Collection[str]) -> Iterator[str]:
    """Yield a line for each fate that writable places of `stack` have, with those places."""
    titles: dict[str, list[str]] = {}
    for service in stack.images:
        for mount in stack.declared_mounts(service):
            if mount["type"] in ("bind", "volume") and not mount.get("read_only"):
                fate = _fate(stack, service, mount, disposable, replicated)
                titles.setdefault(fate, []).append(DataMount(service, mount, "").title)
    layer = [name for name in disposable if name.partition(":")[0] in stack.images and ":" in name]
    titles["disposable"] = [*titles.get("disposable", ()), *layer]
    yield from (f"{fate}: {listed(list(dict.fromkeys(places)))}" for fate, places in titles.items() if places)


def _fate(
    stack: Stack, service: str, mount: ServiceMount, disposable: Collection[str], replicated: Collection[str]
) -> str:
    source = mount.get("source", "")
    name = stack.data_name(service, mount)
    if any((data.service, data.mount) == (service, mount) for data in stack.data_mounts()):
        return "mirrored"
    if source in stack.shares or (mount["type"] == "volume" and source and stack.is_remote_volume(source)):
        is_in_memory = mount["type"] == "volume" and stack.config["volumes"][source]["driver_opts"]["type"] == "tmpfs"
        return "in memory" if is_in_memory else "on a file server, which each node mounts"
    fates = {"upload folders": stack.uploads, "disposable": disposable, "kept equal by the application": replicated}
    for fate, names in fates.items():
        if any(map(PurePath(name).is_relative_to, names)):
            return fate
    return "each node's own, as sockets, logs and temporary files are"
