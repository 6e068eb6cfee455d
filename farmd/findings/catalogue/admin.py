# SPDX-License-Identifier: Apache-2.0
"""Findings about administration: users, upgrades, drills, planned commands, notifications."""

from farmd.findings.finding import warning

NOTIFICATION_FAILED = warning(
    "notification-failed",
    "a message of [notify] was not sent: {cause}",
    "Fix that, then run `farmctl story test`",
    events=("story.unsent",),
)
