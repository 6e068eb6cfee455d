# SPDX-License-Identifier: Apache-2.0
"""A held deletion of uploads, from farmctl through the API to the controller. A stand-in plays the agent."""

import io
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED
from farmd.base.findings.catalogue.upload_folders import (
    CONFIRMED_IN_PART,
    HELD_DELETION_GREW,
    NO_HELD_DELETION,
    UPLOADS_DELETION_HELD,
)
from farmd.client import Client
from farmd.config.upload_folders import UploadFolder
from farmd.control.operations.clients import Clients
from farmd.control.operations.deleted_uploads.undelete import KIND, UndeleteOrder
from farmd.daemon.modules.file_agents.upload_agents import AgentKeeper
from farmd.daemon.modules.file_agents.upload_folders import UploadFolders
from farmd.files.upload_folders import review
from farmd.files.upload_folders.records import AgentState, CopyStatus, MissingFiles
from farmd.interfaces.cli.errors import ExitCode
from farmd.model.plans import Consent
from tests.raising import raises_kind
from tests.support.operations import conducted
from tests.unit import fake_farmd, farms

FOLDER = UploadFolder("shop", "/srv/media", Path("/srv/media"))


class Agent:
    """Holds a deletion back until it gets an order, and then holds `next_held`."""

    def __init__(self):
        self.held, self.next_held, self.orders = MissingFiles(900, 1000, ["2026/01"]), None, []

    def read_status(self):
        return CopyStatus("", boot_ns() / 1e9, AgentState.RUNNING, held=self.held)

    async def run_program(self, command, **request):
        self.orders.append((command, request))
        self.held = self.next_held


@pytest.fixture
def agent(tmp_path, monkeypatch):
    agent, config = Agent(), replace(farms.config(tmp_path), uploads=(FOLDER,))
    monkeypatch.setattr(AgentKeeper, "read_status", agent.read_status)
    monkeypatch.setattr(AgentKeeper, "run_program", agent.run_program)
    controller = UploadFolders(config, farms.KEY, Mock(), Mock(), Mock(), Mock())

    async def status(_):
        uploads = (await controller.show()).data
        return fake_farmd.farm_status() | {"members": [fake_farmd.member(1)], "uploads": uploads}

    build = fake_farmd.build
    monkeypatch.setattr(fake_farmd, "build", lambda backend, routes: build(backend, [*routes, *controller.routes]))
    monkeypatch.setattr(fake_farmd.FakeFarmd, "status", status)
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: config)
    monkeypatch.setattr(Clients, "on", lambda clients, _: clients)  # The only node answers itself.
    with fake_farmd.serving(tmp_path) as served:
        monkeypatch.setenv("FARMCTL_SOCKET", str(served.path))
        yield agent


def refusal_code(ctl, *words, code=ExitCode.REFUSED):
    return json.loads(ctl("--json", *words, code=code).err.splitlines()[-1])["data"]["finding"]


def test_the_error_has_the_counts_and_the_place(agent):
    [finding] = review.troubles(FOLDER, "node1", agent.read_status(), {})
    assert UPLOADS_DELETION_HELD.matches(finding)
    assert [finding.values[key] for key in ("missing", "files", "cause")] == [900, 1000, "/srv/media/2026/01"]


def test_a_confirmation_needs_consent_at_both_doors_and_ends_the_hold(agent, ctl, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert refusal_code(ctl, "module", "confirm", "shop") == CONSENT_NEEDED.code
    with raises_kind(CONSENT_NEEDED):
        Client(tmp_path / "api.sock").confirm_upload_deletion("/srv/media", 900)
    assert agent.orders == []
    ctl("module", "confirm", "/srv/media", "--yes")
    assert agent.orders == [("confirm", {"files": 900})]
    assert refusal_code(ctl, "module", "confirm", "shop", "--yes") == NO_HELD_DELETION.code


def test_the_plan_to_undelete_needs_consent_and_only_its_run_ends_the_hold(agent, tmp_path):
    cluster, order = Clients(tmp_path / "api.sock"), UndeleteOrder({"/srv/media": ""})
    plan = KIND.plan(cluster, order)
    assert [(step.code, step.node) for step in plan.steps] == [("refill", "node1")]
    assert Consent().lacks_yes(plan)
    assert agent.orders == []
    list(conducted("undelete", order, cluster))
    assert agent.orders == [("refill", {})]
    with raises_kind(NO_HELD_DELETION):
        KIND.plan(cluster, order)


def test_a_dry_run_or_a_part_of_the_folder_decides_nothing(agent, ctl):
    plan = json.loads(ctl("--json", "module", "confirm", "shop", "--dry-run").out)["data"]
    assert [risk["code"] for risk in plan["risks"]] == ["files-deleted"]
    assert refusal_code(ctl, "module", "confirm", "/srv/media/2026", "--yes", code=2) == CONFIRMED_IN_PART.code
    assert agent.orders == []


def test_a_deletion_that_has_grown_is_not_confirmed_at_the_api_nor_called_done(agent, ctl, tmp_path):
    with raises_kind(HELD_DELETION_GREW):
        Client(tmp_path / "api.sock").confirm_upload_deletion("/srv/media", 600)
    assert agent.orders == []
    agent.next_held = MissingFiles(1000, 1000)
    assert refusal_code(ctl, "module", "confirm", "shop", "--yes") == HELD_DELETION_GREW.code
