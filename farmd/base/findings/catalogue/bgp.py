# SPDX-License-Identifier: Apache-2.0
"""Findings about VIPs that are announced by BGP."""

from farmd.base.errors import FarmError
from farmd.base.findings.finding import Severity, error, warning

_SETTLED_S = 4.0
"""A routing daemon follows a change within this time."""
_LOGGED = "bgp.trouble"
_COMPARE = "Compare its configuration with what `farmctl node bgp {kind}` prints"

BGP_CANNOT_ANNOUNCE = error(
    "bgp-cannot-announce",
    "{me} cannot hand its VIPs to the routing daemon: {cause}",
    "See `ip address show farmd-bgp` and `dmesg`. The kernel must have veth interfaces",
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
)
BGP_DAEMON_DOWN = error(
    "bgp-daemon-down",
    "no routing daemon answers on {me}, so routers may send it no clients: {cause}",
    "Install FRR or BIRD, or see `systemctl status frr bird`. FRR needs bgpd=yes in /etc/frr/daemons. "
    "If the daemon has its socket elsewhere, set `routing_socket` below [node] in farm.toml",
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
    after_s=_SETTLED_S,
)
ROUTING_DAEMON_UNREACHABLE = BGP_DAEMON_DOWN.variant(
    severity=Severity.REFUSAL,
    about="the routing daemon",
    text="{cause}",
    remedy="See `systemctl status frr bird`",
    raises=FarmError,
)
ROUTING_DAEMON_FAILED = ROUTING_DAEMON_UNREACHABLE.variant(about="{daemon}", text="{daemon}: {cause}")
BGP_NO_SESSION = error(
    "bgp-no-session",
    "{daemon} on {me} has no established BGP session, so routers send it no clients",
    "See `{command}`. Check addresses and AS numbers on both sides, and that TCP port 179 and UDP port 3784 are open",
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
    after_s=_SETTLED_S,
)
BGP_SESSION_DOWN = warning(
    "bgp-session-down",
    "{daemon} on {me} has no BGP session with {neighbours}",
    BGP_NO_SESSION.remedy,
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
    after_s=_SETTLED_S,
)
BGP_NOT_EXPORTED = error(
    "bgp-not-exported",
    "{daemon} on {me} announces {vips} to no router",
    _COMPARE + ". Each IP version needs a session. Only farmd may put a VIP on an interface",
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
    after_s=_SETTLED_S,
)
BGP_NOT_WITHDRAWN = error(
    "bgp-not-withdrawn",
    "{daemon} on {me} announces {vips}, although this node should get no clients there",
    _COMPARE + ". It must announce a VIP only while the interface farmd-bgp has it",
    runbook="clients-fail#a-nodes-vips-are-not-announced",
    logged_as=_LOGGED,
    after_s=_SETTLED_S,
)
