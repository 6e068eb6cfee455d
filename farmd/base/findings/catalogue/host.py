# SPDX-License-Identifier: Apache-2.0
"""Findings about a server itself: its firewall, and the start of farmd's processes."""

from farmd.base.errors import DaemonUnreachable, FarmError, KernelError, TimedOut
from farmd.base.findings.finding import error, refusal, warning

# ---- firewalls ----

_OPEN = (
    "Run `farmctl node firewall --open` on {server}. If that finds nothing to open, see `nft list ruleset` "
    "there: clients "
    "and the other nodes must get in. If NAT passes that port on, accept `ct status dnat` in the chains `input` "
    "and `forward`"
)
PORT_CLOSED = error(
    "port-closed",
    "another node cannot connect to {server} on tcp port {port}: a firewall may drop clients, too",
    _OPEN,
    runbook="firewall",
)
PORT_REJECTS = PORT_CLOSED.variant(
    text="{server} refuses another node on tcp port {port}, but not itself: a firewall may reject clients, or a NAT "
    "rule in `prerouting` is missing"
)
MIRROR_PORT_CLOSED = error(
    "mirror-port-blocked",
    "the mirror of {module} cannot connect anew: {me} does not reach TCP port {port} of {peer}",
    "Open that port between the two nodes: run `farmctl node firewall --open` on both",
    action="firewall",
    runbook="firewall",
)
PORT_UNTESTED = warning(
    "nat-port-untested",
    "farmd cannot test whether the firewall of {me} lets clients reach tcp port {port} behind NAT",
    "Let that NAT rule match {address}, too: with nftables, `fib daddr type local` instead of the VIP",
)
FIREWALL_FAILED = refusal(
    "firewall-failed",
    "{program}",
    "{why}",
    "As root on that node, run `farmctl node firewall`: it lists the ports and the commands that open them",
    raises=KernelError,
)
NFT_NOT_LASTING = warning(
    "firewall-not-lasting",
    "nftables.service is not enabled, so these rules last only until the firewall is loaded again",
    "Run `nft -f {file}` at the end of whatever loads it",
)

# ---- joining ----

_OPEN_FOR_NEW = (
    "Run `farmctl node firewall --open --from {own}` on {address}, and "
    "`farmctl node firewall --open --from {address}` on {own}"
)
JOIN_TCP_CLOSED = refusal(
    "join-port-closed",
    "the new server",
    "TCP port {port} of {address} does not answer {own} ({why})",
    _OPEN_FOR_NEW,
    runbook="config-stuck#a-join-fails",
)
JOIN_UDP_CLOSED = JOIN_TCP_CLOSED.variant(
    text="datagrams of {size} bytes to UDP port {port} of {address} do not come back to {own}"
)

# ---- starts ----

START_FAILED = refusal("start-failed", "{process}", "it did not start: {said}", "{see_log}", raises=FarmError)
PROCESS_NOT_RUNNING = refusal(
    "process-not-running", "{process}", "it does not run on this node", "{remedy}", raises=DaemonUnreachable
)
PROCESS_NOT_STARTED = PROCESS_NOT_RUNNING.variant(text="{cause}")
START_HANGS = refusal("start-hangs", "{process}", "{why}", "{see_log}", raises=TimedOut)
