# SPDX-License-Identifier: Apache-2.0
"""Where a service has its settings."""

from __future__ import annotations

from pathlib import Path

_ETC = Path("/etc")


def own_folder(unit: str) -> str:
    """The folder in /etc that is named after `unit`, or "". The instances of a template would share theirs."""
    name = unit.removesuffix(".service")
    folders = [_ETC / one for one in (name, name.removesuffix("-server"), name.removesuffix("d")) if one]
    return next((str(folder) for folder in folders if folder.is_dir() and "@" not in name), "")
