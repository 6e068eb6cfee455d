# SPDX-License-Identifier: Apache-2.0
"""A release's build while sync agents restart. `tests/servers/test_migrations.py` has real ones."""

from types import SimpleNamespace

import pytest

from farmd.base.envelope import error_data
from farmd.base.findings.catalogue.releases import RELEASE_COMMAND_FAILED
from farmd.base.findings.catalogue.sync import NO_SUCH_SYNC_JOB, SYNC_UNREACHABLE
from farmd.control.operations.apps.rehearsal import build_release
from farmd.control.operations.progress import run
from farmd.model.rolling import ReleaseOrder
from tests.raising import raises_kind

BEGUN = {"step": "command", "node": "a", "values": {"key": "prepare", "user": "app-shop"}}
BUILT = {"step": "built", "node": "a", "values": {"folders": {"a": "/builds/1"}}}
PEER_LOST = SYNC_UNREACHABLE.error(peer="b", port=1, cause="the connection has ended")


class Agent:
    """Its jobs take the `steps`, and end with one of the `failures` each until those are used up."""

    def __init__(self, failures, steps=(BEGUN,)):
        self.jobs, self._failures, self._steps = 0, list(failures), list(steps)

    def build(self):
        return run(build_release(SimpleNamespace(client=lambda: self), ReleaseOrder("deploy", ["/srv/farm/shop"])))

    def begin_sync(self, *_, **__):
        self.jobs += 1
        return SimpleNamespace(data={"job": "1"})

    def sync_job(self, *_):
        if not self._failures:
            return SimpleNamespace(data={"steps": [BUILT], "is_over": True})
        failure = self._failures.pop()
        if NO_SUCH_SYNC_JOB.matches(failure):
            raise failure
        return SimpleNamespace(data={"steps": self._steps, "is_over": True, "failure": error_data(failure)})


@pytest.mark.parametrize("failure", [NO_SUCH_SYNC_JOB.error(), PEER_LOST], ids=["own", "other"])
def test_a_build_begins_again_after_an_agent_has_restarted(failure):
    agent = Agent([failure])

    assert (agent.build(), agent.jobs) == ({"a": "/builds/1"}, 2)


@pytest.mark.parametrize(
    ("failure", "steps", "kind", "jobs"),
    [
        (
            RELEASE_COMMAND_FAILED.error(key="prepare", path="shop", me="a", cause=""),
            [BEGUN],
            RELEASE_COMMAND_FAILED,
            1,
        ),
        (PEER_LOST, [], SYNC_UNREACHABLE, 1),
        (PEER_LOST, [BEGUN], SYNC_UNREACHABLE, 5),
    ],
    ids=["broken release", "closed port", "agent that always ends"],
)
def test_a_lasting_cause_ends_the_build(failure, steps, kind, jobs):
    agent = Agent([failure] * 10, steps)

    with raises_kind(kind):
        agent.build()
    assert agent.jobs == jobs
