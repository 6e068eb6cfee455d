# SPDX-License-Identifier: Apache-2.0
"""The data path with a defect: the thread that keeps the log dies of the first file that is called "deadly"."""

from __future__ import annotations

from farmd.mirror.activitylog import log_manager
from farmd.mirror.datapath.filesystem import DataEvent
from farmd.mirror.node.worker import main

_apply = log_manager.LogManager._apply


def _die(keeper: log_manager.LogManager, event: DataEvent) -> bool:
    if event.name == b"deadly":
        raise AssertionError("a defect")
    return _apply(keeper, event)


if __name__ == "__main__":
    log_manager.LogManager._apply = _die  # type: ignore
    main()
