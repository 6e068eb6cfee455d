# SPDX-License-Identifier: Apache-2.0
"""Nodes that send heartbeats but give no status, and clocks that are wrong."""

from farmd.base.findings.finding import Severity, error, warning

_UNKNOWN = "{peer} sends heartbeats, but cannot be asked, so what runs there is unknown: "

NODE_UNASKED = error(
    "node-cannot-be-asked",
    _UNKNOWN + "{cause}",
    "Run `farmctl status` and `journalctl -u farmd -u farm-web` on {peer}. It may lack memory, processes or "
    "descriptors",
    runbook="node-unhealthy",
    logged_as="node.unasked",
    varying=("cause", "obstacle"),
)
UNASKED_NOT_LISTENING = NODE_UNASKED.variant(
    text=_UNKNOWN + "it refuses connections to TCP port {port}",
    remedy="Run `systemctl start farm-web` on {peer}. If that runs, run `farmctl node firewall --open` there",
)
UNASKED_SILENT = NODE_UNASKED.variant(
    text=_UNKNOWN + "its TCP port {port} is silent",
    remedy="Run `farmctl node firewall --open` on {peer}, and check the firewalls between the nodes",
)
UNASKED_HANGS = NODE_UNASKED.variant(text=_UNKNOWN + "it accepts connections, but farm-web or farmd does not answer")
UNASKED_CERTIFICATE = NODE_UNASKED.variant(
    remedy="Run `systemctl restart farmd` on {peer}: it then renews its certificate. See `farmctl status` there"
)
UNASKED_CLOCK = NODE_UNASKED.variant(
    text=_UNKNOWN + "it refuses requests, because the nodes' clocks differ by more than an hour",
    remedy="Compare `timedatectl` on all nodes, and correct the wrong clock",
)
ASKS_NOBODY = NODE_UNASKED.variant(
    text="{server} can ask none of {others}, so it does not know what runs there: {cause}",
    remedy="Run `farmctl status` on another node. If that one can ask the others, check the firewall, clock and "
    "resources of {server}",
    varying=("cause", "others"),
)
REPLICA_WITHOUT_PEER = error(
    "replica-without-peer",
    "the replica of {mirror} on {server} has no connection to {other}, which has the clients, and has given no status",
    "Run `farmctl status` on {other}. Leave this replica as it is: {other} may have newer data",
    runbook="node-unhealthy",
)

_SET_CLOCK = "`timedatectl set-ntp true`, or `date --set`. Nothing else needs to be done"
CLOCK_WRONG = warning(
    "clock-wrong",
    "the clock of {peer} is {offset} {direction} those of the other nodes",
    "Correct it there: " + _SET_CLOCK,
    runbook="node-unhealthy",
    logged_as="clock.wrong",
    varying=("offset",),
)
CLOCKS_APART = CLOCK_WRONG.variant(
    text="the clocks of {peer} are {offset} apart", remedy="Correct the wrong one: " + _SET_CLOCK
)
CLOCK_FAR_WRONG = CLOCK_WRONG.variant(severity=Severity.ERROR)
CLOCKS_FAR_APART = CLOCKS_APART.variant(severity=Severity.ERROR)
"""Beyond an hour, nodes refuse each other's requests."""
