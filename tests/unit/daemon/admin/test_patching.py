# SPDX-License-Identifier: Apache-2.0
"""A node's part in a patch, with real commands as plain processes."""

import asyncio
from types import SimpleNamespace

import pytest

from farmd.base.clock import boot_id
from farmd.daemon.admin.patching import Patching
from farmd.findings.catalogue import patching as found
from farmd.host.launch import PlainProcesses
from farmd.model.patching import PatchOrder, PatchRecord
from farmd.model.runtime.callers import AccessRole
from farmd.operations.patch_record import RECORD, write_record
from farmd.operations.record import cancel_file
from tests.raising import raises_kind


class NotingLauncher(PlainProcesses):
    """Runs the commands of jobs, and only notes the operation."""

    has_operation = False

    async def detach(self, unit, module, words, output):
        if unit == "farm-patch":
            self.has_operation = True
        else:
            await super().detach(unit, module, words, output)

    async def runs(self, program):
        return self.has_operation if program.unit == "farm-patch" else await super().runs(program)


@pytest.fixture
def launcher():
    return NotingLauncher()


@pytest.fixture
def patching(tmp_path, launcher):
    config = SimpleNamespace(state_dir=tmp_path, api_socket=tmp_path / "api.sock", me=SimpleNamespace(name="a"))
    return Patching(config, launcher, lambda *_: None)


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


@pytest.mark.parametrize(
    ("node", "old_boot", "failure", "codes"),
    [
        ("a", "before", "", ["patch-under-way"]),
        ("a", "before", "it has failed", ["patch-stopped"]),
        ("a", "", "", ["patch-stopped"]),
        ("b", "before", "", ["patch-stopped"]),
        ("a", None, "", []),
    ],
)
async def test_it_goes_on_by_itself_only_after_the_reboot_that_it_has_ordered(
    patching, launcher, tmp_path, node, old_boot, failure, codes
):
    (tmp_path / "patch").mkdir()
    boot = boot_id() if old_boot is None else old_boot
    record = PatchRecord(PatchOrder(reboot=True), "root", "", node=node, old_boot=boot, failure=failure)
    write_record(tmp_path / "patch", record)

    assert [finding.kind.code for finding in (await patching.step()).findings] == codes
    assert launcher.has_operation == (codes == ["patch-under-way"])


async def test_a_cancel_outlasts_the_reboot_and_ends_when_a_person_resumes(patching, launcher, tmp_path):
    folder = tmp_path / "patch"
    folder.mkdir()
    write_record(folder, PatchRecord(PatchOrder(reboot=True), "root", "", node="a", old_boot="before"))
    await patching._cancel(None)

    await patching.step()
    assert launcher.has_operation
    assert cancel_file(folder / RECORD).exists()

    launcher.has_operation = False
    await patching._resume(None)
    assert launcher.has_operation
    assert not cancel_file(folder / RECORD).exists()
