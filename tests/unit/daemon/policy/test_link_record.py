# SPDX-License-Identifier: Apache-2.0
"""A node tells its own dead or lossy link from its peer's."""

import random
from ipaddress import ip_address

import pytest

from farmd.daemon.policy.link_record import LinkRecord

PEER, *HOSTS = (ip_address(f"192.0.2.{number}") for number in range(1, 8))


def rounds(record, count, answers, others=HOSTS):
    """Return whether the link was dead after each round."""
    dead = []
    for _ in range(count):
        record.record_answers({host for host in record.to_ask(PEER, others) if answers(host)})
        dead.append(record.is_dead)
    return dead


def test_a_healthy_link_costs_one_question_a_round():
    record = LinkRecord()
    rounds(record, 3, lambda host: host != PEER)
    rounds(record, 200, lambda host: True)
    assert record.to_ask(PEER, HOSTS) == [PEER]


def test_a_link_is_dead_only_when_other_hosts_are_silent_too():
    record = LinkRecord()
    assert rounds(record, 9, lambda host: host != PEER) == [False] * 9
    assert record.misses_peer
    assert rounds(record, 3, lambda host: False) == [False, True, True]
    assert rounds(record, 1, lambda host: True) == [False]


def test_the_one_host_that_is_still_there_is_found_and_kept():
    assert rounds(LinkRecord(), 30, lambda host: host == HOSTS[-1])[3:] == [False] * 27


@pytest.mark.parametrize("seed", range(5))
def test_loss_is_reported_by_the_node_that_has_it(seed):
    chance = random.Random(seed).random
    lossy, beside, alone = LinkRecord(), LinkRecord(), LinkRecord()
    dead = rounds(lossy, 2000, lambda host: chance() > 0.1)
    rounds(beside, 200, lambda host: host != PEER or chance() > 0.1)
    rounds(alone, 200, lambda host: chance() > 0.1, others=[])

    assert (0.03 < lossy.loss < 0.2, lossy.has_third) == (True, True)
    assert (0.03 < alone.loss < 0.2, alone.has_third) == (True, False)
    assert beside.loss == 0
    assert not any(all(dead[at : at + 3]) for at in range(len(dead) - 2)), "no VIP would have moved"


def test_reboots_of_the_peer_are_no_loss():
    record = LinkRecord()
    for _ in range(6):
        rounds(record, 8, lambda host: False, others=[])
        rounds(record, 8, lambda host: True, others=[])
    assert record.loss == 0
