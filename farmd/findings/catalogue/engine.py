# SPDX-License-Identifier: Apache-2.0
"""What the membership engine warns of. It reports the code and the values, so each code stands once here."""

from farmd.findings.catalogue.doctor import REAL_TIME_REFUSED
from farmd.findings.finding import warning

NO_REAL_TIME = REAL_TIME_REFUSED.variant(
    text="real-time scheduling was refused ({cause})",
    remedy="Grant CAP_SYS_NICE and real-time bandwidth: on a busy server this node could lose its lease",
)
NO_PRIORITY = warning(
    "no-priority", "nice -20 was refused as well ({cause})", "Grant CAP_SYS_NICE", runbook="node-unhealthy"
)
MEMORY_NOT_LOCKED = warning(
    "memory-not-locked",
    "locking memory was refused ({cause})",
    "Grant CAP_IPC_LOCK or raise the memlock limit",
    runbook="node-unhealthy",
)
ENGINE_OVERLOADED = warning(
    "engine-overloaded",
    "the membership engine needs a processor for more than half of the time, so it gives up its real-time priority "
    "again and again, and this node may lose its lease",
    "Choose a slower `timing` in farm.toml, or give this server more processors",
    runbook="node-unhealthy",
)
HEARTBEAT_FLOOD = warning(
    "heartbeat-flood",
    "somebody without the cluster's key floods this server from the address {address}",
    "Find out which port of the switch it comes from",
)
PEER_HAS_OTHER_KEY = warning(
    "peer-has-other-key",
    "{peer} ({address}), or somebody with its address, uses another farm.key: it is ignored",
    "If this persists, copy the right file over the wrong one, and run `farmctl reload` there",
    runbook="node-lost",
)
PEER_MISNUMBERED = warning(
    "peer-misnumbered",
    "{peers} ({address}), or somebody with its address, sends as member number {number}, which is {owner} here: it is "
    "ignored",
    "If this persists, compare the numbers of the members in farm.toml on all servers",
    runbook="node-lost",
)
FRAMES_DIVERTED = warning(
    "frames-diverted",
    "frames for {peer} seem to go to another host, which uses that server's MAC address or IP address",
    "Find out which port of the switch that host is at. If the cause was only a loose cable or a busy server, this "
    "warning ends after about ten seconds",
)
HEARTBEAT_PORT_CLOSED = warning(
    "heartbeat-port-closed",
    "no heartbeat of {peers} reaches UDP port {port} of this node, so they come in broadcast frames",
    "Run `farmctl firewall --open` on both nodes; if that finds nothing to open, see `nft list ruleset`. Do that "
    "before you add a tiebreaker or a third node",
    action="firewall",
    runbook="firewall",
)

_WAY_BACK = (
    "To give the change up, write `port = {old_port}` into farm.toml and run `farmctl apply`. "
    "If you only reloaded the change, write that port and reload on the same servers"
)
NEW_PORT_SILENT = warning(
    "new-port-silent",
    "the new farm.toml is not in force: {me} gets no answer from {silent} on UDP port {port}",
    "Open that port in all firewalls, and check that each server runs and has that farm.toml. The change then goes on "
    "by itself. " + _WAY_BACK,
    runbook="config-stuck",
)
NEW_PORT_IN_USE = warning(
    "new-port-in-use",
    "the new farm.toml is not in force: {me} cannot open UDP port {port} ({cause})",
    "Stop the program that `ss -ulnp` shows for that port, then run `farmctl reload` on that server. " + _WAY_BACK,
    runbook="config-stuck",
)

ENGINE_KINDS = {
    kind.code: kind
    for kind in (
        *(NO_REAL_TIME, NO_PRIORITY, MEMORY_NOT_LOCKED, ENGINE_OVERLOADED),
        *(HEARTBEAT_FLOOD, HEARTBEAT_PORT_CLOSED, PEER_HAS_OTHER_KEY, PEER_MISNUMBERED, FRAMES_DIVERTED),
        *(NEW_PORT_SILENT, NEW_PORT_IN_USE),
    )
}
