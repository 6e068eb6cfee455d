# SPDX-License-Identifier: Apache-2.0
"""Findings about OCF resource agents, and about VIPs that a provider routes."""

from farmd.base.findings.finding import error, warning

NO_META_DATA = warning(
    "ocf-no-meta-data",
    "the parameters of agent {agent} are not checked, because its action meta-data fails: {cause}",
    "Correct the agent, or set its timeouts in module.toml",
)
ASKS_PACEMAKER = warning(
    "ocf-needs-pacemaker",
    "agent {agent} has calls of {tool}, which work only under Pacemaker",
    "Test a failover: some agents need it only for roles or for options",
)
NEVER_PROMOTED = ASKS_PACEMAKER.variant(
    text="agent {agent} has roles, but farmd only starts, stops and monitors it",
    remedy="Give it parameters with which it serves without a promotion",
)

ROUTE_UNCONFIRMED = error(
    "route-unconfirmed",
    "module {module} runs on {me}, but its clients may be routed elsewhere: {cause}",
    "Fix that; farmd goes on trying, and leaves the module here. If only this node has the fault, drain it",
    runbook="rented-servers#a-providers-floating-ip",
    logged_as="module.route_unconfirmed",
    after_s=5.0,
)
AGENT_UNFIT = error(
    "ocf-standby-unfit",
    "module {module} could not fail over to {standby}: {cause}",
    "Fix that on {standby}; farmd tries again by itself",
    runbook="rented-servers#a-providers-floating-ip",
    logged_as="module.agent_unfit",
    after_s=5.0,
    nodes_in="standby",
)
PEER_AGENT_UNFIT = AGENT_UNFIT.variant(logged_as="", after_s=0.0)
ROUTE_UNTRIED = warning(
    "route-untried",
    "no failover of module {module} has shown yet that agent {agent} may route the VIP to {me}",
    "Test a failover to {me}: run `farmctl drain` on the module's owner, and afterwards `farmctl undrain`",
    runbook="rented-servers#a-providers-floating-ip",
    after_s=5.0,
)
