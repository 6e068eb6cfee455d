# SPDX-License-Identifier: Apache-2.0
"""Findings about clients that `client_limits` refuse, or that a proxy should refuse."""

from farmd.base.findings.catalogue.blocking import BLOCKS_NOT_KEPT
from farmd.base.findings.finding import warning

CLIENTS_LIMITED = warning(
    "clients-limited",
    "the client_limits of {limited} have refused {attempts} to connect to {server} in the last five minutes"
    "{clients:?, most of them from {clients}}",
    "If those are visitors, raise the limits or add the addresses to `exempt`"
    "{owner:?, with `farmctl module edit {owner}`}. `farmctl debug counters --node {server}` has the counts",
    runbook="block-clients",
    logged_as="clients.limited",
    varying=("attempts", "clients"),
)
BLOCKS_NOT_IN_PROXY = BLOCKS_NOT_KEPT.variant(
    text="the HAProxy of {module} cannot be given the list of blocked clients, so those behind a CDN may pass: {cause}",
    remedy="Check the free memory, and `journalctl -u farm-proxy@{module}`. farmd keeps trying",
)
