# SPDX-License-Identifier: Apache-2.0
"""Findings about the ports that take only the nodes, and about `allow_from`."""

from farmd.base.errors import BadRequest, KernelError
from farmd.base.findings.finding import error, refusal

_STEP = "Install nftables, and check that `nft list ruleset` works there. farmd tries again every second"
PORTS_UNGUARDED = error(
    "private-ports-unguarded",
    "{me} cannot keep strangers from the private ports of {modules}, and starts no such module: {cause}",
    _STEP,
    logged_as="reach.unguarded",
    varying=("cause",),
)
START_UNGUARDED = refusal(
    "start-unguarded",
    "module {module}",
    "its private ports would be open to everybody, because nftables fails on this node: {cause}",
    _STEP,
    raises=KernelError,
)
BAD_CLIENT = refusal(
    "bad-allow-from",
    "--allow-from",
    "{text} {cause}",
    "Write one such as 203.0.113.7 or 192.0.2.0/24, or else only `nodes` or `everybody`",
    raises=BadRequest,
)
ALLOW_FROM_UNFIT = BAD_CLIENT.variant(
    text="it chooses the clients of a module's own ports, and {what}",
    remedy="Leave it out. A proxy can have it for all its sites, and a firewall can guard any port",
)
REDIS_WITHOUT_PASSWORD = refusal(
    "redis-without-password",
    "{unit}",
    "it has no password, so further clients could read and change everything",
    "Set requirepass in its configuration file, and restart it. Without --allow-from it takes only the nodes",
    raises=BadRequest,
)
