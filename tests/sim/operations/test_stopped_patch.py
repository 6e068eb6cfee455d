# SPDX-License-Identifier: Apache-2.0
"""What people do after a patch has stopped at node2, on the simulated cluster and without further faults."""

import pytest

from farmd.base.net.codec import to_json
from farmd.model.patching import PatchOrder
from tests.sim.operations import api, maintenance
from tests.sim.operations.cluster import Cluster
from tests.sim.operations.scheduler import pause

_PATCH_S = 120


async def command(cluster, path, body=None):
    """Give node1 a person's command, and wait until what it has begun is over."""
    await api.call(cluster.servers["node1"], "POST", path, body or {})
    await pause(_PATCH_S)


async def patch(cluster, script):
    await command(cluster, "/v1/operations", {"kind": "patch", "order": to_json(PatchOrder(script))})


def outcome(cluster):
    """The last operation's outcome, the drained nodes, and the members on which a command has run."""
    drained = [server.name for server in cluster.members if server.number in cluster.drained]
    patched = [server.name for server in cluster.members if server.maintenance.jobs]
    return cluster.judge.outcomes[-1].outcome, drained, patched


async def stop_at_node2(cluster):
    await pause(5)
    await patch(cluster, maintenance.FAILS)
    assert outcome(cluster) == ("error", ["node2"], ["node2"])


@pytest.mark.parametrize("drains_again", [False, True])
def test_the_next_patch_ends_the_drain_unless_a_person_has_ended_it_and_begun_another(tmp_path, drains_again):
    cluster = Cluster(tmp_path, seed=0, size=3)

    async def script():
        await stop_at_node2(cluster)
        if drains_again:
            await command(cluster, "/v1/members/node2/ready")
            await command(cluster, "/v1/members/node2/drain")
        await patch(cluster, "true")

    cluster.run(script())

    assert outcome(cluster) == ("done", ["node2"] * drains_again, ["node1", "node2", "node3"])


def test_it_is_resumed_after_that_node_was_removed(tmp_path):
    cluster = Cluster(tmp_path, seed=0, size=3)

    async def script():
        await stop_at_node2(cluster)
        await command(cluster, "/v1/configuration", {"remove": "node2"})
        await command(cluster, "/v1/operations/patch/resume")

    cluster.run(script())

    assert outcome(cluster) == ("done", [], ["node1", "node3"])
