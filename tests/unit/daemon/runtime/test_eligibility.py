# SPDX-License-Identifier: Apache-2.0
"""From conditions to the engine's health flag. `tests/sim/joint` has them in a cluster."""

import re

import pytest

from farmd.base.findings.catalogue.modules import STANDBY_STOPPED
from farmd.daemon.policy.eligibility import MET, decide, unknown, unmet
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.model.cluster.unavailability import Unavailability
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.sources import PACKAGE

FAILED = unmet(STANDBY_STOPPED(module="heavy"))
PLANNED = unmet(FAILED.finding, is_planned=True)
UNKNOWN = unknown("farmd has just started")


@pytest.mark.parametrize(
    ("conditions", "said", "change"),
    [
        ([MET, UNKNOWN, FAILED], "RECOVERING", (False, False)),
        ([FAILED, PLANNED], "NONE", (False, True)),
        ([FAILED], "NOT_WELL", None),
        ([FAILED], "UNATTENDED", (False, False)),
        ([MET, UNKNOWN], "NONE", None),
        ([MET, UNKNOWN], "NOT_WELL", None),
        ([MET], "NO_LISTENER", None),
        ([MET], "UNATTENDED", (True, False)),
        ([], "NOT_WELL", (True, False)),
    ],
)
def test_unmet_outweighs_unknown_and_unknown_outweighs_met(conditions, said, change):
    assert decide(conditions, Unavailability[said]) == change


async def test_the_engine_is_told_only_when_it_numbers_the_groups_as_we_do():
    engine = FakeEngine()
    eligibility = Eligibility(farms.config(), engine)
    eligibility.report(1, "disk", PLANNED)
    engine.goes_by_our_config = lambda _: False
    assert await eligibility.poll() == 1
    engine.ask.assert_not_called()
    del engine.goes_by_our_config
    await eligibility.poll()
    engine.ask.assert_called_once_with("hinder", group=1, there=True, ordered=True)
    assert (await eligibility.show()).data == [
        {"group": "heavy", "name": "disk", "state": "unmet", "finding": PLANNED.finding.as_problem()}
    ]


def test_the_flag_has_one_writer():
    call = re.compile(r"(?<!class )SetHealth\((?!\))")  # Neither its declaration, nor the engine's `case`.
    assert [path.name for path in PACKAGE if call.search(path.read_text())] == ["eligibility.py"]
