# SPDX-License-Identifier: Apache-2.0
"""Findings about what still runs after a node has left its cluster, or a module was removed."""

from farmd.base.errors import BadRequest
from farmd.base.findings.finding import refusal, warning

NODE_STOPPING = warning(
    "node-stopping",
    "{me} is still stopping what farmd has started there{units:?: {units}}",
    "Wait. A worker finishes its job first, within its `stop_timeout`",
    runbook="add-remove-node",
)
NODE_STILL_RUNS = warning(
    "node-still-runs",
    "{me} is out of the cluster, but cannot stop all that farmd has started there: {cause}",
    "Fix that; farmd tries again by itself",
    runbook="add-remove-node",
)
REMOVED_NODE_STAYS_OUT = refusal(
    "removed-node-stays-out",
    "{me}",
    "it was removed from the cluster, which has newer keys",
    "Move farm.toml away, and run the line that `farmctl invite` or `farmctl node replace` prints on a node of the "
    "cluster",
    runbook="node-lost#an-old-node-returns",
)
REMOVAL_OUTSTANDING = warning(
    "removal-outstanding",
    "the removal of {removed} is not yet carried out on {lagging}{keeper:?; {keeper} keeps the data}",
    "A node that is away does that when it is back. On one that is up, see `farmctl status`. "
    "If a node is gone for good, remove or replace it",
    runbook="go-back",
    after_s=15.0,
    varying=("lagging", "keeper"),
)
NOT_REMOVALS = refusal(
    "not-removals",
    "the list of removals",
    "is not what another node's farmd sends",
    "Leave this route to farmd",
    raises=BadRequest,
)
