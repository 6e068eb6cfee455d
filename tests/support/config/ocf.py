# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_ocf.py` shares with other tests."""

from __future__ import annotations

from farmd.model.module_options import ReadyOptions
from farmd.modules.templates import catalogue


def hetzner_template(vip: str, port: int, endpoint: str) -> str:
    """What `module add hetzner` writes, for a stand-in."""
    entry = next(entry for entry in catalogue.entries() if entry.name == "hetzner")
    return (
        catalogue._floating_plan(entry, ReadyOptions(vip, ports=(f"{port}/tcp",))).text + f'endpoint = "{endpoint}"\n'
    )
