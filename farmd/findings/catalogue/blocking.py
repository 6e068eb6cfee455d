# SPDX-License-Identifier: Apache-2.0
"""Findings about `farmctl block`."""

from farmd.base.errors import BadRequest
from farmd.findings.finding import refusal, warning

BLOCKS_NOT_KEPT = warning(
    "blocks-not-kept",
    "the list of blocked clients cannot be written to this node's filter or disk: {cause}",
    "Check the free memory, and the disk of {folder}. farmd keeps trying",
    runbook="block-clients",
    after_s=5.0,
)
NOT_A_NETWORK = refusal(
    "not-a-network",
    "block",
    "{text} {cause}, so nothing was changed",
    "Write one such as 203.0.113.7, 203.0.113.0/24 or 2001:db8:7::/48",
    raises=BadRequest,
)
TOO_MANY_BLOCKS = refusal(
    "too-many-blocks",
    "block",
    "that would make {count} entries, and the limit is {most}, so nothing was changed",
    "Join addresses into networks, or remove some with `farmctl block --remove`",
)
BLOCKS_NEED_FILTER = refusal(
    "blocks-need-filter",
    "block",
    'with `delivery = "external"` the nodes have no filter',
    "Block the client in the load balancer, or in the firewall of each node",
)
BLOCK_USAGE = refusal(
    "block-usage",
    "block",
    "it takes either addresses or --file, with at most one of --for and --remove, or only --list",
    "For example: `farmctl block 203.0.113.7 --for 1h`",
    raises=BadRequest,
)
