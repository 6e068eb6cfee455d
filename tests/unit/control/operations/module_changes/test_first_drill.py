# SPDX-License-Identifier: Apache-2.0
"""`module add` calls nothing proved that its standby has not proved, and switches nothing over unasked."""

from unittest.mock import Mock

import pytest

from farmd.control.operations.module_changes import first_drill
from farmd.control.operations.progress import run
from farmd.interfaces.cli.module import drill

NONE_YET = {"at": "", "good": True, "text": "", "running": False, "automatic": True, "failure": "", "impossible": ""}
ENDED = NONE_YET | {"at": "2026-08-01T03:00:00Z"}


@pytest.mark.parametrize(
    ("trial", "steps"),
    [
        (NONE_YET, ["drill-outstanding"]),
        (ENDED, ["drill-passed"]),
        (ENDED | {"good": False, "failure": "db has ended"}, ["drill-failed"]),
        (ENDED | {"good": False, "text": "a drill has no network"}, ["never-tried", "switchover-offered"]),
        (NONE_YET | {"impossible": "web has a device"}, ["never-tried", "switchover-offered"]),
    ],
)
def test_the_first_drill_is_told_as_it_is(monkeypatch, trial, steps):
    monkeypatch.setattr(first_drill, "_WITHIN_S", 0.0)
    cluster, operator, shown = Mock(), Mock(**{"offer_switchover.return_value": False}), []
    cluster.client().module().data = {"peer": "node2"}
    cluster.on().client().module().data = {"trial": trial}
    run(first_drill.prove_standby(cluster, "shop", operator), shown.append)
    assert [progress.step for progress in shown[1:]] == steps
    assert operator.offer_switchover.called == ("never-tried" in steps)


@pytest.mark.parametrize("yes", [False, True])
@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize("agrees", [False, True])
def test_only_a_persons_answer_allows_the_switchover(monkeypatch, yes, is_terminal, agrees):
    monkeypatch.setattr(drill.sys, "stdin", Mock(isatty=lambda: is_terminal))
    monkeypatch.setattr(drill.typer, "confirm", lambda *_, **__: agrees)
    monkeypatch.setattr(drill, "drill", switch := Mock())
    was_done = drill.offer_switchover(Mock(json=False), "shop", "node2", yes=yes)
    assert was_done == switch.called == (is_terminal and agrees and not yes)
