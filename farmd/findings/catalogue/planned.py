# SPDX-License-Identifier: Apache-2.0
"""A service that planned work leaves unserved for a moment, and so is not down."""

from farmd.findings.finding import warning
from farmd.model.gaps import PLANNED_S

SERVICE_STARTING = warning(
    "service-starting",
    "service {group} is starting",
    f"Wait, or run `farmctl status --wait`. It counts as down when its clients have waited for {PLANNED_S:g} s",
    runbook="module-restarts",
)
SERVICE_MOVING = SERVICE_STARTING.variant(text="service {group} is being moved or restarted")
SERVICE_WAITS_FOR_MOVE = SERVICE_STARTING.variant(text="service {group} pauses while {moved} is moved or restarted")
