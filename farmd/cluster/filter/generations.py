# SPDX-License-Identifier: Apache-2.0
"""The filter's two sets of tables. One is active; the other is written ahead, so that a switch is atomic."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import Self

from farmd.base.findings.catalogue.interfaces import FILTER_LACKS_TABLES
from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, open_pin
from farmd.model.cluster.view import NO_CONFIG, ConfigId

_BYTES = int(ffi.sizeof("struct farm_table"))
_PLACES_AT, _PLACES_END = (int(ffi.offsetof("struct farm_table", name)) for name in ("interfaces", "ipv4_vips"))
_CONFIG_ID_AT = int(ffi.offsetof("struct farm_table", "config_id"))

_LISTENED = int(ffi.offsetof("struct farm_guard", "listened"))


class Generations:
    """The two sets of tables of a loaded filter. The daemon writes them, and the engine decides when to switch."""

    def __init__(self, active: Map, tables: Map, guard: Map) -> None:
        self._active = active.memory()
        self._tables = tables.memory()
        self._guard = guard.memory()

    @classmethod
    def open(cls, pin_dir: Path) -> Self:
        """Open the tables of the filter pinned in `pin_dir`. Raises KernelError if no filter is pinned there."""
        with (
            open_pin(Map, pin_dir / "active") as active,
            open_pin(Map, pin_dir / "tables") as tables,
            open_pin(Map, pin_dir / "guard") as guard,
        ):
            return cls(active, tables, guard)

    @property
    def active(self) -> ConfigId:
        """The id of the configuration that the filter uses; NO_CONFIG before the first was published."""
        return self._config_id(self.number())

    def stage(self, table: bytes) -> None:
        """Write `table`, from `farmd.cluster.filter.tables.encode`, into the inactive generation."""
        # The filter may still read the generation that we are about to write, if it was left just now.
        if lib.farm_rcu_barrier() < 0:
            time.sleep(0.1)  # kernels with nohz_full refuse; an XDP run takes microseconds
        other = 1 - self.number()
        self._tables[other * _BYTES : (other + 1) * _BYTES] = table

    def update_interfaces(self, table: bytes) -> None:
        """Copy the interfaces from the encoded `table` into both sets of tables.

        Attach the filter to a new interface only after that.
        """
        for start in (0, _BYTES):
            self._tables[start + _PLACES_AT : start + _PLACES_END] = table[_PLACES_AT:_PLACES_END]

    def publish(self, config_id: ConfigId, listened: Collection[int] = ()) -> None:
        """Switch the filter atomically to the tables of `config_id`. Raises KernelError if no generation has them.

        `listened` has the indices of the rules for which an application has listened on this node (`set_listened`). If
        both generations have `config_id`, the inactive one is the newer.
        """
        other = 1 - self.number()
        if self._config_id(other) == config_id != NO_CONFIG:
            before = self.active
            with ffi.from_buffer("uint32_t[]", self._active, require_writable=True) as generation:
                lib.farm_publish(generation, other)
            if before != config_id:  # Rules may have other numbers now.
                self._guard[_LISTENED:] = bytes(rule in listened for rule in range(len(self._guard) - _LISTENED))
        elif self.active != config_id:
            raise FILTER_LACKS_TABLES.error(config_id=f"{config_id:016x}")

    def set_listened(self, rule: int, listened: bool) -> None:
        """Record whether an application has listened on this node for `rule`.

        Only then does the filter treat a missing listener as a failure.
        """
        self._guard[_LISTENED + rule] = listened

    def has(self, config_id: ConfigId) -> bool:
        """Return whether either generation has the tables of `config_id`."""
        return bool(self.holding(config_id))

    def holding(self, config_id: ConfigId) -> list[int]:
        """Return the numbers of the generations that have the tables of `config_id`."""
        return [generation for generation in (0, 1) if self._config_id(generation) == config_id]

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        self._active.close()
        self._tables.close()
        self._guard.close()

    def number(self) -> int:
        """Return the number of the active generation of tables: 0 or 1."""
        return int.from_bytes(self._active[:4], "little")

    def _config_id(self, generation: int) -> ConfigId:
        offset = generation * _BYTES + _CONFIG_ID_AT
        return ConfigId(int.from_bytes(self._tables[offset : offset + 8], "little"))
