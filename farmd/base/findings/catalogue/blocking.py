# SPDX-License-Identifier: Apache-2.0
"""Findings about `farmctl block`."""

from farmd.base.errors import BadRequest
from farmd.base.findings.finding import refusal, warning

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
TOO_MANY_ALLOWED = TOO_MANY_BLOCKS.variant(
    remedy="Join addresses into networks, or remove some with `farmctl block --allow --remove`"
)
VERY_WIDE_BLOCK = refusal(
    "very-wide-block",
    "block",
    "{entries} would cover a large part of the Internet, so nothing was changed",
    "Look for a mistyped or cut-off prefix length. If it is meant, add --force",
)
JAIL_BANS_PROXY = refusal(
    "jail-bans-trusted-proxy",
    "block",
    "{networks} is a trusted proxy, and a ban would lock out all its visitors, so nothing was changed",
    "Let the jail read a log that has the visitors' own addresses",
)
LIST_CUT_OFF = refusal(
    "list-cut-off",
    "block",
    "the list {name} seems to be cut off: {cause}. Nothing was changed",
    "Download it again. If the file is right, add --force",
)
LIST_SHRINKS = LIST_CUT_OFF.variant(
    text="the list {name} would shrink from {before} entries to {count}, so nothing was changed"
)
LIST_LACKS_LINE_END = LIST_CUT_OFF.variant(
    text="the list {name} seems to be cut off: unlike its earlier version, it ends within a line. Nothing was changed"
)
LIST_EMPTY = LIST_CUT_OFF.variant(
    text="the list {name} has no entry that can be blocked, so nothing was changed",
    remedy="Download it again. To end its blocks, run `farmctl block --remove --name {name}`",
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
    "it takes addresses or --file, with at most one of --for and --remove; or --list",
    "For example: `farmctl block 203.0.113.7 --for 1h`",
    raises=BadRequest,
)
TWO_SOURCES = BLOCK_USAGE.variant(text="it takes at most one of --name, --jail and --allow")
NAME_NEEDS_FILE = BLOCK_USAGE.variant(
    text="--name replaces a whole list, so it needs --file",
    remedy="For example: `farmctl block --file drop.txt --name drop`",
)
BAD_SOURCE_NAME = BLOCK_USAGE.variant(
    text="{name} is no name for a list or a jail", remedy="Use 1 to {most} printable characters"
)
