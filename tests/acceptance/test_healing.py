# SPDX-License-Identifier: Apache-2.0
"""The main path of healing. `python -m tests.servers.healing` has all faults."""

import pytest

from tests.servers import healing
from tests.servers.healing import Fault

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]


def test_a_shop_heals_after_its_primary_loses_large_frames_runs_out_of_processes_and_is_gone(package):
    faults = [
        Fault("frames", 1400, "primary", 20),
        Fault("processes", "", "primary", 10),
        Fault("gone", "", "primary", 0),
    ]

    outcomes = list(healing.run(faults, package))

    assert [outcome for outcome in outcomes if outcome.wrongs] == []
    assert all(outcome.red_s is not None for outcome in outcomes), outcomes
