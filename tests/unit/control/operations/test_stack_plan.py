# SPDX-License-Identifier: Apache-2.0
"""Which deployments of a stack need consent. The made-up cluster can only be read."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue.stacks import NO_SUCH_STACK, STACK_ELSEWHERE
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose.deploy import KIND, StackOrder
from farmd.model.plans import Consent
from farmd.model.rolling import ReleaseOrder
from tests.raising import raises_kind
from tests.unit.fake_farmd import farm_status

COMPOSE = '[compose]\nproject = "shop"\n'
MODULES = {
    "web": COMPOSE,
    "db": f'mode = "mirror"\nnodes = ["node1", "node2"]\n{COMPOSE}',
    "far": f'mode = "mirror"\nnodes = ["node2", "node3"]\n{COMPOSE}',
}
FOLDER = ReleaseOrder(source="/srv/shop")


@pytest.fixture
def cluster(monkeypatch):
    client = SimpleNamespace(
        status=lambda: SimpleNamespace(data=farm_status()),
        modules=lambda: SimpleNamespace(data={"modules": []}, node="node1"),
        configuration=lambda: SimpleNamespace(data={"modules": MODULES}),
    )
    monkeypatch.setattr(Clients, "client", lambda _: client)
    return Clients(Path())


@pytest.mark.parametrize(
    ("order", "restarts", "needs_yes"),
    [
        (StackOrder("web", FOLDER), False, False),
        (StackOrder("db", FOLDER), True, True),
        (StackOrder("db", ReleaseOrder(), images={"db": "postgres:17"}), True, False),
        (StackOrder("db", ReleaseOrder(), archive="/upload", is_restricted=True), True, False),
    ],
)
def test_only_a_folder_that_restarts_a_mirrored_stack_needs_a_yes(cluster, order, restarts, needs_yes):
    plan = KIND.plan(cluster, order)
    assert ("stack-restarts" in [risk.code for risk in plan.risks], Consent().lacks_yes(plan)) == (restarts, needs_yes)


@pytest.mark.parametrize(("name", "refusal"), [("nothing", NO_SUCH_STACK), ("far", STACK_ELSEWHERE)])
def test_a_stack_that_this_node_lacks_has_no_plan(cluster, name, refusal):
    with raises_kind(refusal):
        KIND.plan(cluster, StackOrder(name, FOLDER))
