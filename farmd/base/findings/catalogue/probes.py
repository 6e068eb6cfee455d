# SPDX-License-Identifier: Apache-2.0
"""What other nodes find when they ask a node's services as a client would."""

from farmd.base.findings.catalogue.host import PORT_CLOSED
from farmd.base.findings.catalogue.traffic import NETWORK_CUT_OFF
from farmd.base.findings.finding import Severity, error, warning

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
    runbook="clients-fail#some-clients-fail",
    logged_as="port.closed",
)
ROUTER_UNREACHABLE = error(
    "router-unreachable",
    "the IPv{version} router does not answer {server}, though other nodes reach theirs",
    "On {server}, compare `ip -{version} route show default table all` with the other nodes, and check its switch port",
    runbook="clients-fail#some-clients-fail",
    logged_as="host.trouble",
)
UDP_UNPROBED = warning(
    "udp-not-probed",
    "farmd cannot test whether the firewall of {me} lets UDP clients in: {cause}",
    "Install nftables, or see why `nft list ruleset` fails",
    runbook="firewall",
)
FLOATING_PORT_CLOSED = PROBE_UNANSWERED.variant(
    text="{server} listens on {protocol} port {port}, but no longer answers there at the floating VIP {vip}",
    remedy="Check the firewall and NAT on {server}. If you have closed the port on purpose, run `systemctl restart "
    "farmd` there: it then forgets the port, and clients notice nothing",
)
FLOATING_SERVICE_ENDED = error(
    "floating-service-ended",
    "{server} has the VIPs of module {module}, but nothing listens there any more on port {ports:,}",
    "Start the service, and give the module a `[[check]]` for it, so that the VIPs move when it fails. If the service "
    "is gone for good, run `systemctl restart farmd` on each node: it then forgets the ports",
    runbook="clients-fail#the-vip-is-silent",
    logged_as="port.closed",
    after_s=8.0,
)
ROUTER_CUT_OFF = NETWORK_CUT_OFF.variant(
    text="clients of {group} cannot reach {peer}: the IPv{version} router does not answer it, but answers another node",
    remedy=ROUTER_UNREACHABLE.remedy.replace("{server}", "{peer}"),
)
PORT_CUT_OFF = NETWORK_CUT_OFF.variant(
    text="clients of {group} cannot reach {peer} at {vip} on {protocol} port {port} any more, but reach another node",
    remedy="Compare the firewall and NAT of {peer} with the other nodes'. Clients go to another node if one can take "
    "them",
    logged_as="port.closed",
)
NETWORK_SPLIT = error(
    "vip-network-split",
    "{peer} and {other} do not reach each other on {interface}, which has VIPs, so clients may reach only one",
    "Check their switch ports and VLAN, and the links between the switches. farmd cannot tell which node is cut off: "
    "`farmctl drain NODE` moves the clients away from one",
    runbook="clients-fail#some-clients-fail",
    logged_as="host.trouble",
    after_s=8.0,
)
NETWORK_ALWAYS_SPLIT = NETWORK_SPLIT.variant(severity=Severity.WARNING)
PACKETS_LOST = warning(
    "packets-lost",
    "{server} loses packets on {interface}: about {percent}% of its probes get no answer",
    "Check its cable and switch port, and `ip -s link show {interface}`. `farmctl drain {server}` moves its clients "
    "away meanwhile",
    runbook="clients-fail#some-clients-fail",
    logged_as="host.trouble",
    varying=("percent",),
)
PACKETS_LOST_BETWEEN = PACKETS_LOST.variant(
    text="packets get lost on {interface} between {server} and {other}: about {percent}% of the probes get no answer",
    remedy="Check the cable and switch port of both, and `ip -s link show {interface}`",
)
LARGE_FRAMES_LOST = error(
    "large-frames-lost",
    "{peer} loses frames of {size} bytes on {interface}, while small ones pass and other nodes lose none: uploads and "
    "long answers hang there",
    "Give the switch port, VLAN or tunnel of {peer} an MTU of {size}, or lower the MTU of {interface} to what they "
    "carry. Meanwhile its clients go to another node if one can take them",
    runbook="clients-fail#some-clients-fail",
    logged_as="host.trouble",
)
LARGE_FRAMES_LOST_BETWEEN = LARGE_FRAMES_LOST.variant(
    text="frames of {size} bytes get lost on {interface} between {peer}, while small ones pass: uploads and long "
    "answers may hang",
    remedy="Give their switch ports, VLAN or tunnel an MTU of {size}, or lower the MTU of {interface} to what they "
    "carry. farmd cannot tell that one node is at fault, and moves no clients: `farmctl drain NODE` does",
)
LARGE_PACKETS_LOST = error(
    "large-packets-lost",
    "full-size TCP segments get lost between {peer}, while small ones pass",
    "A link between them has a smaller MTU, and no ICMP message says so. Raise that MTU, let ICMP through, or lower "
    "the MTU of the nodes' interfaces or routes",
    runbook="clients-fail#some-clients-fail",
    logged_as="node.unasked",
)
