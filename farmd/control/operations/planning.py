# SPDX-License-Identifier: Apache-2.0
"""What the plans of operations that go node by node have in common.

A plan lists the nodes by name. The run chooses their order as it goes, and that must not make the plan stale.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from farmd.base.findings.catalogue.member_commands import HAS_LEFT
from farmd.base.phrases import listed
from farmd.control.operations.clients import Clients
from farmd.model.answers import FarmStatus
from farmd.model.cluster.nodes import SILENT, Role
from farmd.model.operations import OperationPhase
from farmd.model.plans import Needs, Risk


def member_status(cluster: Clients) -> FarmStatus:
    """Fetch this node's status. Raises Refused if the node has left the cluster, and so knows no members."""
    answer = cluster.client().status()
    if not answer.data["members"]:
        raise HAS_LEFT.error(me=answer.node)
    return answer.data


def is_busy(status: FarmStatus) -> bool:
    """Return whether an operation runs. What that does to the nodes is over before the next one's turn comes."""
    return any(operation["phase"] == OperationPhase.RUNNING for operation in status.get("operations", ()))


def serving_nodes(status: FarmStatus) -> list[str]:
    """Return the names of the members that are no witnesses."""
    return sorted(member["name"] for member in status["members"] if member["role"] == Role.NODE)


def away_risks(status: FarmStatus, nodes: Collection[str], consequence: str) -> Iterator[Risk]:
    """Yield the risk that some of `nodes` are away, which has this `consequence`."""
    away = [member["name"] for member in status["members"] if member["name"] in nodes and member["state"] in SILENT]
    if away and not is_busy(status):
        yield Risk("node-away", f"The cluster cannot reach {listed(away)}. {consequence}", Needs.NOTHING)


def last_node_risks(nodes: Collection[str], *, force: bool) -> Iterator[Risk]:
    """Yield the risk that one of `nodes` keeps its clients in its turn. `force` allows that, if there are several."""
    if force or len(nodes) == 1:
        yield Risk("last-node", "A node whose clients no other can take keeps them, and may fail them", Needs.NOTHING)
