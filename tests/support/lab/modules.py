# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_modules.py` shares with other tests."""

from __future__ import annotations

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.lab.application import PORT
from tests.lab.traffic import curl

URL = f"http://{VIP}:{PORT}/"


def answers(farm: Farm) -> set[str]:
    """Who answers 40 new clients, which miss no node by chance; also "" if one gets no answer."""
    status, said = curl(farm, "client1", *[URL] * 40, "--fail-early", "-H", "Connection: close")
    return set(said.split()) | ({""} if status else set())
