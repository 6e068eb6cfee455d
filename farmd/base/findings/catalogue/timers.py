# SPDX-License-Identifier: Apache-2.0
"""Findings about a module's timers."""

from farmd.base.errors import BadRequest, TimedOut
from farmd.base.findings.finding import refusal, warning

_ENDS = "The next good run ends this warning"

TIMER_FAILED = warning(
    "timer-failed",
    "timer {timer} of {module} has failed in its run of {due} on {ran_on}: {cause}",
    f"See `farmctl logs {{module}}`. {_ENDS}",
    runbook="single-instance",
    logged_as="timer.failed",
)
TIMER_CUT_OFF = warning(
    "timer-cut-off",
    "timer {timer} of {module} may not have finished its run of {due} on {ran_on}: {cause}",
    f"farmd repeats no run. See in `farmctl logs {{module}}` how far it came. {_ENDS}",
    runbook="single-instance",
    logged_as="timer.cut_off",
)
TIMER_MISSED = warning(
    "timer-missed",
    "timer {timer} of {module} has missed its run of {due}: {cause}",
    f"farmd makes up for missed times by one run, as soon as it can. {_ENDS}",
    runbook="single-instance",
    logged_as="timer.missed",
)
TIMER_UNSCHEDULED = warning(
    "timer-unscheduled",
    "timer {timer} of {module} does not run, because farmd cannot work out its times: {cause}",
    "Correct its `schedule`. `systemd-analyze calendar SCHEDULE` tries one",
    runbook="single-instance",
    logged_as="timer.unscheduled",
)
SCHEDULE_UNREADABLE = refusal(
    "schedule-unreadable",
    'the schedule "{schedule}"',
    "{cause}",
    'Write one such as "daily", "*:0/15" or "Mon 03:30 Europe/Berlin". See `man systemd.time`',
)
DRAIN_JOBS_RUN = refusal(
    "drain-jobs-run",
    "drain of {node}",
    "its connections have ended, but not {jobs}",
    "Leave {node} switched on, and give the command again",
    runbook="single-instance",
    raises=TimedOut,
)
NOT_TIMER_RUNS = refusal(
    "not-timer-runs",
    "runs",
    "is not what another node's farmd sends",
    "Leave this route to farmd",
    raises=BadRequest,
)
