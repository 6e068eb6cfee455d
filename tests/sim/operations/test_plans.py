# SPDX-License-Identifier: Apache-2.0
"""The plans of operations, on the simulated cluster."""

import pytest

from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.operations import STOPPED_MODULE_NOT_RESTARTED, UPGRADE_UNHEALTHY
from farmd.base.findings.catalogue.patching import PATCH_UNHEALTHY
from farmd.base.findings.catalogue.rolling import DEPLOY_TARGET_UNSHARED
from farmd.base.net.codec import to_json
from farmd.model.operations import UpgradeOrder
from farmd.model.patching import PatchOrder
from farmd.model.rolling import ModuleRollOrder, ReleaseOrder
from tests.raising import raises_kind
from tests.sim.operations import api, releases, settings
from tests.sim.operations.cluster import Cluster
from tests.sim.operations.scheduler import pause

PLANS = "/v1/plans/operations"
ORDERS = {
    "deploy": ReleaseOrder("deploy", [settings.PATH], releases.GOOD),
    "patch": PatchOrder("echo hunter2", reboot=True),
    "restart": ModuleRollOrder("site"),
    "roll": ModuleRollOrder("site", "update"),
    "upgrade": UpgradeOrder(["farmd.deb"]),
}


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path, seed=0, size=3)


async def ask(server, path, kind, order, **consent):
    return (await api.call(server, "POST", path, {"kind": kind, "order": to_json(order), **consent})).data


@pytest.mark.parametrize("kind", ORDERS)
def test_all_nodes_give_the_same_plan_and_it_changes_nothing(cluster, kind):
    async def script():
        await pause(5)
        first, *others = [await ask(server, PLANS, kind, ORDERS[kind]) for server in cluster.members]
        assert others == [first, first]
        assert {step["node"] for step in first["steps"]} - {""} == {"node1", "node2", "node3"}
        assert (list(first["risks"]), "hunter2" in str(first)) == ([], False)
        await pause(60)
        assert [server.farmd.operations.book.records for server in cluster.members] == [[], [], []]

    cluster.run(script())
    assert not cluster.judge.disturbed


@pytest.mark.parametrize("kind", ORDERS)
def test_a_plan_that_was_read_while_a_patch_rebooted_a_node_holds_at_its_turn(cluster, kind):
    node1, node2, _ = cluster.members

    async def script():
        await pause(5)
        await ask(node1, "/v1/operations", "patch", PatchOrder("", reboot=True))
        while node2.is_on:
            await pause(1)
        plan = await ask(node1, PLANS, kind, ORDERS[kind])
        answer = await ask(node1, "/v1/operations", kind, ORDERS[kind], plan=plan["ident"])
        assert answer["record"]["phase"] == "waiting"
        await pause(1800)

    cluster.run(script())
    assert [step.outcome for step in cluster.judge.outcomes] == ["done", "done"]


def stop_site(cluster):
    for server in cluster.members:
        server.order("site", "stop")


def lose_node3(cluster):
    cluster.servers["node3"].cut_power()


@pytest.mark.parametrize("path", [PLANS, "/v1/operations"])
@pytest.mark.parametrize(
    ("kind", "order", "mishap", "refusal"),
    [
        ("deploy", ReleaseOrder("deploy", ["/etc"], releases.GOOD), None, DEPLOY_TARGET_UNSHARED),
        ("roll", ModuleRollOrder("nothing", "update"), None, NO_SUCH_MODULE),
        ("restart", ORDERS["restart"], stop_site, STOPPED_MODULE_NOT_RESTARTED),
        ("patch", ORDERS["patch"], lose_node3, PATCH_UNHEALTHY),
        ("upgrade", ORDERS["upgrade"], lose_node3, UPGRADE_UNHEALTHY),
    ],
)
def test_a_plan_is_refused_as_its_operation_is_and_nothing_begins(cluster, path, kind, order, mishap, refusal):
    node1 = cluster.servers["node1"]

    async def script():
        await pause(5)
        if mishap:
            mishap(cluster)
        with raises_kind(refusal):
            await ask(node1, path, kind, order)
        assert node1.farmd.operations.book.records == []

    cluster.run(script())
