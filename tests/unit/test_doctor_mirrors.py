# SPDX-License-Identifier: Apache-2.0
"""Which mirrors the doctor examines."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.doctor import ask_farm, examine


@pytest.mark.parametrize("is_module_wanted", [True, False])
def test_a_mirror_that_never_started_counts_if_its_module_should_run(
    monkeypatch: pytest.MonkeyPatch, *, is_module_wanted: bool
) -> None:
    mirror = {"name": "db", "role": "stopped", "wanted": False, "serving": False, "in_sync": False, "why": "it is off"}
    client = Mock()
    client.status().data = {"mirrors": [mirror], "modules": [{"name": "db", "wanted": is_module_wanted}]}
    monkeypatch.setattr(ask_farm, "Client", lambda *_: client)

    found = list(examine.mirrors(Path("api.sock")))

    assert ["mirror db: it is off" in str(each) for each in found] == [True] * is_module_wanted
