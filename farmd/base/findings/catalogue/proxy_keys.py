# SPDX-License-Identifier: Apache-2.0
"""Findings about a module's keys that have no effect behind a proxy. A change that brings a new one is refused."""

from farmd.base.findings.finding import warning

KEPT_CONNECTIONS_IDLE = warning(
    "key-idle-behind-proxy",
    'move_connections = "none" has no effect behind {proxy}, which chooses a node of {module} for each request',
    "Remove it with `farmctl module edit {module}`. In {proxy}, the same key leaves the clients' connections open",
    about="module {module}",
    runbook="proxy",
)
FIXED_BALANCE_IDLE = KEPT_CONNECTIONS_IDLE.variant(
    text='balance = "fixed" has no effect behind {proxy}, which leaves out a node that fails its requests',
    remedy="Remove it with `farmctl module edit {module}`",
)
LIMITS_OVERRULED = KEPT_CONNECTIONS_IDLE.variant(
    text="its client_limits have no effect behind {proxy}, which has other ones",
    remedy="Keep the table in only one of the two modules, with `farmctl module edit`",
)
LIMITS_OF_SITE_IDLE = KEPT_CONNECTIONS_IDLE.variant(
    text="its client_limits have no effect behind {proxy}, whose ports all sites share",
    remedy="Move the table to {proxy}, with `farmctl module edit`",
)
LIMITS_WITHOUT_FILTER = KEPT_CONNECTIONS_IDLE.variant(
    text='its client_limits need the filter, and delivery "external" has none',
    remedy="Remove them with `farmctl module edit {module}`, and set limits in the `lines` of {proxy}",
)
VIP_WITHOUT_PROXY = KEPT_CONNECTIONS_IDLE.variant(
    text="it is not served at its VIP {address}, because its clients come through {proxy}, which lacks that VIP",
    remedy="Give {proxy} that VIP, too, or remove it with `farmctl module edit {module}`",
)
