# SPDX-License-Identifier: Apache-2.0
"""When a mirror's agent that runs old code is replaced."""

from __future__ import annotations

import pytest

from farmd.daemon.planned_work.renewal import RenewalStep, primary_step, standby_step

DONE = {"version": "2", "files": "b", "kind": "deb", "architecture": "x86_64", "runs": False, "state": "done"}
DONE |= {"state_age_s": 5}
LONG_AGO = {"state_age_s": 86400}


@pytest.mark.parametrize(
    ("agent", "is_upgrading", "step"),
    [
        ({}, False, RenewalStep.RESTART),
        ({}, True, RenewalStep.WAIT),
        ({"role": "target"}, False, RenewalStep.WAIT),
        ({"job": {"what": "verify", "state": "running"}}, False, RenewalStep.WAIT),
        ({"job": {"what": "verify", "state": "done"}}, False, RenewalStep.RESTART),
        ({"job": {"what": "verify", "state": "failed"}}, False, RenewalStep.RESTART),
        ({"peer": {"connected": False}}, False, RenewalStep.LEAVE),
    ],
)
def test_a_standby_restarts_when_it_is_in_sync_and_the_upgrade_stays(agent, is_upgrading, step) -> None:
    assert standby_step({"role": "secondary", "peer": {"connected": True}, **agent}, is_upgrading=is_upgrading) is step


@pytest.mark.parametrize(
    ("here", "there", "standby", "step"),
    [
        ({}, {}, {"outdated": False}, RenewalStep.SWITCH_OVER),
        (LONG_AGO, {}, {"outdated": False}, RenewalStep.SWITCH_OVER),
        ({}, {"kind": "rpm", "files": "c"}, {"outdated": False}, RenewalStep.SWITCH_OVER),
        ({}, {}, {"outdated": True}, RenewalStep.WAIT),
        ({}, {}, {}, RenewalStep.WAIT),
        ({}, {"files": "a"}, {"outdated": False}, RenewalStep.WAIT),
        ({}, {"runs": True, "state": "checking"}, {"outdated": False}, RenewalStep.WAIT),
        (LONG_AGO, LONG_AGO, {"outdated": False}, RenewalStep.LEAVE),
        ({"state": ""}, {"state": "went back"}, {"outdated": False}, RenewalStep.LEAVE),
    ],
)
def test_a_primary_moves_only_right_after_an_upgrade_and_only_to_the_new_code(here, there, standby, step) -> None:
    assert primary_step(DONE | here, DONE | there, standby, can_move=True) is step


@pytest.mark.parametrize(("here", "step"), [({}, RenewalStep.WAIT), (LONG_AGO, RenewalStep.LEAVE)])
def test_a_primary_waits_for_a_peer_whose_upgrade_restarts_its_farmd(here, step) -> None:
    assert primary_step(DONE | here, {}, {}, can_move=True) is step
