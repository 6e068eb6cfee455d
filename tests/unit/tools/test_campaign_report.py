# SPDX-License-Identifier: Apache-2.0
"""The last line of a campaign of failovers, which people quote."""

from __future__ import annotations

import pytest

from tests.servers.campaign import Turn, report


@pytest.mark.parametrize(
    ("failed_rounds", "end"), [(0, "70 acknowledged commits, 0 lost"), (1, "FAILED: 1 further round, see above")]
)
def test_only_a_campaign_without_a_failure_says_that_nothing_was_lost(
    capsys: pytest.CaptureFixture[str], failed_rounds: int, end: str
) -> None:
    report([Turn("power", "node1", "node2", 0.8, 70, ())], failed_rounds)
    said = capsys.readouterr().out
    assert said.endswith(f"{end}\n")
    assert ("0 lost" in said) is not bool(failed_rounds)
