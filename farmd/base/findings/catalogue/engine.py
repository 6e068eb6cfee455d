# SPDX-License-Identifier: Apache-2.0
"""What the membership engine warns of, and why it fails. It reports a warning by code and values, without variants."""

from farmd.base.errors import FarmError, KernelError, PeerError
from farmd.base.findings.catalogue import doctor
from farmd.base.findings.catalogue.doctor import REAL_TIME_REFUSED
from farmd.base.findings.finding import Severity, refusal, warning

NO_REAL_TIME = REAL_TIME_REFUSED.variant(
    text="real-time scheduling was refused ({cause})",
    remedy="Grant CAP_SYS_NICE and real-time bandwidth: under load this node could lose its lease",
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
    "Choose a slower `timing` in farm.toml, or give this node more processors",
    runbook="node-unhealthy",
)
HEARTBEAT_FLOOD = warning(
    "heartbeat-flood",
    "somebody without the cluster's key floods this node from the address {address}",
    "Find out which port of the switch it comes from",
)
PEER_HAS_OTHER_KEY = warning(
    "peer-has-other-key",
    "{peer} ({address}), or somebody with its address, uses another farm.key: it is ignored",
    "If this persists, copy the right file over the wrong one, and run `farmctl node reload` there",
    runbook="node-lost",
)
PEER_MISNUMBERED = warning(
    "peer-misnumbered",
    "{peers} ({address}), or somebody with its address, sends as node number {number}, which is {owner} here: it is "
    "ignored",
    "If this persists, compare the node numbers in farm.toml on all nodes",
    runbook="node-lost",
)
FRAMES_DIVERTED = warning(
    "frames-diverted",
    "frames for {peer} seem to go to another host, which uses that node's MAC address or IP address",
    "Find out which port of the switch that host is at. If the cause was only a loose cable or a busy node, this "
    "warning ends after about ten seconds",
)
HEARTBEAT_PORT_CLOSED = warning(
    "heartbeat-port-closed",
    "no heartbeat of {peers} reaches UDP port {port} of this node, so they come in broadcast frames",
    "Run `farmctl node firewall --open` on both nodes; if that finds nothing to open, see `nft list ruleset`. Do that "
    "before you add a tiebreaker or a third node",
    action="firewall",
    runbook="firewall",
)

_WAY_BACK = (
    "To give the change up, write `port = {old_port}` into farm.toml and run `farmctl apply`. "
    "If you only reloaded the change, write that port and reload on the same nodes"
)
NEW_PORT_SILENT = warning(
    "new-port-silent",
    "the new farm.toml is not in force: {me} gets no answer from {silent} on UDP port {port}",
    "Open that port in all firewalls, and check that each node runs and has that farm.toml. The change then goes on "
    "by itself. " + _WAY_BACK,
    runbook="config-stuck#a-change-is-stuck",
)
NEW_PORT_IN_USE = warning(
    "new-port-in-use",
    "the new farm.toml is not in force: {me} cannot open UDP port {port} ({cause})",
    "Stop the program that `ss -ulnp` shows for that port, then run `farmctl node reload` on that node. " + _WAY_BACK,
    runbook="config-stuck#a-change-is-stuck",
)

ENGINE_KINDS = {
    kind.code: kind
    for kind in (
        *(NO_REAL_TIME, NO_PRIORITY, MEMORY_NOT_LOCKED, ENGINE_OVERLOADED),
        *(HEARTBEAT_FLOOD, HEARTBEAT_PORT_CLOSED, PEER_HAS_OTHER_KEY, PEER_MISNUMBERED, FRAMES_DIVERTED),
        *(NEW_PORT_SILENT, NEW_PORT_IN_USE),
    )
}

# ---- a farm.toml that would make a second farm ----

UNNAMED_MEMBER_SERVES = refusal(
    "unnamed-member-serves",
    "{path}",
    "it does not name node {number} ({address}), which serves in this cluster",
    "Give this node the farm.toml of the others",
)
FARM_RENAMED = refusal(
    "farm-renamed",
    "cluster {farm}",
    "it cannot be called {new_name} while it serves",
    'Write `name = "{farm}"` in [farm] again. Or rename it, which interrupts its clients: 1. Run `farmctl node leave '
    "--force --within 1` on each node that is still in {farm}. 2. Only then write the new name there, and "
    "restart farmd. 3. Wait until `farmctl status` says healthy. `rollback` cannot go back past a new name: edit "
    "farm.toml and apply it instead",
)

# ---- failures ----

_ENGINE = "the membership engine"
HEARTBEAT_SOCKET_FAILED = doctor.HEARTBEAT_PORT_UNUSABLE.variant(
    severity=Severity.REFUSAL,
    about="membership socket {address} port {port}",
    text="{why}",
    remedy="See who uses the port with `ss -ulnp`. An older engine of this cluster ends by itself within 90 s. "
    "For another program, give the cluster another `port` in farm.toml",
    raises=KernelError,
)
RESTORED_FROM_SNAPSHOT = refusal(
    "server-restored",
    _ENGINE,
    "this node was restored from a snapshot, with its memory, so its peers ignore its messages as old",
    "Nothing to do: another engine starts",
    raises=PeerError,
)
UNKNOWN_ENGINE_CALL = refusal(
    "engine-call-unknown", _ENGINE, "it does not know '{what}'", "Restart farmd on this node", raises=FarmError
)
UNKNOWN_ENGINE_REQUEST = UNKNOWN_ENGINE_CALL.variant(
    text="it does not know the request '{what}'", remedy="Restart farmd"
)
ENGINE_FAILED = refusal("engine-failed", _ENGINE, "it failed: {cause}", "A new engine starts", raises=FarmError)
ENGINE_NOT_REPLACED = refusal(
    "engine-not-replaced",
    _ENGINE,
    "the new engine could not take over, so the old engine serves on",
    "See `journalctl -u farm-engine`",
    raises=FarmError,
)
