# SPDX-License-Identifier: Apache-2.0
"""A node gives away only what fails on it several times, and passes elsewhere."""

from farmd.daemon.policy.probe_verdict import ProbeVerdicts
from farmd.host.frames.client_probe import Outcome


def after(*outcomes: Outcome) -> ProbeVerdicts:
    verdicts = ProbeVerdicts()
    for outcome in outcomes:
        verdicts.record_outcome(1, outcome)
    return verdicts


def test_lost_probes_move_nobody_unless_three_come_in_a_row() -> None:
    verdicts = after(Outcome.SILENT, Outcome.SILENT, Outcome.ANSWERED, Outcome.SILENT, Outcome.SILENT)
    assert (verdicts.suspect, verdicts.given_away(0, {1})) == ({1}, set())

    verdicts.record_outcome(1, Outcome.REFUSED)
    assert (verdicts.failed, verdicts.given_away(0, {1})) == ({1: Outcome.REFUSED}, {1})

    verdicts.record_outcome(1, Outcome.ANSWERED)
    assert (verdicts.passed, verdicts.given_away(1, {1})) == ({1}, set())


def test_a_node_keeps_what_no_other_node_is_known_to_pass() -> None:
    verdicts = after(Outcome.SILENT)
    verdicts.given_away(0, {1})  # The other node has not probed again yet.
    verdicts.record_outcome(1, Outcome.SILENT)
    verdicts.record_outcome(1, Outcome.SILENT)

    assert verdicts.given_away(4, {2}) == set()


def test_a_restart_of_the_other_farmd_brings_no_client_back() -> None:
    verdicts = after(*[Outcome.SILENT] * 3)
    assert verdicts.given_away(0, {1}) == set(), "both may just have been repaired"
    verdicts.record_outcome(1, Outcome.SILENT)

    assert [verdicts.given_away(*when) for when in ((0, {1}), (10, set()), (30, set()))] == [{1}, {1}, set()]
