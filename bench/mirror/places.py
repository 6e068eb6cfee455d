# SPDX-License-Identifier: Apache-2.0
"""Where the mirror's benches write to: disks, and plain or mirrored directories on them."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.mirror.support.certificates import make_credentials
from tests.mirror.support.far_link import connected_far
from tests.mirror.support.pair import Pair

MIB = 1 << 20


@dataclass(frozen=True)
class Place:
    """A directory to write to, and the engines (process ids) that work for it."""

    folder: Path
    engines: tuple[int, ...] = ()
    await_acks: Callable[[], None] = field(default=lambda: None)


@contextmanager
def disk(folder: Path, name: str, size: str) -> Iterator[Path]:
    """An ext4 of its own on a loop device."""
    image, point = folder / f"{name}.img", folder / name
    point.mkdir()
    subprocess.run(["truncate", "-s", size, image], check=True)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, point], check=True)
    try:
        yield point
    finally:
        subprocess.run(["umount", "-l", point], check=False)


@contextmanager
def place(
    case: str, disks: tuple[Path, Path], seed: Path | None = None, link: tuple[str, str] | None = None
) -> Iterator[Place]:
    """The directory of one case: bare, standby, mounted alone, strict, barrier, async, or one with `, TLS`.

    `seed` is in it, at both ends, before it is mounted. `link`: the addresses of `reflecting`.
    """
    name = case.replace(", ", "-").replace("/", "").replace(" ", "-")
    ours, theirs = (each / name for each in disks)
    for each in (ours, theirs):
        each.mkdir(mode=0o755)
    if case.startswith(("bare", "standby")):
        plant(seed, ours)
        yield Place(ours)
        return
    ack = case.split(",")[0] if case != "mounted alone" else "strict"
    unmounted = Pair(ours, theirs, ack=ack)
    plant(seed, unmounted.backing)
    plant(seed, unmounted.copy)
    with unmounted as pair:
        if case != "mounted alone":
            pair.join(
                make_credentials(pair.base / "keys") if case.endswith("TLS") else None, link and connected_far(*link)
            )
        engines = (pair.primary.process.pid, pair.secondary.process.pid)
        yield Place(pair.mount, engines, pair.await_acks if case != "mounted alone" else lambda: None)


def plant(seed: Path | None, folder: Path) -> None:
    """Copy what `seed` has into `folder`."""
    if seed is not None:
        subprocess.run(["cp", "-a", f"{seed}/.", folder], check=True)
