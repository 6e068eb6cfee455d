# SPDX-License-Identifier: Apache-2.0
"""Findings about this server and its network: addresses, switches, the kernel, the engine."""

from farmd.base.findings.finding import Severity, error, warning

# ---- other hosts ----

_FIND_IT = "Find that host by its MAC address in the switch's table"
VIP_CLAIMED = error(
    "vip-claimed",
    "another host has {address}, too, and takes clients: {mac}",
    _FIND_IT,
    runbook="clients-fail#some-clients-fail",
    events=("vip.claimed",),
)
VIP_CLAIMED_AT_SPARE_MAC = VIP_CLAIMED.variant(
    text="{address} was announced at {mac}, the cluster's virtual MAC that this node does not use now",
    remedy="Check that farmd runs on every node. If it does, look for a host that forges such announcements",
)
ADDRESS_CLAIMED = error(
    "address-claimed",
    "another host has this node's own address {address}: {mac}",
    _FIND_IT,
    runbook="node-unhealthy",
    events=("address.claimed",),
)
DUPLICATE_MAC = error(
    "duplicate-mac",
    "{nodes} have the same MAC address {mac}, so some clients get no answer",
    "Give each of them a MAC address of its own: a cloned machine may keep the original's",
    runbook="clients-fail#some-clients-fail",
)
VIRTUAL_MAC_TAKEN = error(
    "virtual-mac-taken",
    "{host} sends from the cluster's virtual MAC: switches bring clients' packets there, not to the nodes",
    "Find its port in the switch's table by {mac}, and give it a MAC address of its own",
    runbook="clients-fail#the-vip-is-silent",
    events=("virtual-mac.abused",),
)
VIRTUAL_MAC_MOVED = VIRTUAL_MAC_TAKEN.variant(
    text="{host} sends from the cluster's virtual MAC: VIPs are at {spare} for now, and move back when the switches "
    "have forgotten that host"
)

# ---- switches ----

VIRTUAL_MAC_UNHEARD = error(
    "virtual-mac-unheard",
    "frames for the virtual MAC do not reach this node, although broadcasts do: "
    "another host has sent from that address, or the switch does not flood",
    'If a change of farm.toml began this, run `farmctl rollback`. Otherwise write virtual_mac = "{other_mac}" below '
    '[farm], or delivery = "directed" if the switch does not flood, then run `farmctl apply`',
    runbook="clients-fail#the-vip-is-silent",
    events=("virtual-mac.lost",),
)
FORWARDED_FRAMES_DROPPED = error(
    "forwarded-frames-dropped",
    "frames sent on by {peers} do not reach {me} on {interface}, so some clients get no answer: a switch or "
    "hypervisor drops them for their source MAC address",
    "With fewer than eight service interfaces, nodes send only under their own addresses. Otherwise allow source "
    "MAC addresses that begin with {prefix} at every node's port. VMware: accept forged transmits. Hyper-V: enable MAC "
    "address spoofing. Elsewhere: see port security and MAC filters",
    runbook="clients-fail#some-clients-fail",
)

# ---- this server ----

HOST_ISOLATED = error("host-isolated", "{cause}", "{remedy}", runbook="node-unhealthy")
HOST_CANNOT_ANSWER = error("host-cannot-answer", "{cause}", "{remedy}", runbook="clients-fail#some-clients-fail")
HOST_SETUP_FAILED = error("host-setup-failed", "{subject}: {cause}", "{remedy}", runbook="node-unhealthy")
INTERFACE_IN_BRIDGE = error(
    "interface-in-bridge",
    "{interface} is a port of the bridge {bridge}, so farmd cannot watch the network there, and a failover may fail",
    'farmd moves to the bridge by itself, unless farm.toml here has `attach_mode = "native"`: write "auto", and run '
    "`farmctl node reload`",
    runbook="node-unhealthy",
)
NO_KERNEL_FENCE = warning(
    "no-kernel-fence",
    "no fence in the kernel: if this node hangs, its database may go on answering ({cause})",
    "Have the balancer end its connections to a node that is down: see `farmctl help rented-servers`",
    runbook="rented-servers#behind-a-load-balancer",
)
METRICS_UNAVAILABLE = warning(
    "metrics-unavailable",
    "{subject}: {cause}",
    "{remedy}",
    events=("metrics.failed",),
    logged_as="metrics.failed",
    runbook="monitoring",
)
HEALTH_URLS_UNAVAILABLE = warning(
    "health-urls-unavailable",
    "{subject}: {cause}",
    "{remedy}",
    runbook="node-unhealthy",
    events=("health.failed",),
    logged_as="health.failed",
)
HEALTH_URLS_UNAVAILABLE_TO_BALANCER = HEALTH_URLS_UNAVAILABLE.variant(severity=Severity.ERROR)

STATE_DISK_READ_ONLY = warning(
    "state-disk-read-only",
    "{folder} is read-only: events and changes may get lost",
    "See `findmnt` and `dmesg`: the kernel makes a file system read-only after errors of its disk",
    runbook="disk#a-failed-disk",
)
STATE_DISK_FULL = warning(
    "state-disk-full",
    "the disk of {folder} is full ({left_mb} MB left): events and changes may get lost",
    "Make room: `df` and `du` say where it went",
    runbook="disk#a-full-disk",
)

# ---- the engine ----

ENGINE_WARNING = warning("engine-warning", "{cause}", "", runbook="node-unhealthy")
