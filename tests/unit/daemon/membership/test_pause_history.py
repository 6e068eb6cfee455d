# SPDX-License-Identifier: Apache-2.0
"""The longest pauses outlast farmd, and are forgotten after a month."""

from dataclasses import replace
from datetime import date
from unittest.mock import AsyncMock

from farmd.cluster.engine.longest_pauses import SeenPauses
from farmd.daemon.membership.pause_history import PauseHistory, with_seen
from tests.unit import farms

MS = 1_000_000


async def shown_by_a_new_farmd(folder, seen):
    history = PauseHistory(replace(farms.config(), state_dir=folder), AsyncMock(return_value=seen))
    await history.poll()
    return (await history.show()).data[0]


async def test_the_next_farmd_goes_on_with_the_record(tmp_path):
    (tmp_path / "pauses.json").write_text('{"damaged": [1]}')
    await shown_by_a_new_farmd(tmp_path, SeenPauses(10_000 * MS, 40 * MS, 2 * MS))
    shown = await shown_by_a_new_farmd(tmp_path, SeenPauses(5000 * MS, MS, 7 * MS + 1))
    assert shown["observed_seconds"] == 15
    assert (shown["engine_pause"]["milliseconds"], shown["heartbeat_delay"]["milliseconds"]) == (40, 8)


def test_a_pause_is_forgotten_after_thirty_days():
    calm = SeenPauses(1, 0, 0)
    days = with_seen({}, date(2030, 1, 1), SeenPauses(1, 900, 900))
    assert date(2030, 1, 1) in with_seen(days, date(2030, 1, 30), calm)
    assert with_seen(days, date(2030, 1, 31), calm) == {date(2030, 1, 31): calm}
