# SPDX-License-Identifier: Apache-2.0
"""Findings about standby drills: a standby that has failed one, and why there can be none."""

from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.modules import STANDBY_TEST_FAILED
from farmd.base.findings.finding import Severity, refusal, warning

STANDBY_WOULD_NOT_SERVE = STANDBY_TEST_FAILED.variant(
    severity=Severity.ERROR,
    remedy="Fix that on the standby, or on the primary if the file is mirrored. farmd tries again by itself, and "
    "`farmctl module drill {module} --standby` does so at once",
)
STANDBY_NOT_TRIED = warning(
    "standby-not-tried",
    "module {result}",
    "`farmctl module drill {module} --standby` tries again. If that cannot work, test with "
    "`farmctl module drill {module}`, and set "
    'trial = "manual" with `farmctl module edit {module}`',
    runbook="test-failover",
)

NO_STANDBY_TEST = refusal(
    "no-standby-test",
    "module {module}",
    "it has no systemd services that a drill could start",
    "Test it with `farmctl module drill {module}`, or write a script {script} that starts the application and tests it",
    runbook="test-failover",
    raises=NotFound,
)
NO_STANDBY_TEST_OF_GUESTS = NO_STANDBY_TEST.variant(
    text="{unit} runs a container or a virtual machine, which a drill cannot start"
)
DRILL_NOT_ISOLATED = NO_STANDBY_TEST.variant(
    text="{hindrance}, so no drill can be isolated",
    remedy="Test it with a switchover there and back: `farmctl module drill {module}`",
)

SANDBOX_OUT_OF_MEMORY = refusal(
    "sandbox-insufficient",
    "the drill",
    "it ran out of memory",
    "Raise MemoryMax with `systemctl edit farm-trial@.service`",
    runbook="test-failover",
)
SANDBOX_OUT_OF_ROOM = SANDBOX_OUT_OF_MEMORY.variant(
    text="the application wrote more than {size} outside its mirrored directories", remedy="Mirror what it writes"
)
SANDBOX_WITHOUT_SYSTEMD = SANDBOX_OUT_OF_MEMORY.variant(
    text="its own systemd has not started within {within_s:g} s", remedy="See trial.log in the mirror's folder"
)
QUERY_IMPOSSIBLE = SANDBOX_OUT_OF_MEMORY.variant(
    text="the application started, but its data could not be queried: {cause}",
    remedy="Give the module a script bin/trial_query",
)
TRIAL_GAVE_WAY = refusal(
    "standby-test-stopped",
    "the drill",
    "it was stopped, because the standby is needed, is being updated, or is not in sync with a primary",
    "Try again when `farmctl status` shows it as the standby",
    runbook="test-failover",
)
