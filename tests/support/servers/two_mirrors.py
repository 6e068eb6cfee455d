# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_two_mirrors.py` shares with other tests."""

from __future__ import annotations

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from tests.servers.database import PAIR


def wait_in_sync(lab: Lab, name: str) -> None:
    def is_so() -> bool:
        modules = [lab.api(node).module(name).data for node in PAIR]
        return {module["state"] for module in modules if module["readiness"] == "Ready"} == {"PRIM", "SECOND"}

    Farm(lab).wait(f"{name} is in sync", is_so, seconds=120)
