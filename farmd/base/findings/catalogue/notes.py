# SPDX-License-Identifier: Apache-2.0
"""Notes: what a cluster that works still lacks. `status` shows them apart from the problems."""

from farmd.base.findings.finding import warning

NO_BACKUP = warning(
    "no-backup",
    "the data of {names} have no backup",
    "Run `farmctl cluster backup --to REPOSITORY`, or name them in `backed_up_elsewhere` in farm.toml",
    runbook="backup-restore",
)
NOBODY_TOLD = warning(
    "nobody-told",
    "nobody would be told of a problem, as root gets no mail from {mute_nodes}",
    "Name a recipient under [notify] in farm.toml, or install a mail server. With other monitoring, write mail = []",
    runbook="monitoring",
)
