# SPDX-License-Identifier: Apache-2.0
"""Findings about the access logs that modules name. None quotes a log: it has clients' data."""

from farmd.base.findings.finding import warning

ACCESS_LOG_UNREADABLE = warning(
    "access-log-unreadable",
    "the access log {path} cannot be read ({cause}), so errors in it move no clients",
    "Let the group adm read the file and enter its directory, also after a rotation. farmd sees nothing in /home or "
    "/root. Or correct `access_log` with `farmctl module edit`",
    runbook="own-service",
)
ACCESS_LOG_NOT_A_FILE = ACCESS_LOG_UNREADABLE.variant(
    text="the access log {path} is not a regular file, so errors in it move no clients",
    remedy="Let the application log to a file, or correct `access_log` with `farmctl module edit`",
)
ACCESS_LOG_NOT_UNDERSTOOD = warning(
    "access-log-not-understood",
    "farmd finds no client's IP address and status in the last lines of {path}, so errors in it move no clients",
    "Log in the format common, combined or vhost_combined, or as JSON with `remote_addr` and `status`. Or correct "
    "`access_log` with `farmctl module edit`",
    runbook="own-service",
)
ACCESS_LOG_SILENT = warning(
    "access-log-silent",
    "module {module} has HTTPS clients, but they leave no lines in its access logs ({paths:,}), so farmd sees none of "
    "their errors",
    "If a site has a log of its own, run `farmctl module add nginx` or `apache` again, or correct `access_log` with "
    "`farmctl module edit {module}`. If the log is buffered, have it flushed every second",
    runbook="own-service",
    after_s=10.0,
)
