# SPDX-License-Identifier: Apache-2.0
"""Findings about what keeps filter and fence from acting on an interface."""

from farmd.findings.finding import error, warning

FENCE_BLOCKED = error(
    "fence-blocked",
    "{me} has no fence on {interface}, because the qdisc `ingress` is there: if this server hangs or is cut off, its "
    "database may go on answering",
    "Run `tc qdisc del dev {interface} ingress`. Let the program that made it use `clsact`, which takes the same "
    "filters with the word `ingress`. Linux 6.6 and later need no change",
)
NATIVE_MODE_UNFIT = warning(
    "native-mode-unfit",
    "{interface} is in native mode, in which clients may be dropped: {cause}",
    'Run `farmctl leave`, set `attach_mode = "auto"` in farm.toml, and restart farmd',
)
