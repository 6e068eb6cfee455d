# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import pytest

from farmd.files.shared_paths.gate import SyncGate


def said(state="current", *, sure_ns=0, away_ns=0, changes=0):
    path = {"path": "/srv", "state": state, "version": 1, "newest": 2, "cause": "", "change_count": changes}
    path["removed_count"] = 0
    path["changes"] = [{"name": "a", "kind": "added"}] * min(changes, 20)
    return {"sure_ns": sure_ns, "away_ns": away_ns, "paths": [path], "lagging": [], "silent": {}}


def standing(gate):
    return "open" if gate.is_open else "closed" if gate.is_closed else "as it was"


def test_a_node_that_was_away_is_closed_until_it_has_asked_the_others_afterwards():
    gate = SyncGate(away_ns=100)
    seen = [standing(gate)]
    for answer in (said(sure_ns=50), said("behind", sure_ns=150), said(sure_ns=150)):
        gate.record_status(answer)
        seen.append(standing(gate))

    assert seen == ["closed", "closed", "closed", "open"]


def test_a_restart_of_farmd_or_of_the_agent_moves_no_client():
    gate = SyncGate()
    assert standing(gate) == "as it was"
    gate.record_status(said(sure_ns=50, away_ns=100))
    assert standing(gate) == "closed"
    gate.record_status(said(sure_ns=150, away_ns=100))
    gate.record_status(said())
    assert standing(gate) == "as it was"


@pytest.mark.parametrize(
    ("state", "changes", "expected", "code"),
    [
        ("behind", 0, "closed", "sync-behind"),
        ("empty", 9, "closed", "sync-path-lost"),
        ("unmounted", 0, "closed", "sync-path-lost"),
        ("not-reloaded", 0, "closed", "sync-not-reloaded"),
        ("current", 5000, "open", "sync-local-change"),
    ],
)
def test_each_state_has_its_finding(state, changes, expected, code):
    gate = SyncGate()
    gate.record_status(said(state, sure_ns=1, changes=changes))

    assert (standing(gate), [one.kind.code for one in gate.findings("node1", has_lease=True)]) == (expected, [code])


def test_an_unfit_path_closes_the_gate_only_for_those_who_need_it():
    gate = SyncGate()
    gate.record_status(said("not-reloaded", sure_ns=150))

    assert [standing(gate.without(paths)) for paths in ({"/srv"}, {"/other"})] == ["open", "closed"]
    gate.record_status(said(sure_ns=150, away_ns=200))
    assert standing(gate.without({"/srv"})) == "closed"
