# SPDX-License-Identifier: Apache-2.0
"""Whole trials of a canary, judged every half second: good releases pass, and bad ones fail."""

import random
from dataclasses import dataclass, replace

import pytest

from farmd.cluster.balancing.canary import TrialClients, judge_canary
from farmd.cluster.balancing.tallies import Symptom, Votes
from farmd.model.measured.traffic import Outcomes

BUCKETS = 4096
LOOKS = 120


@dataclass(frozen=True)
class Traffic:
    """A minute of a site. Visitors differ a lot in how much they ask, and each one's requests fail together."""

    visitors: int = 1000
    share: float = 0.2
    """The canary's."""
    unlucky: float = 0.0
    """The visitors for whom every request fails on every node, such as scanners."""
    flaky: float = 0.0
    """The requests that fail on every node."""
    outage_looks: int = 0
    """For so long all requests fail on every node."""
    broken_visitors: float = 0.0
    broken_requests: float = 0.0
    """What the release adds."""


def is_failed(traffic, seed):
    rng = random.Random(seed)
    good, bad = ([[0] * LOOKS for _ in range(3)] for _ in range(2))
    outage_start = rng.randrange(LOOKS)
    for _ in range(traffic.visitors):
        bucket = rng.randrange(BUCKETS)
        node = 0 if bucket < traffic.share * BUCKETS else 1 + bucket % 2
        always_fails = rng.random() < traffic.unlucky + traffic.broken_visitors * (node == 0)
        fails = 1.0 if always_fails else traffic.flaky + traffic.broken_requests * (node == 0)
        look = rng.randrange(LOOKS)
        for _ in range(min(200, int(rng.paretovariate(1.2)))):
            is_error = rng.random() < fails or 0 <= look - outage_start < traffic.outage_looks
            (bad if is_error else good)[node][look] |= 1 << bucket
            look = (look + rng.randrange(4)) % LOOKS
    nodes = [TrialClients() for _ in range(3)]
    for look in range(LOOKS):
        for index, node in enumerate(nodes):
            node.add({Symptom.ERROR: Outcomes(good[index][look], bad[index][look])})
        own, *others = ({"web": node.votes()} for node in nodes)
        if judge_canary(own, others)["failure"]:
            return True
    return False


def failures(traffic, trials):
    return sum(is_failed(traffic, f"{traffic} {trial}") for trial in range(trials))


def test_good_releases_pass_on_sites_that_have_errors():
    sites = [Traffic(unlucky=0.02), Traffic(unlucky=0.3), Traffic(flaky=0.01), Traffic(flaky=0.09, outage_looks=4)]
    sizes = [(60, 0.3), (300, 0.05), (300, 0.5), (2000, 0.05), (2000, 0.3)]
    trials = [replace(site, visitors=visitors, share=share) for site in sites for visitors, share in sizes]

    failed = sum(failures(traffic, 50) for traffic in trials)

    assert failed <= 5, "more than 0.5 % of 1000 good releases"


@pytest.mark.parametrize(
    "traffic",
    [
        Traffic(broken_visitors=0.09),
        Traffic(broken_requests=0.09),
        Traffic(visitors=3000, share=0.05, broken_visitors=0.09),
        Traffic(visitors=3000, broken_visitors=0.03),
        Traffic(visitors=3000, unlucky=0.02, flaky=0.005, broken_requests=0.05),
        Traffic(visitors=40, share=0.3, broken_visitors=1.0),
    ],
)
def test_bad_releases_fail(traffic):
    assert failures(traffic, 40) >= 38


def verdict(own, others, symptom=Symptom.ERROR):
    def votes(counts, symptoms):
        return {"web": [Votes(*counts) if kind is symptom else Votes() for kind in symptoms]}

    return judge_canary(votes(own, Symptom), [votes(others, Symptom)])


@pytest.mark.parametrize("symptom", [Symptom.ERROR, Symptom.LOGGED_ERROR])
def test_nine_percent_against_none_fail_with_their_numbers(symptom):
    said = verdict((9, 100), (0, 400), symptom)

    assert said["failure"] == "9 of its 100 clients (9.0 %) got errors, against 0 of 400 on the other nodes"
    assert [said[key] for key in ("own_failed", "own_judged", "others_failed", "others_judged")] == [9, 100, 0, 400]


@pytest.mark.parametrize(
    ("own", "others", "summary"),
    [
        ((0, 90), (4, 400), "0 of its 90 clients got errors, against 4 of 400 (1.0 %) on the other nodes"),
        ((1, 11), (0, 40), "(9.1 %) got errors, against 0 of 40 on the other nodes: that may be chance"),
        ((0, 1), (0, 40), "1 client got errors, against 0 of 40 on the other nodes: too little traffic to judge"),
    ],
)
def test_a_trial_that_passes_says_what_it_has_seen(own, others, summary):
    said = verdict(own, others)

    assert not said["failure"]
    assert summary in said["summary"]
