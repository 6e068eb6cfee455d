# SPDX-License-Identifier: Apache-2.0
"""Findings about clients: groups that nobody serves, and services that are gone while their nodes are fine."""

from farmd.base.findings.finding import error, refusal, warning

_START = (
    "If the service runs, let it listen on the VIP or on all addresses: `ss -lntup` shows where it listens. "
    "If NAT should lead to it, `nft list ruleset` must show that rule in both `prerouting` and `output`. "
    "If it does not run, start it: `systemctl --failed` and `journalctl -u UNIT` say why it has ended"
)
_WHO_SERVES = (
    "{able:?; clients are served by {able}}"
    "{is_refused:?, and no other node can serve all of service {group}: some new clients are refused}"
)
_OWN_GROUPS = (
    "{is_mixed:?; or give each service a group of its own in farm.toml, so that each goes to nodes that have it}"
)

NO_LISTENER = error(
    "no-listener",
    "nothing listens on {rules} here since {since} UTC" + _WHO_SERVES,
    _START + _OWN_GROUPS,
    runbook="module-restarts",
    events=("service.lost", "service.silent"),
)
NO_LISTENER_ANYWHERE = NO_LISTENER.variant(
    text="nothing listens on {rules} on {serving} since {since} UTC: new clients are refused",
    remedy=_START,
    runbook="clients-fail#the-vip-is-silent",
)
NO_LISTENER_YET = NO_LISTENER.variant(text="nothing on {me} listens on {rules}", remedy=_START)

NETWORK_CUT_OFF = error(
    "node-cut-off",
    "clients of {group} cannot reach {peer}: no host answers it on {interfaces:,}, where another node gets answers",
    "Check the switch port of {peer}, and its VLAN. Clients go to another node if one can take them",
    runbook="clients-fail#some-clients-fail",
    logged_as="host.trouble",
    varying=("interfaces",),
)
PEER_CANNOT_SERVE = error(
    "peer-cannot-serve",
    "{peer} cannot serve new clients of service {group}: {why}" + _WHO_SERVES,
    "See `farmctl status` on {peer}"
    "{is_unwell:?. If it is stopped there, run `farmctl --node {peer} module start {group}`}" + _OWN_GROUPS,
    runbook="module-restarts",
)
PEER_SERVES_UNWELL = PEER_CANNOT_SERVE.variant(
    text="a check of module {group} fails on {peer}, too", remedy="See `farmctl status` on {peer}"
)
PEER_LACKS_PORT = PEER_CANNOT_SERVE.variant(text="a port of service {group} has no listener on {peer}" + _WHO_SERVES)

FARMD_STOPPED = error(
    "farmd-stopped",
    "farmd does not run on {peer}, or hangs: nobody starts or watches modules there",
    "Run `systemctl start farmd` on {peer}",
    runbook="node-unhealthy",
)
FARMD_STOPPED_IN_GROUP = FARMD_STOPPED.variant(text=PEER_CANNOT_SERVE.text, remedy=FARMD_STOPPED.remedy + _OWN_GROUPS)

FILTER_LOST = error(
    "filter-lost",
    "{me} serves no clients: its filter was lost, and the new filter waits for a new engine",
    "Wait a minute; then see `journalctl -u farm-engine`",
    runbook="node-unhealthy",
)

GROUP_UNSERVED = error(
    "group-unserved",
    "no node takes new clients of service {group}: each is away, drained or has weight 0",
    "Run `farmctl undrain NODE` or `farmctl node weight NODE 100 --group {group}`",
    runbook="clients-fail#the-vip-is-silent",
)
MODULE_UNSERVED = error(
    "module-unserved",
    "nobody serves {module}{pair:?; its nodes are {pair}}",
    "See `farmctl status` on {servers}",
    runbook="no-primary",
)

DRAINED_NODE_SERVES = warning(
    "drained-node-serves",
    "{node} is drained, but still gets new clients of service {group}, because no other node can serve them",
    "Start the application on the other nodes, give one a weight above 0, or end the drain: `farmctl undrain {node}`",
    action="ready",
    runbook="reboot",
)
ROLL_UNDER_WAY = warning(
    "roll-under-way",
    "{what} by {by}, {turn}: {server}{is_draining:? lets its requests end}{is_out:? is changed and checked}"
    "{is_canary:? is the canary}",
    "Wait. If the command was killed, this ends by itself within {lease_s} s",
    runbook="deploy",
)
ROLL_ELSEWHERE = ROLL_UNDER_WAY.variant(text="{what} by {by}: {server} gets no clients meanwhile", remedy="Wait")
NODE_RECOVERING = warning(
    "node-recovering",
    "{peer} can serve {group} again, and gets its clients back soon",
    "Wait {first_s:g} s. Only a node that has failed repeatedly waits longer, at most {most_s:g} s",
    runbook="reboot",
)

TWO_DATABASES = refusal(
    "two-databases",
    "rule {rule}",
    "without the mirror of module {former}, it can send clients to two databases",
    "Take that rule out: `farmctl module remove {former}` does so while the module is there. "
    "Only if several nodes may serve that port at once, delete {file} on each node",
    runbook="no-primary#split-brain",
)
NO_SECOND_DATABASE = "Do not start a second database: first fix rule {rule}"
"""While there is such a rule, this replaces each remedy that would start a service."""
