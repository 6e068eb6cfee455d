# SPDX-License-Identifier: Apache-2.0
"""A command to a module is checked and planned before its supervisor, a stand-in here, hears of it."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.findings.catalogue.module_commands import MODULE_NOT_APPLIED
from farmd.base.findings.consent import require_consent
from farmd.daemon.modules.manager import ModuleManager
from farmd.model.changes import CHANGES
from farmd.model.plans import Consent
from tests.raising import raises_kind
from tests.unit import farms

ROWS = ("start", "stop", "stop-force", "restart", "restart-full", "pause", "resume", "boot-on", "boot-off", "boot-auto")


@pytest.fixture
def daemon():
    return MagicMock()


@pytest.fixture
def host(daemon):
    host = ModuleManager(
        farms.config(), AsyncMock(), MagicMock(), MagicMock(), daemon, AsyncMock(), None, Path(), MagicMock()
    )
    host.supervisors = {"db": MagicMock()}
    host.supervisors["db"].config.name = "db"
    return host


@pytest.mark.parametrize("row", ROWS)
async def test_an_everyday_command_needs_no_consent_and_only_its_run_acts(host, daemon, row):
    verb, supervisor = CHANGES[row].fixed["verb"], host.supervisors["db"]

    def actions():
        return supervisor.command.call_count + supervisor.pause.call_count + supervisor.set_at_boot.call_count

    prepared = await host.prepare("db", verb, "")
    require_consent(prepared.plan, Consent())
    assert [(step.code, step.node) for step in prepared.plan.steps] == [(verb, "node1")]
    assert (actions(), daemon.emit.call_count) == (0, 0)
    await prepared.run()
    assert (actions(), daemon.emit.call_count) == (1, 1)


async def test_the_plan_to_stop_a_primary_says_that_the_application_goes_on_elsewhere(host):
    host._pairs = {"db": MagicMock(can_move=True, peer="node2")}
    plan = (await host.prepare("db", "stop", "")).plan
    assert [(step.code, step.node) for step in plan.steps] == [("stop", "node1"), ("move", "node2")]


async def test_a_module_that_is_not_in_force_gets_no_plan_to_start(host):
    host._early = {"db"}
    with raises_kind(MODULE_NOT_APPLIED):
        await host.prepare("db", "start", "")
