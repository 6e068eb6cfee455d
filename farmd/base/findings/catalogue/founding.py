# SPDX-License-Identifier: Apache-2.0
"""Why this server cannot found a cluster, join one, or be restored into one."""

from farmd.base.errors import BadRequest, KernelError, PeerError
from farmd.base.findings.catalogue.api import NO_SUCH_MEMBER, PEER_TIMED_OUT
from farmd.base.findings.catalogue.changes import PORT_TAKEN, VIP_TAKEN
from farmd.base.findings.catalogue.member_commands import TOKEN_INVALID
from farmd.base.findings.catalogue.system import RAW_SOCKETS_FORBIDDEN, ROOT_NEEDED
from farmd.base.findings.finding import refusal

ONLY_ROOT_FOUNDS = ROOT_NEEDED.variant(about="this server", text="only root may put it into a cluster")
TEST_FRAMES_FORBIDDEN = RAW_SOCKETS_FORBIDDEN.variant(
    about="interface {interface}", text="raw sockets are refused", remedy="Run this as root"
)
BACKUP_OF_OTHER_SERVER = refusal(
    "backup-address-missing",
    "this server",
    "it has none of the addresses in the backup: {addresses}",
    "Give it one of these addresses first",
)
OTHER_AUTHORITY = refusal(
    "token-of-other-cluster",
    "node {address}",
    "it is not a node of the cluster that made the token",
    "Copy the whole line again; if it is right, somebody on the network answers for that address",
)
TOKEN_MISTYPED = TOKEN_INVALID.variant(
    text="it is incomplete or mistyped",
    remedy="Copy the whole line that `farmctl init` or `farmctl invite` printed",
    raises=BadRequest,
)
API_PORT_SILENT = refusal(
    "peer-api-unreachable",
    "node {address}",
    "TCP port {port} does not answer ({cause})",
    "Check the address, see `systemctl status farm-web` there, and let the port through: "
    "`farmctl node firewall --open`, "
    "with `--from ADDRESS` if this server is in another network",
    raises=PeerError,
)
PEER_CERTIFICATE_REJECTED = refusal(
    "peer-certificate-rejected",
    "node {address}",
    "TCP port {port} answers, but this server does not accept its certificate ({cause})",
    "The certificate is only for that node's first address in farm.toml: use that address. If you did, compare the "
    "nodes' clocks, and see `farmctl status` there",
    raises=PeerError,
)
JOIN_TIMED_OUT = PEER_TIMED_OUT.variant(
    about="farmd on {address}", remedy="See `journalctl -u farmd` there, then try again with a new token"
)
JOIN_PORT_TAKEN = PORT_TAKEN.variant(
    about="{protocol} port {port}",
    text="this server cannot listen on it: {cause}",
    remedy="See which program uses the port: `ss -{option}lnp sport = {port}`",
    raises=KernelError,
)
NO_MEMBER_IN_FILE = NO_SUCH_MEMBER.variant(text="farm.toml has no such node")
CLOCKS_DIFFER = refusal(
    "clocks-differ",
    "this server's clock",
    "it says {here}, but the clock of {address} says {there}",
    "Correct the wrong clock: `timedatectl set-ntp true`, or `date --set`",
)
ONLY_HEARTBEATS = refusal(
    "only-heartbeats",
    "{subject}",
    "heartbeats come from {nodes}, but no answer comes from farm-web there (TCP port {port})",
    "See `systemctl status farm-web farmd` there, and let TCP port {port} through between the nodes",
)
CONFIG_FOLDER_MISSING = refusal(
    "config-folder-missing",
    "{folder}",
    "this folder is missing",
    "Install farmd's package. If it is installed, run `systemd-tmpfiles --create`, and restart farmd",
)
HAS_CLUSTER = refusal(
    "has-a-cluster",
    "this server",
    "it has a cluster already: {path} exists",
    "See `farmctl status`; `farmctl invite` lets the next server in. To start over: `farmctl node leave`, then move "
    "{path} away",
)
VIP_ANSWERS = VIP_TAKEN.variant(
    text="a host answers for it already, with MAC address {macs:,}",
    remedy="To join a cluster that has this VIP, run `farmctl invite` on one of its nodes. For a new cluster, use a "
    "free address. If that host is keepalived, leave --vip out; if it is a load balancer, add --delivery external",
)
ADDRESS_IS_OWN = refusal(
    "address-unusable", "address {address}", "this server has it already", "Give one that no server has"
)
VIP_IS_OWN = ADDRESS_IS_OWN.variant(
    remedy="Give one that no server has. If keepalived has put it there, leave --vip out; if a provider routes it "
    "here, add --delivery external"
)
ADDRESS_NOT_OWN = ADDRESS_IS_OWN.variant(
    text="no Ethernet interface of this server has it, or it is link-local",
    remedy="Give --address one of this server's addresses: {usable}",
)
OWN_ADDRESS_UNKNOWN = refusal(
    "own-address-unknown",
    "this server",
    "no default route says at which address the other servers will reach it",
    "Add --address with one of its addresses: {usable}",
)
DELIVERY_CROSSES_ROUTER = refusal(
    "delivery-crosses-router",
    'delivery "{delivery}"',
    "it needs all nodes on one link, but {cause}",
    'Use delivery "external": see `farmctl help rented-servers`',
    runbook="rented-servers",
)
NEW_SERVER_BEHIND_ROUTER = DELIVERY_CROSSES_ROUTER.variant(
    text="it needs all nodes on one link, but a router is between {new} and {member}",
    remedy='If a load balancer or a provider brings the clients, set delivery = "external" in farm.toml on {member}, '
    "run `farmctl apply` there, and join again. A node that only votes can join with --witness",
)
ADDRESS_RESERVED = ADDRESS_IS_OWN.variant(text="{cause}", remedy="Give one that a server could have")
ADDRESS_NOT_LOCAL = ADDRESS_IS_OWN.variant(
    text="it is in none of this server's networks",
    remedy="Give an address of a network that this server is in: see `ip address`",
)
ADDRESS_UNREACHABLE = ADDRESS_IS_OWN.variant(text="this server cannot reach it: {cause}", remedy="See `ip route`")
NEW_SERVER_NOT_FLOODED = refusal(
    "no-delivery-works",
    "the new server",
    "its port of the switch does not get the frames that clients send to the VIPs",
    "Let the switch flood unknown unicast to that port; in a hypervisor allow promiscuous mode for both nodes' ports",
)
FORWARDED_FRAMES_BLOCKED = NEW_SERVER_NOT_FLOODED.variant(
    text="the network drops the frames by which nodes pass clients on to each other",
    remedy="Put both nodes into one VLAN, on ports that the switch does not isolate from each other",
)
PORT_NOT_SERVED = refusal(
    "port-not-served",
    "{address}:{port}",
    "cluster {farm}, which this node is in, serves other ports there",
    "Add a [[rule]] for port {port} to {path}, then run `farmctl apply`",
)
SERVER_WAS_REMOVED = refusal("server-was-removed", "{me}", "{cause}", "{remedy}")
SERVER_CANNOT_SERVE = refusal("server-cannot-serve", "{check}", "{cause}", "{remedy}")
"""Repeats a check of `farmctl doctor` that fails."""
