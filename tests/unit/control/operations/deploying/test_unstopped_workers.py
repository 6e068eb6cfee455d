# SPDX-License-Identifier: Apache-2.0
"""A maintenance needs consent while old code may go on where farmd cannot stop it."""

import pytest

from farmd.config.app.reader import parse_app
from farmd.control.operations.apps.migration import unstopped_workers
from farmd.model.plans import Needs

APP = 'name = "shop"\nhosts = ["shop.example"]\nweb.command = "true"\n'
EVERYWHERE = 'worker.mail = { command = "true", instances = "all" }\n'


def test_a_worker_on_a_node_that_is_away_needs_the_code():
    risk = unstopped_workers(parse_app(APP + EVERYWHERE), ["node2"])

    assert (risk.code, risk.needs) == ("workers-unreached", Needs.CODE)
    assert "mail on node2" in risk.text


@pytest.mark.parametrize(
    ("keys", "away"),
    [
        (EVERYWHERE, []),
        ('worker.mail.command = "true"', ["node2"]),
        (EVERYWHERE + 'data = "db"', ["node2"]),
    ],
)
def test_there_is_no_risk_if_all_workers_stop(keys, away):
    assert unstopped_workers(parse_app(APP + keys), away) is None
