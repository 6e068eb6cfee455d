# SPDX-License-Identifier: Apache-2.0
"""A new filter that waits to replace a filter whose maps have a different layout.

The new filter needs maps of its own, in which no bucket is open yet. So the daemon pins it beside the old filter, which
goes on. The next engine writes bitmaps and lease into the new filter, and then puts it in place.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from farmd.base.findings.catalogue.interfaces import FILTER_OVERTAKEN
from farmd.cluster.filter import fence, links
from farmd.cluster.filter.kernel import Map, Program

IMAGE = "image"
"""The name of a dangling symbolic link. Its text is the digest of the file from which the programs were loaded."""


def folder(pin_dir: Path) -> Path:
    """Return the directory in which a new filter is pinned while it waits to replace the active one."""
    return pin_dir / "next"


def newest_pin_dir(pin_dir: Path) -> Path:
    """Return the pin directory that an engine should write to: the waiting filter's if any, else `pin_dir`."""
    return folder(pin_dir) if folder(pin_dir).is_dir() else pin_dir


def is_displaced(pin_dir: Path) -> bool:
    """Return whether a new filter waits although the old filter's pins are gone.

    No packet is then accepted until the new filter is in place.
    """
    return folder(pin_dir).is_dir() and not (pin_dir / "planes").exists()


def bitmaps_map_id(pins: Path) -> int:
    """Return the kernel's id of the bitmaps map pinned in `pins`. Raises FileNotFoundError or KernelError."""
    with Map.get(pins / "planes") as bitmaps:
        return bitmaps.number()


def put_in_place(pin_dir: Path, number: int) -> None:
    """Replace the active filter with the waiting one, if any. No frame passes unfiltered meanwhile.

    `number` is the `bitmaps_map_id` of the maps that the caller has filled.
    Raises KernelError, also if another filter waits now.
    """
    if not folder(pin_dir).is_dir():
        return
    if bitmaps_map_id(folder(pin_dir)) != number:
        raise FILTER_OVERTAKEN.error()
    _copy_macs(pin_dir)
    with Program.get(folder(pin_dir) / "fence") as guard:
        for ifindex in fence.filtered_ifindexes(pin_dir):  # Behind a load balancer there is no filter.
            with Program.get(folder(pin_dir) / "filter") as xdp, Program.get(folder(pin_dir) / "filter_tc") as tc:
                if links.update(links.FilterPrograms(xdp, tc), pin_dir, ifindex):
                    fence.attach_fence(guard, ifindex, pin_dir)
        fence.attach_to_marked(guard, pin_dir)
    (pin_dir / IMAGE).unlink(missing_ok=True)
    # Move `active` last: it names the maps' layout, so after a crash before that the next farmd makes fresh maps.
    for pin in sorted(folder(pin_dir).iterdir(), key=lambda pin: pin.name in ("active", IMAGE)):
        pin.replace(pin_dir / pin.name)
    folder(pin_dir).rmdir()


def _copy_macs(pin_dir: Path) -> None:
    """Copy the other nodes' MAC addresses to the waiting filter, which forwards no packet without them."""
    with suppress(FileNotFoundError), Map.get(pin_dir / "macs") as old, Map.get(folder(pin_dir) / "macs") as new:
        if old.shape() == new.shape():
            new.write(0, old.read(0, old.shape().value_size))


def forget(pin_dir: Path) -> None:
    """Remove the pins of a waiting filter. Does nothing if no filter waits."""
    if folder(pin_dir).is_dir():
        for pin in folder(pin_dir).iterdir():
            pin.unlink()
        folder(pin_dir).rmdir()
