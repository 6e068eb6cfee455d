# SPDX-License-Identifier: Apache-2.0
"""The shape of `mirror.toml` for pydantic: keys, types and ranges. `reader` checks the rest."""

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
    name: str = _LEFT_OUT
    exclude: list[str] = _LEFT_OUT
    image_bytes: Annotated[int, Field(ge=0)] = _LEFT_OUT
    own_mount: bool = _LEFT_OUT
    created_with: str = _LEFT_OUT


class MirrorFile(Table):
    """All of `mirror.toml`; `farmd.config.mirror.reader.MirrorConfig` explains its keys."""

    name: str
    mirror: str
    node: int
    listen: str
    peer: str
    arbiter: str = _LEFT_OUT
    ack: str = _LEFT_OUT
    keys: FilePath | None = _LEFT_OUT
    peer_timeout_s: Annotated[float, Field(allow_inf_nan=False)] = _LEFT_OUT
    standby_timeout_s: float = _LEFT_OUT
    disk_timeout_s: float = _LEFT_OUT
    hold_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = _LEFT_OUT
    freeze_s: Annotated[float, Field(gt=0, allow_inf_nan=False)] = _LEFT_OUT
    rate_bytes_s: Annotated[int, Field(ge=0)] = _LEFT_OUT
    slowdown: Annotated[float, Field(ge=0, allow_inf_nan=False)] = _LEFT_OUT
    directory: Annotated[list[DirectoryTable], Field(min_length=1, max_length=MAX_DIRECTORIES)]
