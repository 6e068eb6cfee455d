# SPDX-License-Identifier: Apache-2.0
"""When restart policies are removed and reported. tests/servers/test_containers.py asks a real Docker."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.findings.catalogue.footprint import RESTART_POLICY_REMOVED, RESTART_POLICY_STAYS
from farmd.config.module.reader import parse_module
from farmd.daemon.modules.on_mirrors.restart_policies import RestartPolicyRemover
from farmd.host import containers, restart_policies
from farmd.host.restart_policies import PolicyRemoval
from farmd.modules.kinds.choosing import workload_of

MODULE = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/shop"]\nservices = ["shop"]\n'


@pytest.fixture
def step(monkeypatch, tmp_path):
    """Return a function that steps in a state of the module, and returns `is_standby` and the kinds of findings."""
    monkeypatch.setattr(containers, "may_have_containers", lambda _: True)
    supervisor = SimpleNamespace(config=parse_module(MODULE, tmp_path / "shop/module.toml"))
    supervisor.workload = workload_of(supervisor.config)
    remover = RestartPolicyRemover(supervisor, "node1", lambda: False, Mock())

    async def step(removal, *, runs, since=""):
        supervisor.machine, supervisor.since = SimpleNamespace(runs=runs, serves=bool(since)), since
        monkeypatch.setattr(restart_policies, "ask", ask := AsyncMock(return_value=removal))
        await remover.step()
        return ask.call_args.kwargs["is_standby"], [finding.kind for finding in remover.findings]

    return step


async def test_a_policy_that_was_removed_during_a_start_is_reported_until_the_next_start(step):
    assert await step(PolicyRemoval(["web"]), runs=True) == (False, [])
    assert await step(PolicyRemoval(), runs=True, since="first") == (False, [RESTART_POLICY_REMOVED])
    assert await step(PolicyRemoval(), runs=True, since="second") == (False, [])


async def test_a_standby_reports_only_a_policy_that_stays(step):
    assert await step(PolicyRemoval(["web"], ["web"]), runs=False) == (True, [])
    assert await step(PolicyRemoval(), runs=True, since="first") == (False, [])
    assert await step(PolicyRemoval(["web"], failures=["no such flag"]), runs=False) == (True, [RESTART_POLICY_STAYS])
