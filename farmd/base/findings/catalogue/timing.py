# SPDX-License-Identifier: Apache-2.0
"""Heartbeat and lease, and the pauses that they must outlast."""

from farmd.base.findings.finding import warning

PAUSE_OUTLASTS_TIMING = warning(
    "pause-outlasts-timing",
    "the engine on {node} did not run for {pause_ms} ms on {day}, and this timing outlasts only {kept_ms} ms. {advice}",
    "Find what pauses that node, or apply that timing",
    runbook="node-unhealthy",
)
TIMING_SHORTER = warning(
    "change-shortens-timing",
    "A node that pauses for more than {kept_ms} ms may now be failed over, which resets its connections",
    "`farmctl doctor` names the longest pauses that the nodes have had",
)
