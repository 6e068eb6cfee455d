# SPDX-License-Identifier: Apache-2.0
"""A module that is made from a `farm-app.toml`."""

from __future__ import annotations

from farmd.config.module.values import ModuleConfig
from farmd.modules.apps import layout
from farmd.modules.kinds.workload import Workload


class ApplicationWorkload(Workload):
    """The web process, or the workers and timers, of the application `name`. It has no standby."""

    def __init__(self, config: ModuleConfig, name: str) -> None:
        super().__init__(config)
        self.unit_prefix = layout.unit(name, "")
        self.more_units = [f"{self.unit_prefix}*"]
