# SPDX-License-Identifier: Apache-2.0
"""Heartbeat and lease, and the pauses that they must outlast."""

from farmd.findings.finding import refusal, warning

TIMING_NEEDS_UPGRADE = refusal(
    "timing-needs-upgrade",
    "the new timing",
    "{node} runs an older release, which knows only the timings default, fast and slow",
    "Upgrade all nodes with `farmctl upgrade`, then apply the change again",
    runbook="upgrade",
)
TIMING_NEEDS_ALL = refusal(
    "timing-needs-all",
    "the new timing",
    "farmd does not answer on {names}, so it may be of an older release, which could not follow",
    "Bring all nodes back or remove them, or use one of the timings default, fast and slow",
    runbook="config-stuck",
)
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
