# SPDX-License-Identifier: Apache-2.0
"""Findings about administration: users, upgrades, drills, planned commands, notifications."""

from farmd.base.errors import BadRequest, FarmError, KernelError, NotFound, NotPermitted, TimedOut
from farmd.base.findings.finding import refusal, warning

NOTIFICATION_FAILED = warning(
    "notification-failed",
    "a message about the cluster was not sent: {cause}",
    "Fix that, then run `farmctl debug notify`",
    events=("story.unsent",),
    runbook="monitoring",
)

CERTIFICATE_INVALID = refusal(
    "certificate-invalid",
    "the certificate",
    "it cannot be read: {cause}",
    "Give PEM files without a password",
    runbook="watch#the-console",
    raises=BadRequest,
)
CERTIFICATE_KEY_DIFFERS = CERTIFICATE_INVALID.variant(
    about="the key", text="it belongs to another certificate", remedy="Give the first certificate's key"
)
DRILL_RUNNING = refusal(
    "drill-running",
    "module {module}",
    "a drill of {running} is under way",
    "Wait for its end: see `farmctl events`",
    runbook="test-failover",
)
STANDBY_HAS_ERROR = refusal(
    "standby-has-error",
    "standby {standby}",
    "{cause}",
    "On {standby}: {remedy}. Drill again when `farmctl status` no longer shows this",
    runbook="switchover-refused",
)
DRILL_FAILED = refusal(
    "drill-failed",
    "module {module}",
    "{cause}. {back}",
    "See `farmctl status`",
    runbook="test-failover",
    raises=FarmError,
)
DRILL_FIREWALL = DRILL_FAILED.variant(
    about="its new primary",
    text="it is healthy on {primary}, but does not answer {node}: {trouble}. See the firewall of {primary}",
    remedy="Open the port",
)
DRILL_NO_ANSWER = DRILL_FAILED.variant(about="its new primary", text="it does not answer {node}: {trouble}")
DRILL_MODULE_FAILED = DRILL_FAILED.variant(text="on {node} it {trouble}", remedy="Fix that")
DRILL_TIMED_OUT = refusal(
    "drill-timed-out",
    "module {module}",
    "after {within_s:g} s {states}",
    "See `farmctl events {module}`",
    runbook="test-failover",
    raises=TimedOut,
)
DRILL_NOT_SERVING = refusal(
    "drill-not-ready",
    "module {module}",
    "it serves no clients on {primary}",
    "A drill needs a module that serves: see `farmctl --node {primary} status {module}`",
    runbook="test-failover",
)
DRILL_NO_STANDBY = DRILL_NOT_SERVING.variant(
    text="it is not protected now: {states}",
    remedy="A drill needs a primary and a standby, both Ready: see `farmctl status --verbose`",
)
DRILL_NOT_TIMED = refusal(
    "drill-not-timed",
    "module {module}",
    "farmd has timed no swap of it since it started",
    "Run the drill again",
    raises=NotFound,
)
LOGIN_FROM_ELSEWHERE = refusal(
    "login-refused",
    "login",
    "it did not begin in this browser",
    "Sign in again",
    runbook="watch#the-console",
    raises=NotPermitted,
)
WRONG_PASSWORD = LOGIN_FROM_ELSEWHERE.variant(
    text="name or password is wrong", remedy="Try again, or see `farmctl user password`"
)
NO_SESSION = refusal("no-session", "a ticket", "you have no session", "Log in", raises=NotPermitted)
NO_OPENID_PROVIDER = refusal(
    "no-openid-provider",
    "{file}",
    "this node has none",
    "Sign in with a password",
    runbook="watch#the-console",
    raises=NotFound,
)
NO_SUCH_OPERATION = refusal(
    "no-such-operation",
    "{name}",
    "there is no such job",
    "Ask for {removal}, {restart} or {checkup}",
    raises=NotFound,
)
CANNOT_REMOVE_ITSELF = refusal(
    "cannot-remove-itself",
    "node {node}",
    "a node cannot remove itself",
    "Open the console of another node",
    runbook="add-remove-node",
)
TOO_MANY_PLANNED = refusal(
    "too-many-planned",
    "your command",
    "{most} are planned already",
    "Cancel a planned command first",
    raises=BadRequest,
)
NOT_PLANNED = refusal("not-planned", "this command", "it is not planned any more", "See the overview", raises=NotFound)
NO_SUCH_STORY = refusal(
    "no-such-story", "story {story}", "there is no such story", "See `farmctl why`", raises=NotFound
)
NOTIFY_NOT_CONFIGURED = refusal(
    "notify-not-configured",
    "messages about failovers",
    "farm.toml names no recipient, and root gets no mail on this node",
    'Write a table [notify] with mail = ["you@example.com"] into farm.toml, then run `farmctl apply`',
    runbook="monitoring",
)
ROOT_MAIL_NOT_SENT = refusal(
    "root-mail-not-sent",
    "sendmail",
    "{cause}",
    "Repair this node's mail server, or name a recipient under [notify] in farm.toml",
    runbook="monitoring",
)
NOTIFICATION_TEST_FAILED = refusal(
    "notification-test-failed",
    "the test message",
    "{cause}",
    "Look at the table [notify] in farm.toml, or without one at this node's mail server",
    runbook="monitoring",
)
UPGRADE_RUNNING = refusal(
    "upgrade-running",
    "the package",
    "another package is being installed",
    "See `farmctl status` in a minute",
    runbook="reboot#upgrade-farmd",
)
PACKAGE_DAMAGED = refusal(
    "package-damaged",
    "the package",
    "it arrived incomplete or damaged",
    "Send it again",
    runbook="reboot#upgrade-farmd",
)
NOT_INSTALLED_FROM_PACKAGE = refusal(
    "not-installed-from-package",
    "this node",
    "farmd was not installed from its package here",
    "{remedy}",
    runbook="reboot#upgrade-farmd",
)
PACKAGE_DOES_NOT_FIT = refusal(
    "package-does-not-fit",
    "the package",
    "it is a .{given} for {built_for}",
    "Name the .{needed} for {architecture}",
    runbook="reboot#upgrade-farmd",
)
UPGRADE_FAILED = refusal(
    "upgrade-failed", "{program}", "{cause}", "See `journalctl -xe`", runbook="reboot#upgrade-farmd", raises=KernelError
)
