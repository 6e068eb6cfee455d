# SPDX-License-Identifier: Apache-2.0
"""A node's part in a patch, with real commands as plain processes; and what release 43bfc5d9 has left of a patch."""

import asyncio
import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.clock import utc_text
from farmd.base.findings.catalogue import patching as found
from farmd.client import read_answer
from farmd.control.operations.nodes import patch
from farmd.daemon.api import server as api
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.planned_work.patching import Patching
from farmd.host import processes
from farmd.host.launch import PlainProcesses
from farmd.model.plans import ChangePlan
from farmd.model.runtime.callers import AccessRole
from tests.raising import raises_kind
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send
from tests.unit.waiting import until


class NotingLauncher(PlainProcesses):
    """Runs the commands of jobs, and only notes the units of operations."""

    def __init__(self):
        super().__init__()
        self.units = set()

    async def detach(self, unit, module, words, output):
        if unit == "farm-patch-job":
            await super().detach(unit, module, words, output)
        else:
            self.units.add(unit)

    async def runs(self, program):
        return program.unit in self.units or await super().runs(program)


@pytest.fixture
def launcher():
    return NotingLauncher()


@pytest.fixture
def config(tmp_path):
    me = SimpleNamespace(name="a", id=0)
    return SimpleNamespace(state_dir=tmp_path, api_socket="", me=me, members=[me], member={"a": me}.get)


@pytest.fixture
def operations(config, launcher, monkeypatch):
    monkeypatch.setattr(patch, "KIND", replace(patch.KIND, plan=lambda *_: ChangePlan("Patch", ())))  # No socket here.
    return Operations(config, launcher, Mock(others=[]), AsyncMock(return_value=[]), nullcontext, lambda *_: None)


@pytest.fixture
def patching(config, launcher, operations):
    return Patching(config, launcher, operations)


@pytest.fixture
def ask(patching, operations, tmp_path):
    app = api.build(FakeFarmd(tmp_path), [*patching.routes, *operations.routes])

    async def ask(method, path, body=None):
        status, _, answer = await send(app, method, path, {}, b"" if body is None else json.dumps(body).encode())
        return read_answer(status, answer, "farmd").data

    return ask


def test_only_an_admin_may_use_any_route(patching):
    assert {route.role for route in patching.routes} == {AccessRole.ADMIN}


async def test_a_job_runs_once_however_often_it_is_asked_for(patching):
    for _ in range(2):
        await patching._start_job("1f", command="echo $DEBIAN_FRONTEND; printf half; exit 3")
        while (job := await patching._show_job(SimpleNamespace(query_params={}), "1f"))["is_running"]:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        assert (job["status"], job["lines"]) == (3, ["noninteractive", "half"])


async def test_a_farmd_outside_of_systemd_reboots_nothing_and_a_job_is_no_path(patching):
    with raises_kind(found.CANNOT_REBOOT):
        await patching._start_job("1f", reboot=True)
    with raises_kind(found.NO_SUCH_PATCH_JOB):
        await patching._start_job("../1f", command="true")


async def test_a_command_that_hangs_is_ended_with_its_children(ask, tmp_path):
    pid_file = tmp_path / "pid"
    await ask("PUT", "/v1/patch/jobs/1f", {"command": f"sleep 1500 & echo $! >{pid_file}; wait"})
    await until(lambda: pid_file.exists() and pid_file.read_text())

    await ask("DELETE", "/v1/patch/jobs/1f")

    job = await ask("GET", "/v1/patch/jobs/1f")
    assert (job["is_running"], job["status"]) == (False, None)
    await until(lambda: processes.find(int(pid_file.read_text())) is None)


async def test_a_node_shows_the_patch_that_it_has_begun(ask, operations):
    with raises_kind(found.PATCH_USAGE):
        await ask("POST", "/v1/operations", {"kind": "patch", "order": {"command": " "}})
    assert not (await ask("GET", "/v1/patch"))["begun_at"]

    await ask("POST", "/v1/operations", {"kind": "patch", "order": {"command": "true", "reboot": True}})
    await ask("POST", "/v1/operations/patch/cancel", {})

    shown = await ask("GET", "/v1/patch")
    assert (shown["is_running"], shown["is_done"], shown["begun_at"][:10]) == (True, False, utc_text()[:10])
    assert operations.book.find(shown["operation"]).request == "cancel"
    second = await ask("POST", "/v1/operations", {"kind": "patch", "order": {"reboot": True}})
    assert second["record"]["phase"] == "waiting"


def store_former_patch(folder, **fields):
    order = {"command": "apt-get -y upgrade", "reboot": True, "within_seconds": 30, "healthy_within_seconds": 900}
    record = {"order": order, "by": "ann", "begun_at": utc_text(), "finished": ["c"], "drained": ["a"], "node": "a"}
    record |= {"job": "", "is_changed": True, "old_boot": "before", "failure": "", "is_done": False}
    (folder / "patch").mkdir()
    (folder / "patch" / "record.json").write_text(json.dumps(record | fields))


@pytest.mark.parametrize(
    ("fields", "codes"),
    [
        ({}, ["patch-stopped"]),
        ({"failure": "it has failed"}, ["patch-stopped"]),
        ({"is_done": True}, []),
        ({"order": 7}, []),
    ],
)
async def test_a_stored_patch_that_has_not_ended_is_stopped(patching, operations, launcher, tmp_path, fields, codes):
    store_former_patch(tmp_path, **fields)

    await patching.poll()
    await operations.poll()

    assert [finding.kind.code for finding in (await operations.show()).findings] == codes
    assert not launcher.units


async def test_a_stored_patch_is_resumed_where_it_was(patching, operations, ask, tmp_path):
    store_former_patch(tmp_path, failure="it has failed")

    await patching.poll()
    await ask("POST", "/v1/operations/patch/resume", {})
    await patching.poll()

    (record,) = operations.book.records
    assert (record.is_running, record.by, record.order["command"]) == (True, "ann", "apt-get -y upgrade")
    assert (record.state["finished"], record.state["is_changed"]) == (["c"], True)
