# SPDX-License-Identifier: Apache-2.0
"""A node's link cannot carry what is sent to it."""

from farmd.base.findings.finding import warning

LINK_FULL = warning(
    "link-full",
    "the link of {node} seems full: {interface} receives {mbit} Mbit/s, and about {percent}% of the packets are lost",
    "See what comes in with `farmctl top`, and limit it at the router. With delivery flood or multicast, each node "
    "receives the traffic of the whole cluster. If the link can carry much more, check its cable and switch port",
    runbook="clients-fail#some-clients-fail",
    logged_as="link.full",
    varying=("mbit", "percent"),
)
