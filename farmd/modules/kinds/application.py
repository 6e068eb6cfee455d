# SPDX-License-Identifier: Apache-2.0
"""A module that is made from a `farm-app.toml`."""

from __future__ import annotations

import asyncio
import os

from farmd.config.module.values import ModuleConfig
from farmd.host import systemd
from farmd.modules.apps import layout
from farmd.modules.kinds.workload import Workload


class ApplicationWorkload(Workload):
    """The web process, or the workers and timers, of the application `name`. On a mirror it is all of them."""

    def __init__(self, config: ModuleConfig, name: str) -> None:
        super().__init__(config)
        self.unit_prefix = layout.unit(name, "")
        self.more_units = [f"{self.unit_prefix}*"]
        self.data_owner = layout.user(name) if config.pair else ""
        self._name = name
        if config.application:
            self.first_answer_s = max(self.first_answer_s, config.application.start_timeout_s)

    async def has_release(self, of_primary: str | None) -> bool:
        """Return whether the primary serves, and this standby has prepared a release and is preparing no other."""
        if of_primary is None or not await asyncio.to_thread(os.path.exists, layout.prepared_mark(self._name)):
            return False
        return not (await systemd.show(layout.prepare_unit(self._name))).runs
