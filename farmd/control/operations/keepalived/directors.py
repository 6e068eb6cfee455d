# SPDX-License-Identifier: Apache-2.0
"""Has LVS directors outside of the cluster give up their VIPs, and take them again.

farmd has no access to them. So a command on this node does it, or a person, and the nodes watch who answers ARP.
"""

from __future__ import annotations

from collections.abc import Callable

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.findings.catalogue.keepalived import DIRECTORS_NOT_SWITCHED
from farmd.control.operations.keepalived.vip_survey import VipSurvey
from farmd.control.operations.progress import Polls, Progress, Steps, ignoring_errors, slow_call

_COMMAND_S = 60.0
_PERSON_S = 600.0


def stop_directors(survey: VipSurvey, command: str) -> Steps[None]:
    """Stop the LVS directors by `command`, and wait until no host answers ARP for the VIPs of `survey`.

    Without a `command`, the operator is asked to stop them.
    """
    yield from _switch_directors(survey, "stop", command, lambda resolved: not resolved)


def start_directors(survey: VipSurvey, command: str) -> Steps[None]:
    """Start the LVS directors by `command`, or ask the operator to, and wait until a host answers for the VIPs."""
    yield from _switch_directors(survey, "start", command, bool)


def _switch_directors(survey: VipSurvey, verb: str, command: str, is_done: Callable[[set[str]], bool]) -> Steps[None]:
    """Start or stop (`verb`) the LVS directors by the shell `command`, or ask the operator to if it is empty.

    Then wait until `is_done` accepts the set of the VIPs in `survey` for which a host answers ARP. Raises
    DIRECTORS_NOT_SWITCHED if the command fails or the wait times out.
    """
    if command:
        yield Progress("directors", f"running --{verb}-command for the directors")
        if failure := (yield from slow_call(lambda: _run_shell(command), f"--{verb}-command")):
            raise DIRECTORS_NOT_SWITCHED.error(verb=verb, cause=failure)
    else:
        first = "backups" if verb == "stop" else "master"
        yield Progress("directors", f"now {verb} keepalived on the directors, the {first} first", kind="remark")
    for poll in Polls(_COMMAND_S if command else _PERSON_S):
        with ignoring_errors():
            if is_done({vip for data in (yield from survey.ask()).values() for vip in data["resolved"]}):
                return
        yield from poll.remind(f"the directors to {verb}")
    cause = "a host still answers for the VIPs" if verb == "stop" else "no host answers for the VIPs"
    raise DIRECTORS_NOT_SWITCHED.error(verb=verb, cause=cause)


def _run_shell(command: str) -> str:
    try:
        return programs.run(["/bin/sh", "-c", command], _COMMAND_S).failure
    except OSError as error:
        return reason(error)
