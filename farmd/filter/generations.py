# SPDX-License-Identifier: Apache-2.0
"""The filter's two sets of tables. Packets go by one; the other is written ahead, so that a change is one store."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import Self

from farmd.filter._libbpf import ffi, lib
from farmd.filter.kernel import Map, open_pin
from farmd.findings.catalogue.interfaces import FILTER_LACKS_TABLES
from farmd.model.view import NO_CONFIG, ConfigId

_BYTES = int(ffi.sizeof("struct farm_table"))
_PLACES_AT, _PLACES_END = (int(ffi.offsetof("struct farm_table", name)) for name in ("interfaces", "ipv4_vips"))
_CONFIG_ID_AT = int(ffi.offsetof("struct farm_table", "config_id"))

_LISTENED = int(ffi.offsetof("struct farm_guard", "listened"))


class Generations:
    """The tables of a loaded filter. The daemon writes them, the engine says from when on packets go by them."""

    def __init__(self, active: Map, tables: Map, guard: Map) -> None:
        self._active = active.memory()
        self._tables = tables.memory()
        self._guard = guard.memory()

    @classmethod
    def open(cls, pin_dir: Path) -> Self:
        """Those of the filter that `Filter.attach` pinned. Raises KernelError if there is none."""
        with (
            open_pin(Map, pin_dir / "active") as active,
            open_pin(Map, pin_dir / "tables") as tables,
            open_pin(Map, pin_dir / "guard") as guard,
        ):
            return cls(active, tables, guard)

    @property
    def active(self) -> ConfigId:
        """The configuration that the filter uses; NO_CONFIG before there was any."""
        return self._config_id(self.number())

    def stage(self, table: bytes) -> None:
        """Write tables (`farmd.filter.tables.encode`) where the filter does not read."""
        # The filter may still read the generation that we are about to write, if it was left just now.
        if lib.farm_rcu_barrier() < 0:
            time.sleep(0.1)  # kernels with nohz_full refuse; an XDP run takes microseconds
        other = 1 - self.number()
        self._tables[other * _BYTES : (other + 1) * _BYTES] = table

    def update_interfaces(self, table: bytes) -> None:
        """Write this host's interfaces into both sets of tables. Attach a new interface only after that."""
        for start in (0, _BYTES):
            self._tables[start + _PLACES_AT : start + _PLACES_END] = table[_PLACES_AT:_PLACES_END]

    def publish(self, config_id: ConfigId, listened: Collection[int] = ()) -> None:
        """Let the filter use the tables of `config_id`, for every packet at once. Raises KernelError if it has none.

        `listened`: the indices of its rules for which an application has listened here (`set_listened`). If both
        generations have `config_id`, the inactive one is the newer.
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
        """Note whether an application has listened here for this rule: only then can the filter miss it."""
        self._guard[_LISTENED + rule] = listened

    def has(self, config_id: ConfigId) -> bool:
        """Whether there are tables of `config_id`."""
        return bool(self.holding(config_id))

    def holding(self, config_id: ConfigId) -> list[int]:
        """The generations that have the tables of `config_id`."""
        return [generation for generation in (0, 1) if self._config_id(generation) == config_id]

    def close(self) -> None:
        """Let go of the filter, which goes on as it is."""
        self._active.close()
        self._tables.close()
        self._guard.close()

    def number(self) -> int:
        """The generation that the filter uses: 0 or 1."""
        return int.from_bytes(self._active[:4], "little")

    def _config_id(self, generation: int) -> ConfigId:
        at = generation * _BYTES + _CONFIG_ID_AT
        return ConfigId(int.from_bytes(self._tables[at : at + 8], "little"))
