# SPDX-License-Identifier: Apache-2.0
# SPDX-License-Identifier: Apache-2.0
"""A maintenance needs consent while old code may go on where farmd cannot stop it."""

import pytest

from farmd.config.app.reader import parse_app
from farmd.control.operations.apps.migration import unstopped_workers
from farmd.model.cluster.nodes import MemberState
from farmd.model.plans import Needs

APP = 'name = "shop"\nhosts = ["shop.example"]\nweb.command = "true"\n'
EVERYWHERE = 'worker.mail = { command = "true", instances = "all" }\n'


def risk_of(keys, state):
    members = [{"name": "node1", "state": MemberState.UP}, {"name": "node2", "state": state}]
    return unstopped_workers(parse_app(APP + keys), members)


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.LEFT, MemberState.UNSEEN])
def test_a_worker_on_a_node_that_is_away_needs_the_code(state):
    risk = risk_of(EVERYWHERE, state)

    assert (risk.code, risk.needs) == ("workers-unreached", Needs.CODE)
    assert "mail on node2" in risk.text


@pytest.mark.parametrize(
    ("keys", "state"),
    [
        (EVERYWHERE, MemberState.UP),
        ('worker.mail.command = "true"', MemberState.FAILED),
        (EVERYWHERE + 'data = "db"', MemberState.FAILED),
    ],
)
def test_there_is_no_risk_if_all_workers_stop(keys, state):
    assert risk_of(keys, state) is None
