# SPDX-License-Identifier: Apache-2.0
"""While a package manager updates an application, farmd leaves it alone; afterwards it takes it back."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.updates import UPDATE_IN_PLACE
from farmd.daemon.modules.on_mirrors import updating
from farmd.daemon.modules.on_mirrors.updating import ApplicationUpdate
from farmd.mirror.datapath import package_update
from tests.support.modules.supervisor import Units, end, supervisor_maker
from tests.unit.waiting import until

make = pytest.fixture(supervisor_maker, name="make")


@pytest.mark.parametrize("package_starts_it", [False, True])
async def test_a_service_that_its_package_stops_is_started_once_and_counts_no_failure(
    make,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    package_starts_it: bool,
) -> None:
    units = Units(monkeypatch)

    supervisor = make('services = ["db"]\n[[check]]\nservice = "other"\ninterval = "50ms"\nfall = 1')
    units.running.add("other")
    update = ApplicationUpdate(supervisor, tmp_path, Mock())
    monkeypatch.setattr(supervisor.placement, "is_updated", update.is_under_way)
    await supervisor.begin()
    await until(lambda: supervisor.serving)

    package_update.begin(tmp_path, os.getpid())
    units.running.clear()
    await until(lambda: not supervisor.serving)
    await update.follow()
    assert (units.running, supervisor.machine.busy) == (set(), None)

    units.running |= {"db", "other"} if package_starts_it else {"other"}
    package_update.end(tmp_path)
    await update.follow()
    assert (supervisor.machine.busy is None) is package_starts_it
    await until(lambda: supervisor.serving)
    assert ("db" in units.running, supervisor.machine.loops.count(0.0)) == (True, 0)
    await end(supervisor)


@pytest.mark.parametrize(
    "standby", [None, {"packages": {"db": "1"}}, {"packages": {"db": "2"}, "updating": True}], ids=str
)
async def test_a_database_never_moves_to_an_older_or_unfinished_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, standby
) -> None:
    monkeypatch.setattr(updating, "installation", AsyncMock(return_value={"packages": {"db": "2"}}))
    update = ApplicationUpdate(Mock(is_paused=False), tmp_path, Mock())
    await update.refuse_move({"packages": {"db": "2"}}, "node2")

    with pytest.raises(Refused, check=UPDATE_IN_PLACE.matches):
        await update.refuse_move(standby, "node2")
