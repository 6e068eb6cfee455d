# SPDX-License-Identifier: Apache-2.0
"""A resync beside an application that writes. `bench.mirror.throttle` measures what the application gains."""

from __future__ import annotations

import pytest

from bench.mirror.throttle import SLOWDOWN, beside_failback, beside_verify

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(600)]


@pytest.mark.parametrize("beside", [beside_verify, beside_failback])
@pytest.mark.rotates(1)
def test_the_throttle_limits_the_rate_unless_it_is_switched_off(beside) -> None:
    assert beside("tho", 0).paces == []
    paces = beside("tht", SLOWDOWN).paces
    assert any(pace["rate_bytes_s"] for pace in paces), f"it was never limited: {paces}"
