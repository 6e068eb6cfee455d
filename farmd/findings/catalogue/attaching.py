# SPDX-License-Identifier: Apache-2.0
"""Findings about what keeps filter and fence from acting on an interface."""

from farmd.findings.finding import error, warning

FENCE_BLOCKED = error(
    "fence-blocked",
    "packets leave {me} by {interface} unseen by the fence, so its database might go on answering if the server hangs. "
    "It takes no clients that another node can serve",
    "If `tc qdisc show dev {interface}` lists `ingress`, delete that and let the program that made it use `clsact`. "
    "Otherwise give the filters in `tc filter show dev {interface} egress` a priority above 4804. "
    "Linux 6.6 and later need neither",
    runbook="node-unhealthy",
)
FILTER_BYPASSED = error(
    "filter-bypassed",
    "frames reach {me} by {interface} unseen by the filter, so it might answer other nodes' clients. "
    "It takes no clients that another node can serve",
    'Set `attach_mode = "auto"` in farm.toml here, and run `farmctl reload`. If it is set, see `bpftool net`',
    runbook="node-unhealthy",
)
NATIVE_MODE_UNFIT = warning(
    "native-mode-unfit",
    "{interface} is in native mode, in which clients may be dropped: {cause}",
    'Run `farmctl leave`, set `attach_mode = "auto"` in farm.toml, and restart farmd',
)
