# SPDX-License-Identifier: Apache-2.0
"""For which states of its shared paths a module that is new on a node waits."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.places import NEW_NODE
from farmd.config.module.reader import parse_module
from farmd.config.shared_paths import SharedPath
from farmd.daemon.modules.preparing import prerequisites
from farmd.modules.kinds.choosing import workload_of


class NewNode:
    """A node that has just joined, with one module and the shared path /srv/shop."""

    def __init__(self, folder, *, reload="", awaited=""):
        self.mark = folder / NEW_NODE
        self.mark.write_text(awaited)
        shared = [SharedPath("/srv/shop", reload=reload), SharedPath("/srv/farm/blog/release", application="blog")]
        config = SimpleNamespace(state_dir=folder, me=SimpleNamespace(name="node4"), shared=shared)
        self.prerequisites = prerequisites.ModulePrerequisites(config)
        module = parse_module('[[check]]\ntcp = "127.0.0.1:80"\n', Path("/etc/farmd/modules/shop/module.toml"))
        self.supervisor = SimpleNamespace(config=module, workload=workload_of(module), may_wait=True, lacks=None)

    def report(self, state, cause=""):
        paths = [{"path": "/srv/shop", "state": state, "cause": cause}]
        paths.append({"path": "/srv/farm/blog/release", "state": "behind", "cause": ""})
        self.prerequisites.sync_gate.last_status = {"sure_ns": 1, "paths": paths}

    async def waits_for(self):
        """Begin the wait, and return its reason; "" if it ends at once."""
        self.task = asyncio.create_task(self.prerequisites.wait_for(self.supervisor))
        for _ in range(10):
            await asyncio.sleep(0)
        return self.supervisor.lacks.why


@pytest.fixture(autouse=True)
def without_quiet_time(monkeypatch):
    monkeypatch.setattr(prerequisites, "_QUIET_S", 0)
    monkeypatch.setattr(prerequisites, "_POLL_S", 0.01)


@pytest.mark.parametrize(
    ("settings", "report", "reason"),
    [
        ({}, None, "has not asked the others"),
        ({}, ("behind", "the disk is full"), "does not have the files of /srv/shop yet: the disk is full"),
        ({"reload": "systemctl reload shop"}, ("not-reloaded",), "are not prepared yet"),
        ({}, ("not-reloaded", "pip has failed"), "are not prepared yet: pip has failed"),
        ({"awaited": "/srv/shop"}, ("unpublished",), "does not have the files"),
    ],
)
async def test_a_module_waits_until_its_files_are_there(tmp_path, settings, report, reason):
    node = NewNode(tmp_path, **settings)
    if report:
        node.report(*report)
    assert reason in await node.waits_for()
    assert node.mark.exists()

    node.report("current")
    await node.task

    assert (node.supervisor.lacks.why, node.mark.exists()) == ("", False)


@pytest.mark.parametrize("report", [("unpublished",), ("not-reloaded", "shop.service is not active")])
async def test_it_does_not_wait_for_what_would_never_come(tmp_path, report):
    node = NewNode(tmp_path, reload="systemctl reload shop")
    node.report(*report)
    assert (await node.waits_for(), node.task.done()) == ("", True)


async def test_a_command_ends_the_wait(tmp_path):
    node = NewNode(tmp_path)
    assert await node.waits_for()
    node.supervisor.may_wait = False
    await node.task
    assert node.supervisor.lacks.why == ""
