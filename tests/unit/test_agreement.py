# SPDX-License-Identifier: Apache-2.0
"""The judge of the campaign of misfortunes finds both kinds of untruth."""

from tests.support.agreement import Answer, false_greens, false_reds

OUTAGE = list(range(100, 200, 8))


def test_a_check_may_pass_only_in_the_first_minute_of_an_outage_and_after_it():
    answers = [Answer("node1", at_s, at_s + 1, passes=True) for at_s in (90, 130, 165, 190, 197)]
    assert [answer.began_s for answer in false_greens(answers, OUTAGE)] == [165, 190]


def test_two_blips_are_no_outage():
    assert false_greens([Answer("node1", 160, 161, passes=True)], [101, 159, 162]) == []


def test_a_service_may_be_called_down_only_around_an_outage():
    answers = [Answer("node1", at_s, at_s + 1, passes=False, down=("db",)) for at_s in (50, 95, 150, 250, 260)]
    assert [answer.began_s for answer in false_reds(answers, OUTAGE)] == [50, 260]


def test_a_risk_is_no_false_alarm_while_clients_are_served():
    assert false_reds([Answer("node1", 50, 51, passes=False)], []) == []
