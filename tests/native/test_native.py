# SPDX-License-Identifier: Apache-2.0
"""The filter as a program of this machine: against its oracle, under sanitizers, and fuzzed. The short form;
`make fuzz` is the long one."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.model.network.rules import MAX_GROUPS
from tests.native.build import ROOT, Kind, build
from tests.native.campaign import campaign, report
from tests.native.classifier import Classifier
from tests.native.fuzz import coverage, fuzz, lines_covered
from tests.native.mutants import MUTANTS
from tests.native.oracle import OWN, Oracle
from tests.native.packets import Generator
from tests.native.worlds import NODES, WORLDS

FUZZED_S = 10
LINES_COVERED = 95.0
"""Per cent. The seeds alone reach that, so it does not depend on luck or on a fast machine."""


def test_the_filter_agrees_with_its_oracle() -> None:
    tally = campaign(build(Kind.CLASSIFIER), 30_000, seed=2)

    assert not tally.differences, report(tally)
    assert len(tally.reasons) == 28, report(tally)  # every reason there is, and none
    assert len(tally.buckets) > 8_000


def test_every_mutant_can_still_be_made() -> None:
    texts = {mutant.file: (ROOT / "ebpf" / mutant.file).read_text() for mutant in MUTANTS}

    assert [mutant.name for mutant in MUTANTS if texts[mutant.file].count(mutant.old) != 1] == []


def test_no_decision_depends_on_what_was_never_written() -> None:
    tally = campaign(build(Kind.CLASSIFIER_MEMORY), 7_500, seed=3)

    assert not tally.differences, report(tally)


def test_no_input_breaks_a_rule(tmp_path: Path) -> None:
    fuzzed = fuzz(FUZZED_S, corpus=tmp_path)
    assert not fuzzed.broken, fuzzed.broken
    table = coverage(tmp_path)

    print(table)
    assert lines_covered(table) >= LINES_COVERED, table


@pytest.mark.parametrize("farm", range(len(WORLDS)))
def test_the_oracle_notices(farm: int) -> None:
    """A filter with one other bucket, and one that thinks the lease is over, would be found out."""
    world = WORLDS[farm]
    oracle, generator = Oracle(world), Generator(world, "notices")
    oracle.bitmaps = [bytes([OWN]) * 4096] * MAX_GROUPS
    arrivals = [generator.arrival() for _ in range(500)]
    with Classifier(build(Kind.CLASSIFIER)) as classifier:
        classifier.configure(world.table)
        classifier.macs(NODES)
        classifier.lease(True)
        for group in range(MAX_GROUPS):
            classifier.bitmaps(group, bytes([OWN]) * 4095 + bytes(1))
        told = classifier.classify(arrivals)
        classifier.lease(False)
        closed = classifier.classify(arrivals)
    expected = [oracle.classify(arrival) for arrival in arrivals]
    assert {each for each, other in zip(expected, told, strict=True) if each != other} == {
        each for each in expected if each.bucket == 4095
    }
    assert sum(each != other for each, other in zip(expected, closed, strict=True)) > 200
