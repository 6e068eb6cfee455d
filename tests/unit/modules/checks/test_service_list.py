# SPDX-License-Identifier: Apache-2.0
"""The checks of running services share one question to systemd, and still notice a stop at their next poll."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from farmd.host import systemd
from farmd.modules.checks import service
from farmd.modules.checks.probe import CheckFailed
from tests.support.modules.supervisor import Units

NAMES = [f"app{number}" for number in range(20)]


async def test_calm_services_cost_one_list_and_a_stopped_one_is_asked_for_itself(monkeypatch):
    units = Units(monkeypatch, *NAMES)
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "show", show := AsyncMock(side_effect=units.show))
    monkeypatch.setattr(systemd, "running", listing := AsyncMock(side_effect=lambda: list(units.running)))
    checks = [service.ServiceCheck(name) for name in NAMES]
    await asyncio.gather(*(check.poll() for check in checks))
    show.reset_mock()
    units.running.remove("app3")

    results = await asyncio.gather(*(check.poll() for check in checks), return_exceptions=True)

    assert [name for name, result in zip(NAMES, results, strict=True) if isinstance(result, CheckFailed)] == ["app3"]
    assert (listing.await_count, show.await_count) == (1, 1)

    units.running.remove("app4")
    checks[4].expire()
    with pytest.raises(CheckFailed):
        await checks[4].poll()
