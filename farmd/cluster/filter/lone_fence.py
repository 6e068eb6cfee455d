# SPDX-License-Identifier: Apache-2.0
"""The fence without the filter, for a database behind a load balancer: it goes by lease and control groups alone.

A new fence always waits (`farmd.cluster.filter.waiting`) until an engine puts it in place. So no fence is ever attached
whose lease nobody renews.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from farmd.cluster.filter import bpffs, fence, waiting
from farmd.cluster.filter.control import FENCE_PROGRAMS, OBJECT, purge
from farmd.cluster.filter.kernel import Map, Program, load, open_pin


class LoneFence:
    """The fence of a node that has no filter. It stays attached when this process ends."""

    def __init__(self, pin_dir: Path, ifindexes: Collection[int]) -> None:
        """Reuse the fence that is pinned in `pin_dir`, or load a new one, for the interfaces `ifindexes`.

        A filter that is pinned there is removed first. A newly loaded fence is attached only when an engine puts it in
        place. Raises KernelError, OSError.
        """
        if fence.filtered_ifindexes(pin_dir):
            purge(pin_dir)  # The filter of another delivery.
        bpffs.prepare(pin_dir)
        waiting.forget(pin_dir)
        image, mark = f"fence-{hashlib.sha256(OBJECT.read_bytes()).hexdigest()}", pin_dir / waiting.IMAGE
        self._pin_dir = pin_dir
        self.fresh_maps = not mark.is_symlink() or str(mark.readlink()) != image
        """Whether the fence was loaded anew. A running engine then has to hand over to one that opens the new maps."""
        if self.fresh_maps:
            _load(pin_dir, image)
        self._table = open_pin(Map, waiting.newest_pin_dir(pin_dir) / "fenced")
        self.follow(ifindexes)

    def follow(self, ifindexes: Collection[int]) -> None:
        """Mark exactly the interfaces `ifindexes` for the fence, and detach it from those marked before.

        The fence is attached to them at once, unless a new fence still waits for its engine. Raises KernelError,
        OSError.
        """
        fence.mark_fence_only(self._pin_dir, ifindexes)
        if waiting.newest_pin_dir(self._pin_dir) == self._pin_dir:
            with open_pin(Program, self._pin_dir / "fence") as program:
                fence.attach_to_marked(program, self._pin_dir)

    def fence_applications(self, programs: fence.LocalPrograms) -> None:
        """Tell the fence the control groups of this server's applications, checks and farmd."""
        fence.write_local_programs(self._table, programs)


def is_pinned_in(pins: Path) -> bool:
    """Return whether the folder `pins` has a pinned fence without a filter. False if it cannot be read."""
    return os.path.exists(pins / "fence") and not os.path.exists(pins / "filter")


def is_fully_attached(pins: Path) -> bool:
    """Return whether `pins` has a fence without a filter, and that fence is attached to all its interfaces."""
    return is_pinned_in(pins) and not fence.interfaces_missing_fence(pins)


def _load(pin_dir: Path, image: str) -> None:
    """Load a new fence, check that the kernel can attach it, and pin it as waiting, with the digest `image`."""
    folder = waiting.folder(pin_dir)
    with closing(load(OBJECT, {}, FENCE_PROGRAMS)) as loaded:
        # A kernel that cannot attach it must say so now: the engine would end at that. The empty fence drops nothing.
        fence.attach_fence(loaded.programs["farm_fence"], fence.LOOPBACK, pin_dir)
        fence.detach_fence(fence.LOOPBACK, pin_dir)
        folder.mkdir(mode=0o700)
        for name in ("planes", "fenced", "lease"):
            loaded.maps[f"farm_{name}"].pin(folder / name)
        for name in ("fence", "renew"):
            loaded.programs[f"farm_{name}"].pin(folder / name)
        (folder / waiting.IMAGE).symlink_to(image)
