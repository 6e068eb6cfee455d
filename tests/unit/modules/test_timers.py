# SPDX-License-Identifier: Apache-2.0
"""A timer runs once for each scheduled time, through failovers, restarts and lost messages."""

import random
from itertools import pairwise

import pytest

from farmd.modules.timers import (
    GONE_S,
    LATE_S,
    DueTimes,
    JobSeen,
    RunState,
    TimerMachine,
    TimerMemory,
    TimerQuorum,
    TimerRun,
)

EVERY_S = 30
START_S = 1_800_000_001


class Crash(Exception):
    """farmd ends in the middle of a step."""


class Node:
    """A server with a disk, a systemd and a farmd, which takes its steps as the daemon's controller does."""

    def __init__(self, name, cluster):
        self.name, self.cluster = name, cluster
        self.disk, self.boot, self.skew_s = TimerMemory(), 0, 0
        self.job_ends_s, self.job_failure = None, ""
        self.start_farmd()

    @property
    def wall_s(self):
        return self.cluster.now_s + self.skew_s

    def start_farmd(self):
        self.timer = TimerMachine(self.name, str(self.boot), self.disk)
        self.timer.set_schedule("every", self.wall_s)
        self.quorum = TimerQuorum(self.name, self.cluster.names)
        self.disk = self.timer.memory

    def cut_power(self):
        self.boot += 1
        self.job_ends_s, self.job_failure = None, ""
        self.start_farmd()

    def save(self):
        self.cluster.maybe_crash(self)
        self.disk = self.timer.memory
        self.cluster.maybe_crash(self)

    def due(self):
        first_s = (self.timer.settled_s // EVERY_S + 1) * EVERY_S
        return DueTimes(first_s, self.wall_s // EVERY_S * EVERY_S if first_s <= self.wall_s else None)

    def exchange(self):
        self.save()
        offered = self.disk.newest
        answers = {self.name: offered}
        for name in sorted(self.quorum.members - {self.name}):
            peer = self.cluster.nodes[name]
            if name in self.cluster.view and not self.cluster.is_lost():
                peer.timer.merge(offered)
                peer.disk = peer.timer.memory
                if not self.cluster.is_lost():
                    answers[name] = peer.disk.newest
                    self.timer.merge(answers[name])
        return answers

    def step(self):
        cluster = self.cluster
        self.quorum.observe(cluster.now_s, self.wall_s, cluster.view if self.name in cluster.view else frozenset())
        if self.job_ends_s is not None and self.job_ends_s <= cluster.now_s:
            self.job_ends_s = None
        if self.timer.follow(JobSeen(self.job_ends_s is not None, self.job_failure), self.quorum):
            self.job_ends_s, self.job_failure = None, "killed"
        answers = self.exchange()
        if self.name in cluster.owners and self.timer.memory.own is None:
            self.timer.plan(self.wall_s, self.due(), self.quorum, answers)
        yield  # Another node that takes itself for the owner may get in between.
        answers = self.exchange()
        if self.timer.begin(self.wall_s, self.due(), self.quorum, answers):
            self.save()
            cluster.record_start(self)
            cluster.maybe_crash(self)
            self.timer.started("")
        self.save()


class Cluster:
    def __init__(self, count, seed=0):
        self.random = random.Random(seed)
        self.now_s = START_S
        self.names = [f"node{number}" for number in range(1, count + 1)]
        self.view, self.owners = frozenset(self.names), {"node1"}
        self.loss = self.crashes = 0.0
        self.job_s, self.failure = 3, ""
        self.runs, self.overlaps = [], []
        self.nodes = {}
        self.nodes.update({name: Node(name, self) for name in self.names})

    def is_lost(self):
        return self.random.random() < self.loss

    def maybe_crash(self, node):
        # A node that is cut off needs its farmd to end its job.
        if node.name in self.view and self.random.random() < self.crashes:
            raise Crash

    def record_start(self, node):
        self.overlaps += [other.name for other in self.nodes.values() if (other.job_ends_s or 0) > self.now_s]
        self.runs.append((node.timer.memory.own.due_s, node.name))
        node.job_ends_s, node.job_failure = self.now_s + self.job_s, self.failure

    def run(self, seconds):
        for _ in range(int(seconds)):
            self.now_s += 1
            steps = {node: node.step() for node in self.nodes.values()}
            for _half in range(2):
                for node in self.random.sample(list(steps), len(steps)):
                    try:
                        next(steps[node], None)
                    except Crash:
                        node.start_farmd()

    def run_until_job(self):
        count = len(self.runs)
        for _ in range(2 * EVERY_S):
            if len(self.runs) == count:
                self.run(1)
        assert len(self.runs) > count

    def move(self, owner, *view):
        self.owners, self.view = {owner}, frozenset(view or self.names)

    def fault(self):
        node = self.nodes[min(self.owners)]
        fault = node.timer.fault(node.wall_s, node.due())
        return fault and fault.state

    @property
    def times(self):
        return [due_s for due_s, _ in self.runs]


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_no_time_runs_twice_and_no_runs_overlap_whatever_fails(count):
    for _ in range(10):
        seed = random.randrange(1 << 32)
        print("seed", seed)
        cluster = Cluster(count, seed)
        chance = cluster.random
        for node in cluster.nodes.values():
            node.skew_s = chance.randint(-30, 30)
        # Of two nodes, either may be alone with a tiebreaker's vote.
        least = 1 if count == 2 else count // 2 + 1
        for _ in range(60):
            cluster.view = frozenset(chance.sample(cluster.names, chance.randint(least, count)))
            cluster.owners = set(chance.choices(sorted(cluster.view), k=chance.choice([1, 1, 2])))
            cluster.loss, cluster.crashes = chance.choice([0, 0, 0.3]), chance.choice([0, 0, 0.02])
            cluster.job_s = chance.choice([1, 5, 50])
            if chance.random() < 0.2:
                cluster.nodes[chance.choice(cluster.names)].cut_power()
            cluster.run(chance.choice([1, 2, 5, 12, 40]))
        assert cluster.times == sorted(set(cluster.times))
        assert cluster.overlaps == []

        cluster.loss, cluster.crashes, cluster.job_s = 0, 0, 1
        cluster.move("node1")
        cluster.run(6 * EVERY_S)
        assert [later - earlier for earlier, later in pairwise(cluster.times[-3:])] == [EVERY_S] * 2
        assert cluster.fault() is None


def test_two_owners_whose_clocks_name_different_times_do_not_both_start_a_job():
    for seed in range(40):
        cluster = Cluster(3, seed)
        cluster.job_s, cluster.owners = EVERY_S, set()
        cluster.nodes["node1"].skew_s = EVERY_S
        cluster.run(EVERY_S)
        cluster.owners, cluster.loss = {"node1", "node2"}, 0.3
        cluster.run(4 * EVERY_S)
        assert (len(cluster.runs) > 1, cluster.overlaps) == (True, []), seed


def test_a_claim_that_nobody_heard_is_not_begun_by_a_node_that_was_gone_meanwhile():
    cluster = Cluster(2)
    cluster.run(5 * EVERY_S - 5)
    first = cluster.nodes["node1"]
    due_s = first.due().first_s
    first.timer.merge(TimerRun(due_s, "node1", RunState.CLAIMED, "every"))
    cluster.move("node2", "node2")
    cluster.run_until_job()
    cluster.move("node1", "node1")
    cluster.run(GONE_S + 5)
    assert cluster.times.count(due_s) == 1


@pytest.mark.parametrize("count", [2, 3])
def test_each_time_runs_although_the_owner_moves_or_dies_between_runs(count):
    cluster = Cluster(count)
    cluster.run(3 * EVERY_S)
    for number in range(12):
        cluster.run_until_job()
        cluster.run(EVERY_S - 2)
        [old] = cluster.owners
        others = [name for name in cluster.names if name != old]
        cluster.move(others[0], *(others if number % 2 else ()))
        cluster.run_until_job()
        cluster.view = frozenset(cluster.names)
    assert {later - earlier for earlier, later in pairwise(cluster.times)} == {EVERY_S}
    assert cluster.fault() is None


def test_a_job_goes_on_when_its_module_moves_and_the_next_run_waits_for_it():
    cluster = Cluster(3)
    cluster.job_s = EVERY_S + 10
    cluster.run_until_job()
    cluster.move("node2")
    cluster.run(EVERY_S + 5)
    assert (len(cluster.runs), cluster.nodes["node1"].job_failure) == (1, "")
    cluster.run(10)
    assert [node for _, node in cluster.runs] == ["node1", "node2"]
    assert (cluster.overlaps, cluster.fault()) == ([], None)


def test_a_job_that_never_ends_is_reported():
    cluster = Cluster(3)
    cluster.job_s = 10_000
    cluster.run(5 * EVERY_S)
    assert (len(cluster.runs), cluster.fault()) == (1, RunState.MISSED)


def test_a_failed_run_is_reported_on_the_next_owner_until_a_run_has_succeeded():
    cluster = Cluster(3)
    cluster.failure = "ended with status 1"
    cluster.run_until_job()
    cluster.run(5)
    cluster.failure = ""
    cluster.move("node3", "node2", "node3")
    cluster.run_until_job()
    assert cluster.fault() is RunState.FAILED
    cluster.run(5)
    assert cluster.fault() is None


def test_a_node_that_is_cut_off_kills_its_job_which_is_reported_and_not_repeated():
    cluster = Cluster(3)
    cluster.job_s = 100
    cluster.run_until_job()
    cluster.move("node2", "node2", "node3")
    cluster.run(GONE_S + 3)
    assert (cluster.nodes["node1"].job_failure, cluster.fault(), len(cluster.runs)) == ("killed", RunState.CUT_OFF, 1)


def test_after_an_outage_only_the_latest_time_runs_and_the_others_are_reported():
    cluster = Cluster(3)
    cluster.run_until_job()
    cluster.run(5)
    cluster.owners = set()
    cluster.run(3 * EVERY_S)
    cluster.move("node2")
    cluster.run(1)
    assert (cluster.times[1] - cluster.times[0], cluster.fault()) == (3 * EVERY_S, RunState.MISSED)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_time_that_is_long_past_is_made_up_once_when_the_cluster_is_back(count, monkeypatch):
    cluster = Cluster(count)
    cluster.run_until_job()
    cluster.run(5)
    monkeypatch.setitem(globals(), "EVERY_S", 86400)
    cluster.now_s = (cluster.now_s // 86400 + 3) * 86400 + 10 * LATE_S
    for node in cluster.nodes.values():
        node.cut_power()
    for owner in cluster.names:
        cluster.move(owner)
        cluster.run(20)
    assert cluster.times[1:] == [cluster.now_s // 86400 * 86400]
    assert cluster.fault() is None


def test_one_of_two_nodes_makes_no_run_up_until_it_can_ask_the_other(monkeypatch):
    cluster = Cluster(2)
    monkeypatch.setitem(globals(), "EVERY_S", 86400)
    cluster.now_s = (cluster.now_s // 86400 + 1) * 86400 + 10 * LATE_S
    cluster.move("node1", "node1")
    cluster.run(60)
    assert (cluster.runs, cluster.fault()) == ([], RunState.MISSED)
    cluster.move("node1")
    cluster.run(5)
    assert len(cluster.runs) == 1


def test_a_timer_owes_no_run_of_an_earlier_one_with_its_name_and_schedule():
    cluster = Cluster(1)
    cluster.run_until_job()
    timer = TimerMachine("node1", "boot", TimerMemory())
    timer.set_schedule("every", START_S + 5000)
    timer.merge(cluster.nodes["node1"].disk.newest)
    assert timer.settled_s == START_S + 5000


def test_stops_are_remembered_until_a_later_run():
    timer = TimerMachine("node1", "boot", TimerMemory("daily", START_S))
    for offset_s, is_stopped in ((1, False), (10, True), (15, True), (20, False), (30, True), (40, False)):
        timer.set_stopped(is_stopped, START_S + offset_s)
    assert timer.memory.pauses == ((START_S + 10, START_S + 20), (START_S + 30, START_S + 40))


def test_a_changed_schedule_counts_from_the_change():
    cluster = Cluster(1)
    cluster.run_until_job()
    timer = cluster.nodes["node1"].timer
    timer.set_schedule("hourly", START_S + 5000)
    assert timer.settled_s == START_S + 5000
