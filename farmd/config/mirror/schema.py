# SPDX-License-Identifier: Apache-2.0
"""The shape of `mirror.toml` for pydantic: keys, types and ranges. `reader` checks the rest.

The docstrings of the keys are the reference: see `farmd.config.keys`.
"""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from farmd.config.farm.schema import FilePath, Table

MAX_DIRECTORIES = 32
_LEFT_OUT: Any = None
"""Marks a key that may be left out. Its default stands in `MirrorConfig` or `Directory`."""


class DirectoryTable(Table):
    """`[[directory]]`: what is replicated."""

    path: FilePath
    """Its path, which may differ between the nodes. Cannot be changed."""
    name: str = _LEFT_OUT
    """With several directories: its name, the same on both nodes. Default: the path's last part."""
    exclude: list[str] = _LEFT_OUT
    """Patterns of files that stay on their node; the same on both nodes."""
    image_bytes: Annotated[int, Field(ge=0)] = _LEFT_OUT
    """The size of the image, for the first directory only; 0 for none."""
    own_mount: bool = _LEFT_OUT
    """Written by farmd: the directory is a mount point, so the mirror does not start while nothing is mounted there."""
    created_with: str = _LEFT_OUT
    """Written by farmd: identifies the directory, so that a replaced one is noticed."""


class MirrorFile(Table):
    """`farmctl mirror create` writes `/var/lib/farmd/mirrors/NAME/mirror.toml`. A running mirror adopts a new `listen`,
    `peer`, `arbiter`, `ack`, `standby_timeout_s` or `disk_timeout_s`; other keys count from its next start. Do not edit
    the file of a module's mirror: farmd overwrites it.
    """

    name: str
    """The mirror's name."""
    mirror: str
    """Its id: 32 hexadecimal digits, the same on both nodes."""
    node: int
    """Which node of the mirror this is: 1 or 2."""
    listen: str
    """This node's `HOST:PORT`."""
    peer: str
    """The other node's `HOST:PORT`."""
    arbiter: str = _LEFT_OUT
    """The tiebreaker: `operator`, `witness:HOST:PORT`, `file:/PATH`, `https://HOST/BUCKET` or `etcd://HOST:2379`."""
    ack: str = _LEFT_OUT
    """What waits for the standby. `"strict"`: write, fsync and rename. `"barrier"`: fsync and rename. `"async"`:
    nothing. Give both nodes the same."""
    keys: FilePath | None = _LEFT_OUT
    """The directory from `farmctl mirror keygen`. Without it nothing is encrypted or authenticated."""
    peer_timeout_s: Annotated[float, Field(allow_inf_nan=False)] = _LEFT_OUT
    """A peer that is silent for this many seconds is lost; at least 1."""
    standby_timeout_s: float = _LEFT_OUT
    """The primary runs degraded when the standby's disk or link has held up a write for this many seconds. At the
    latest it does so after `peer_timeout_s` of silence, or 3 times that for a disk. Default: 0.4 times
    `peer_timeout_s`, at least 2."""
    disk_timeout_s: float = _LEFT_OUT
    """The primary hands over when its disk has hung for this many seconds. Default: 6 times `peer_timeout_s`."""
    hold_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = _LEFT_OUT
    """A primary steps down when neither its peer nor the tiebreaker has answered for this many seconds."""
    freeze_s: Annotated[float, Field(gt=0, allow_inf_nan=False)] = _LEFT_OUT
    """How many seconds a resync or a verify may freeze writes. A full resync doubles this for each new try, three times
    at most."""
    rate_bytes_s: Annotated[int, Field(ge=0)] = _LEFT_OUT
    """The most bytes per second that a resync sends; 0 for no limit."""
    slowdown: Annotated[float, Field(ge=0, allow_inf_nan=False)] = _LEFT_OUT
    """A resync or verify slows down when writes take this many times as long as without it; 0 for never."""
    directory: Annotated[list[DirectoryTable], Field(min_length=1, max_length=MAX_DIRECTORIES)]
    """One table for each replicated directory. They may not lie inside one another."""
