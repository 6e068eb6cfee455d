# SPDX-License-Identifier: Apache-2.0
"""A database that cannot start for minutes serves again without a person, and has its standby back."""

import pytest

from tests.sim.joint.history import formed
from tests.sim.joint.server import Third


@pytest.mark.parametrize("broken_s", [12, 130])
def test_a_database_that_starts_on_neither_node_serves_soon_after_that_has_ended(broken_s):
    with formed(0, Third.NODE) as history:
        pair = history.world.pair
        for server in pair:
            server.service.is_broken = True
        history.primary.service.end()
        history.wait(broken_s)
        for server in pair:
            server.service.is_broken = False
        history.commits(*pair, within_s=30)
        history.wait(22)

        lost = history.primary
        lost.power_off()
        history.commits(lost.other, within_s=5)


def test_a_node_that_could_not_start_its_database_stands_by_again():
    with formed(0, Third.NODE) as history:
        first = history.primary
        first.service.is_broken = True
        first.service.end()
        history.commits(first.other, within_s=10)
        first.service.is_broken = False
        history.wait(25)

        first.other.power_off()
        history.commits(first, within_s=5)
