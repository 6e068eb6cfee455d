# SPDX-License-Identifier: Apache-2.0
"""Giving a removed module's services back to systemd."""

from farmd.base.findings.finding import refusal, warning

SERVICES_NOT_GIVEN_BACK = warning(
    "services-not-given-back",
    "the module {removed} is removed, but its services on {me} are not yet as they were before it: {cause}",
    "See `journalctl -e` on {me}. farmd tries again every 10 seconds",
    runbook="go-back",
)
KEPT_SERVICE_DOWN = refusal(
    "kept-service-down",
    "module {module}",
    "it is removed, but {units} does not run on {node}",
    "See `farmctl status` and `journalctl -e` on {node}. Then start it there with systemctl",
)
