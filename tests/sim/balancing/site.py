# SPDX-License-Identifier: Apache-2.0
"""A website on simulated nodes with pools of workers, balanced by the shipped core and the shipped choice of owners."""

import heapq
import random
from dataclasses import dataclass, field

from farmd.balancing.core import CALM_S, GroupBalancer
from farmd.balancing.reports import pack_reports, unpack_reports
from farmd.balancing.tallies import symptoms_of
from farmd.model.buckets import BUCKETS, NO_OWNERS, assign, bitmap_of
from farmd.model.traffic import DEADLINES_MS, GroupSample, Outcomes

TICK_S = 0.1
HOLD_DOWN_S = 3.0
VIEW_S = 0.03


@dataclass
class Node:
    balancer: GroupBalancer
    work_s: float = 0.02
    error_rate: float = 0.0
    frozen_until_s: float = 0.0
    workers: list = field(default_factory=lambda: [0.0] * 4)
    requests: list = field(default_factory=list)
    sampled_s: float = 0.0
    due_s: float = 0.0
    own: int = 0
    reports: dict = field(default_factory=dict)

    def sample(self, now_s):
        """What the filter would say."""
        good = dict.fromkeys((*DEADLINES_MS, None), 0)
        bad = dict(good)
        for bit, began_s, ended_s, status in self.requests:
            is_answered = status and ended_s <= now_s
            if is_answered:
                (good if status == 200 else bad)[None] |= bit
            for ms in DEADLINES_MS:
                due_s = began_s + ms / 1000
                if self.sampled_s < due_s <= min(now_s, ended_s):
                    bad[ms] |= bit
                elif is_answered and ended_s < due_s:
                    good[ms] |= bit
        self.requests = [one for one in self.requests if one[2] > now_s]
        self.sampled_s = now_s
        return GroupSample({ms: Outcomes(good[ms], bad[ms]) for ms in DEADLINES_MS}, Outcomes(good[None], bad[None]))


class Site:
    """Each node can answer 200 requests a second. Clients come whether or not the earlier ones were answered."""

    def __init__(self, seed, nodes=3, rate=300, has_sessions=False, long_polls=0.0, is_varied=False, patience_s=2.0):
        print(f"seed {seed}")
        self.draw = random.Random(seed)
        self.nodes = [Node(GroupBalancer(number)) for number in range(nodes)]
        self.rate = rate
        self.has_sessions = has_sessions
        self.long_polls = long_polls
        self.is_varied = is_varied
        self.patience_s = patience_s
        self.buckets = range(BUCKETS)
        self.heavy = None
        """One client: its part of all requests, its response time and its status."""
        self.now_s = 0.0
        self.moves = []
        self.times = []
        self.failed = [0] * nodes
        self._weights = dict.fromkeys(range(nodes), 100)
        self._owners = NO_OWNERS
        self._weigh(0)
        self._events = sorted([(0.0, "_arrive"), *((self.draw.random() * TICK_S, "_tick", n) for n in range(nodes))])

    @property
    def percents(self):
        return [node.balancer.state.percent for node in self.nodes]

    def run(self, seconds):
        until_s = self.now_s + seconds
        while self._events[0][0] < until_s:
            self.now_s, what, *arguments = heapq.heappop(self._events)
            getattr(self, what)(*arguments)
        return self

    def _after(self, seconds, *event):
        heapq.heappush(self._events, (self.now_s + seconds, *event))

    def _arrive(self):
        self._after(self.draw.expovariate(self.rate), "_arrive")
        is_heavy = self.heavy and self.draw.random() < self.heavy[0]
        bucket = 7 if is_heavy else self.draw.choice(self.buckets)
        node = self.nodes[self._owners[bucket]]
        if is_heavy or self.draw.random() < self.long_polls:
            took_s, status = self.heavy[1:] if is_heavy else (3.0, 200)
        else:
            starts_s = max(self.now_s, node.workers[0], node.frozen_until_s)
            ends_s = starts_s + node.work_s * (self.draw.expovariate(1) if self.is_varied else 1)
            if starts_s < self.now_s + self.patience_s:
                heapq.heapreplace(node.workers, ends_s)
            took_s = min(ends_s - self.now_s, self.patience_s)
            status = None if took_s == self.patience_s else 500 if self.draw.random() < node.error_rate else 200
            self.times.append(took_s)
            self.failed[self._owners[bucket]] += status != 200
        node.requests.append((1 << bucket, self.now_s, self.now_s + took_s, status))

    def _tick(self, number):
        self._after(TICK_S, "_tick", number)
        node = self.nodes[number]
        node.balancer.observe(self.now_s, symptoms_of(node.sample(self.now_s), Outcomes()))
        if node.balancer.is_alert:
            for one in self.nodes:
                one.due_s = self.now_s
        if self.now_s < node.due_s:
            return
        node.due_s = self.now_s + CALM_S
        own = node.balancer.report(self.now_s, node.own, 100, has_sessions=self.has_sessions)
        node.reports = unpack_reports(1, number, self.now_s, pack_reports(1, {0: own}))
        node.balancer.decide(own, [one.reports[0] for one in self.nodes if one is not node and one.reports])
        if (percent := node.balancer.state.percent) != own.percent:
            self.moves.append((round(self.now_s, 1), number, percent))
            self._after(VIEW_S if own.percent else HOLD_DOWN_S, "_weigh", number)

    def _weigh(self, number):
        self._weights[number] = self.percents[number]
        self._owners = assign(self._owners, self._weights)
        for each, node in enumerate(self.nodes):
            node.own = bitmap_of(self._owners, each)
