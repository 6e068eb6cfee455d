# SPDX-License-Identifier: Apache-2.0
"""What other nodes find when they ask a node's services as a client would."""

from farmd.findings.catalogue.host import PORT_CLOSED
from farmd.findings.finding import error, warning

PROBE_UNANSWERED = PORT_CLOSED.variant(
    text="{server} does not answer at {vip} on {protocol} port {port}: a firewall drops it, or the service hangs",
    remedy=PORT_CLOSED.remedy + ". If the firewall is open, see the service's load and its access list",
    logged_as="port.closed",
)
PROBE_REFUSED = PROBE_UNANSWERED.variant(
    text="{server} refuses clients at {vip} on {protocol} port {port}: a firewall rejects them, or NAT leads to a "
    "service that is down",
    remedy="If a container publishes that port, check the service in it. " + PORT_CLOSED.remedy,
)
WRONG_SOURCE = error(
    "answers-from-wrong-address",
    "{server} answers clients of {vip} on {protocol} port {port} from another address, so they drop the answers",
    "Let the service listen on the VIP by name, instead of on all addresses. For unbound, set `interface: {vip}` or "
    "`interface-automatic: yes`. If it does so already, look for a source NAT rule",
    runbook="some-clients-fail",
    logged_as="port.closed",
)
ROUTER_UNREACHABLE = error(
    "router-unreachable",
    "the IPv{version} router does not answer {server}, though other nodes reach theirs",
    "On {server}, compare `ip -{version} route show default table all` with the other nodes, and check its switch port",
    runbook="some-clients-fail",
    logged_as="host.trouble",
)
UDP_UNPROBED = warning(
    "udp-not-probed",
    "farmd cannot test whether the firewall of {me} lets UDP clients in: {cause}",
    "Install nftables, or see why `nft list ruleset` fails",
    runbook="firewall",
)
