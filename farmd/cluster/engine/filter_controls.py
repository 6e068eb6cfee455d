# SPDX-License-Identifier: Apache-2.0
"""The engine's handles for changing the kernel filter. A witness has no filter."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Self

from farmd.base.clock import boot_ns, refuse_time_namespace
from farmd.config.farm.values import FarmConfig
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.buckets import BitmapOf, bitmap_of
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import MAX_GROUPS

if TYPE_CHECKING:
    from farmd.cluster.filter.bitmaps import KernelBitmaps
    from farmd.cluster.filter.generations import Generations
    from farmd.cluster.filter.guard import KernelGuard
    from farmd.cluster.filter.routes import KernelRoutes
    from farmd.cluster.filter.syns import KernelSyns


@dataclass(frozen=True, slots=True)
class FilterControls:
    """The engine's handles on the filter. A witness has none; behind a load balancer a fence needs the lease."""

    bitmaps: KernelBitmaps | None = None
    tables: Generations | None = None
    syns: KernelSyns | None = None
    guard: KernelGuard | None = None
    routes: KernelRoutes | None = None
    bitmap_of: BitmapOf = bitmap_of
    """Computes a node's bitmap from an owner map. With a filter, this is the faster version in C."""
    put_in_place: Callable[[], None] = lambda: None
    """Attach the filter if it still waits (`filter.waiting`). Call it once it has our bitmaps and lease."""
    nat: Callable[[], None] | None = None
    """Keeps telling the filter which connections NAT passes on here; never returns."""
    is_unpinned: Callable[[int], bool] = lambda _: False
    """Whether the interface with this index has lost its filter's pin, and so its filter. To ask the link itself, the
    engine would have to wait for the kernel's lock on all interfaces, and might miss its lease."""
    is_displaced: Callable[[], bool] = lambda: False
    """Whether this filter is gone, and farmd has loaded a new one. Only the next engine can write to that one."""

    @classmethod
    def open(cls, config: FarmConfig) -> Self:
        """Open the maps of the filter that farmd has pinned, and return the controls for them.

        If `config` uses no filter, they are empty, except for the lease of a fence. Raises KernelError if `config`
        needs a filter and there is none.
        """
        if not config.filters:
            return cls._of_lone_fence(config) if config.me.role is Role.NODE else cls()
        from farmd.cluster.engine.nat import watch_for_ever
        from farmd.cluster.filter import bitmaps, links, waiting
        from farmd.cluster.filter.generations import Generations
        from farmd.cluster.filter.guard import KernelGuard
        from farmd.cluster.filter.routes import KernelRoutes
        from farmd.cluster.filter.syns import KernelSyns

        refuse_time_namespace()
        pin_dir = waiting.newest_pin_dir(config.pin_dir)
        return cls(
            bitmaps=bitmaps.KernelBitmaps(pin_dir),
            tables=Generations.open(pin_dir),
            syns=KernelSyns(pin_dir),
            guard=KernelGuard(pin_dir),
            routes=KernelRoutes(pin_dir),
            bitmap_of=bitmaps.bitmap_of,
            put_in_place=partial(waiting.put_in_place, config.pin_dir, waiting.bitmaps_map_id(pin_dir)),
            nat=partial(watch_for_ever, config),
            is_unpinned=lambda ifindex: not links.is_pinned(config.pin_dir, ifindex),
            is_displaced=partial(waiting.is_displaced, config.pin_dir),
        )

    @classmethod
    def _of_lone_fence(cls, config: FarmConfig) -> Self:
        """Open the controls of a fence without a filter (`filter.lone_fence`); empty if farmd has loaded none."""
        from farmd.cluster.filter import bitmaps, lone_fence, waiting

        pin_dir = waiting.newest_pin_dir(config.pin_dir)
        if not lone_fence.is_pinned_in(pin_dir):
            return cls()
        put_in_place = partial(waiting.put_in_place, config.pin_dir, waiting.bitmaps_map_id(pin_dir))
        return cls(bitmaps=bitmaps.KernelBitmaps(pin_dir), put_in_place=put_in_place)


class FilterWriter:
    """Writes bitmaps and lease into the filter, and remembers what it wrote. A new filter accepts nothing."""

    def __init__(self, kernel: KernelBitmaps | None) -> None:
        """Prepare to write into the filter's maps `kernel`. With None, as on a witness, writes are only remembered."""
        self._kernel = kernel
        self.bitmaps: list[Bitmaps] = [CLOSED] * MAX_GROUPS
        """The bitmaps that were written last, by group."""
        self.deadline_ns = 0

    def write(self, bitmaps: tuple[Bitmaps, ...]) -> None:
        """Write `bitmaps`, one for each group, into the filter. Groups beyond the tuple's end accept nothing."""
        for group, wanted in enumerate((*bitmaps, *(CLOSED for _ in range(MAX_GROUPS - len(bitmaps))))):
            if self._kernel is not None and wanted != self.bitmaps[group]:
                self._kernel.write(group, wanted)
            self.bitmaps[group] = wanted

    def renew(self, deadline_ns: int) -> None:
        """Renew the lease: the filter accepts packets until `deadline_ns` (CLOCK_BOOTTIME). 0 ends it at once."""
        if self._kernel is not None:
            self._kernel.renew(deadline_ns)
        self.deadline_ns = deadline_ns

    def has_lease(self) -> bool:
        """Return whether the lease that was written last is still running."""
        return self.deadline_ns > boot_ns()

    def close(self) -> None:
        """Make the filter accept nothing, whatever an earlier engine wrote there.

        The lease ends first, because that closes all buckets at once.
        """
        self.renew(0)
        for group in range(len(self.bitmaps)):
            if self._kernel is not None:
                self._kernel.write(group, CLOSED)
            self.bitmaps[group] = CLOSED
