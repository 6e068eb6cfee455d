# SPDX-License-Identifier: Apache-2.0
"""The reasons why the cluster cannot spare a node for planned work."""

from farmd.base.findings.finding import refusal

NEEDED_FOR_QUORUM = refusal(
    "needed-for-quorum",
    "node {node}",
    "without it the others would have no quorum{away:?, as they miss }{away:,}",
    "Bring the missing nodes back. Two nodes need a third, or a tiebreaker",
    runbook="tiebreaker",
)
CLUSTER_HAS_NO_QUORUM = NEEDED_FOR_QUORUM.variant(text="the cluster has no quorum now")
NEEDED_AS_REPLICA = refusal(
    "needed-as-replica",
    "node {node}",
    "the other replica of {module} is not ready to go on without it",
    "See `farmctl status {module}`, and wait until both replicas are in sync",
    runbook="reboot",
)
NEEDED_FOR_CLIENTS = refusal(
    "needed-for-clients",
    "node {node}",
    "no other node can take over {group}",
    "See `farmctl status {group}`. Bring another node back, or undrain it",
    runbook="reboot",
)
