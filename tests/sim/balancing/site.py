# SPDX-License-Identifier: Apache-2.0
"""A website on simulated nodes with pools of workers, balanced by the shipped core and the shipped choice of owners.

Its visitors are those of the lab (`farmd.lab.visits`), and a stream of clients that make one request each.
"""

import heapq
import itertools
import random
from collections import defaultdict
from dataclasses import dataclass, field
from math import inf

from farmd.cluster.balancing.core import CALM_S, FULL, GroupBalancer
from farmd.cluster.balancing.crowding import WAITS, Crowding
from farmd.cluster.balancing.leaving import LeaveReason, leave_reason, may_reset
from farmd.cluster.balancing.reports import pack_reports, unpack_reports
from farmd.cluster.balancing.tallies import Symptom, Votes, symptoms_of
from farmd.lab.visits import RequestKind
from farmd.model.cluster.buckets import BUCKETS, NO_OWNERS, assign, bitmap_of, exchange
from farmd.model.measured.traffic import DEADLINES_MS, ClientWait, GroupSample, Outcomes, SocketActivity

TICK_S = 0.1
SWEEP_S = 0.05
HOLD_DOWN_S = 3.0
VIEW_S = 0.03
WORK_S = 0.02
ASSET_S = 0.001
MOVING_S = 10.0
RELOAD_S = 0.1


@dataclass(eq=False)
class Request:
    bucket: int
    began_s: float
    ended_s: float
    status: int | None
    """None: the client gives up."""


@dataclass(eq=False)
class Connection:
    node: "Node"
    bucket: int
    idle_since_s: float = 0.0
    is_open: bool = True
    is_reused: bool = False
    is_told_to_close: bool = False
    request: Request | None = None
    task: tuple = ()


@dataclass(eq=False)
class Node:
    balancer: GroupBalancer
    crowding: Crowding = field(default_factory=Crowding)
    work_s: float = WORK_S
    error_rate: float = 0.0
    frozen_until_s: float = 0.0
    workers: list = field(default_factory=lambda: [0.0] * 4)
    requests: list = field(default_factory=list)
    connections: list = field(default_factory=list)
    sampled_s: float = 0.0
    late_answer_s: float = -inf
    due_s: float = 0.0
    own: int = 0
    reports: dict = field(default_factory=dict)

    def sample(self, now_s):
        """What the meter would say of clients, and of requests."""
        good = dict.fromkeys((*DEADLINES_MS, None), 0)
        bad = dict(good)
        answers = errors = overdue = 0
        late = dict.fromkeys(WAITS, 0)
        for request in self.requests:
            bit = 1 << request.bucket
            is_answered = request.status and request.ended_s <= now_s
            if is_answered:
                (good if request.status == 200 else bad)[None] |= bit
                answers += 1
                errors += request.status != 200
                for symptom in WAITS:
                    late[symptom] += request.ended_s - request.began_s > symptom.deadline_ms / 1000
                if request.ended_s - request.began_s > 0.256:
                    self.late_answer_s = now_s
            for ms in DEADLINES_MS:
                due_s = request.began_s + ms / 1000
                if self.sampled_s < due_s <= min(now_s, request.ended_s):
                    bad[ms] |= bit
                    overdue += ms == DEADLINES_MS[-1]
                elif is_answered and request.ended_s < due_s:
                    good[ms] |= bit
        self.requests = [request for request in self.requests if request.ended_s > now_s]
        self.sampled_s = now_s
        sample = GroupSample({ms: Outcomes(good[ms], bad[ms]) for ms in DEADLINES_MS}, Outcomes(good[None], bad[None]))
        counts = {Symptom.ERROR: Votes(errors, answers), Symptom.LATE_2048_MS: Votes(overdue, overdue + answers)}
        counts |= {symptom: Votes(count, answers) for symptom, count in late.items()}
        return symptoms_of(sample, Outcomes()), counts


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
        self.broken_for = ()
        """The addresses whose pages fail on every node."""
        self.reloads = False
        """Whether the web server is one that farmd reloads, so that it closes connections between their requests."""
        self.now_s = 0.0
        self.moves = []
        self.gifts = []
        """The busy addresses that nodes have given away: when, from, and to."""
        self.times = []
        self.failed = [0] * nodes
        self._weights = dict.fromkeys(range(nodes), 100)
        self._owners = NO_OWNERS
        # Evenly, so that no node has far more than its share of 80 addresses.
        spread = itertools.count(self.draw.randrange(BUCKETS), 55)
        self._by_address = defaultdict(lambda: next(spread) % BUCKETS)
        self._idle = defaultdict(list)
        self._events = []
        self._order = itertools.count()
        self._weigh(0)
        if rate:
            self._after(0, self._arrive)
        for number in range(nodes):
            self._after(self.draw.random() * TICK_S, self._tick, number)
            self._after(self.draw.random() * SWEEP_S, self._sweep, self.nodes[number])

    @property
    def percents(self):
        return [node.balancer.state.percent for node in self.nodes]

    @property
    def is_healthy(self):
        return not any(node.balancer.state.is_failing or node.balancer.unmoved for node in self.nodes)

    def owner_of(self, address):
        """With sessions, the number of the node that gets this address."""
        return self._owners[self._by_address[address]]

    def send_to(self, address, number):
        """With sessions, give `address` a bucket of its own on the node with that `number`."""
        taken = set(self._by_address.values())
        free = (bucket for bucket in self.buckets if self._owners[bucket] == number and bucket not in taken)
        self._by_address[address] = next(free)

    def invite(self, plan):
        """Let the visitors of a plan come, from time 0."""
        if visit := next(plan, None):
            self._after(visit.at_s - self.now_s, self.invite, plan)
            self._after(visit.at_s - self.now_s, self._go_on, visit, 0)
        return self

    def run(self, seconds):
        until_s = self.now_s + seconds
        while self._events[0][0] < until_s:
            self.now_s, _, action, arguments = heapq.heappop(self._events)
            action(*arguments)
        return self

    def _after(self, seconds, action, *arguments):
        heapq.heappush(self._events, (self.now_s + seconds, next(self._order), action, arguments))

    def _arrive(self):
        self._after(self.draw.expovariate(self.rate), self._arrive)
        is_heavy = self.heavy and self.draw.random() < self.heavy[0]
        bucket = 7 if is_heavy else self.draw.choice(self.buckets)
        node = self.nodes[self._owners[bucket]]
        if is_heavy or self.draw.random() < self.long_polls:
            took_s, status = self.heavy[1:] if is_heavy else (3.0, 200)
            node.requests.append(Request(bucket, self.now_s, self.now_s + took_s, status))
        else:
            request = self._work(node, bucket, WORK_S, self.now_s + self.patience_s)
            self._note(node, request.ended_s - self.now_s, request.status)

    def _work(self, node, bucket, work_s, until_s):
        starts_s = max(self.now_s, node.workers[0], node.frozen_until_s)
        ends_s = starts_s + work_s * node.work_s / WORK_S * (self.draw.expovariate(1) if self.is_varied else 1)
        if starts_s < until_s:
            heapq.heapreplace(node.workers, ends_s)
        status = None if ends_s >= until_s else 500 if self.draw.random() < node.error_rate else 200
        node.requests.append(Request(bucket, self.now_s, min(ends_s, until_s), status))
        return node.requests[-1]

    def _note(self, node, took_s, status):
        self.times.append(took_s)
        self.failed[self.nodes.index(node)] += status != 200

    def _go_on(self, visit, step, began_s=None):
        """Send a visit's next request, or the same again if it `began_s` already."""
        if step == len(visit.requests):
            return
        began_s = self.now_s if began_s is None else began_s
        asked = visit.requests[step]
        connection = self._connection(visit)
        node = connection.node
        if asked.work_s:
            request = self._work(node, connection.bucket, asked.work_s, began_s + self.patience_s)
            if request.status and visit.source in self.broken_for:
                request.status = 500
        else:  # The web server answers by itself. Of a stream the meter sees only its first answer, too.
            request = Request(connection.bucket, self.now_s, self.now_s + ASSET_S, 200)
            node.requests.append(request)
        connection.request = request
        connection.task = (visit, step, began_s)
        self._after(request.ended_s - self.now_s, self._finish, connection, request)

    def _connection(self, visit):
        idle = self._idle[visit.visitor]
        while idle:
            connection = idle.pop()
            if connection.is_open and self.now_s - connection.idle_since_s <= visit.keep_s:
                return connection
            connection.is_open = False
        bucket = self._by_address[visit.source] if self.has_sessions else self.draw.randrange(BUCKETS)
        connection = Connection(self.nodes[self._owners[bucket]], bucket)
        connection.node.connections.append(connection)
        return connection

    def _finish(self, connection, request):
        if connection.request is not request:
            return
        visit, step, began_s = connection.task
        self._note(connection.node, self.now_s - began_s, request.status)
        connection.request = None
        connection.is_open = request.status is not None and visit.keep_s > 0 and not connection.is_told_to_close
        connection.is_reused = True
        connection.idle_since_s = self.now_s
        self._idle[visit.visitor].append(connection)
        self._go_on(visit, step + 1)

    def _sweep(self, node):
        self._after(SWEEP_S, self._sweep, node)
        state = node.balancer.state
        if state.percent < FULL and state.is_failing:
            reason = leave_reason(state.symptom, self.now_s - node.late_answer_s)
        elif self.now_s - node.crowding.relieved_s < MOVING_S:
            reason = LeaveReason.FAILS
        else:
            return
        node.connections = [connection for connection in node.connections if connection.is_open]
        for connection in node.connections:
            request = connection.request
            silence_ms = int(1000 * (self.now_s - (request.began_s if request else connection.idle_since_s)))
            socket = SocketActivity(silence_ms + bool(request), silence_ms + (not request))
            wait = ClientWait.SURE if request else ClientWait.NONE
            if not node.own >> connection.bucket & 1 and may_reset(reason, socket, wait):
                self._reset(connection)

    def _reset(self, connection):
        connection.is_open = False
        if (request := connection.request) is None:
            return
        connection.request = None
        request.ended_s, request.status = self.now_s, None
        visit, step, began_s = connection.task
        if connection.is_reused and visit.repeats and visit.requests[step].kind is not RequestKind.FORM:
            self._go_on(visit, step, began_s)
        else:
            self._note(connection.node, self.patience_s, None)

    def _tick(self, number):
        self._after(TICK_S, self._tick, number)
        node = self.nodes[number]
        sample = node.sample(self.now_s)
        node.balancer.observe(self.now_s, *sample)
        node.crowding.observe(self.now_s, node.own, *sample)
        if node.balancer.is_alert:
            for peer in self.nodes:
                peer.due_s = self.now_s
        if self.now_s < node.due_s:
            return
        node.due_s = self.now_s + CALM_S
        own = node.balancer.report(self.now_s, node.own, 100, has_sessions=self.has_sessions)
        node.reports = unpack_reports(1, number, self.now_s, pack_reports(1, {0: own}))
        peers = [peer.reports[0] for peer in self.nodes if peer is not node and peer.reports]
        node.balancer.decide(own, peers)
        for move in node.crowding.next_moves(node.balancer.state, own, peers, range(len(self.nodes))):
            self.gifts.append((round(self.now_s, 1), number, move.node))
            self._after(VIEW_S, self._give, move)
        if (percent := node.balancer.state.percent) != own.percent:
            self.moves.append((round(self.now_s, 1), number, percent))
            self._after(VIEW_S if own.percent else HOLD_DOWN_S, self._weigh, number)

    def _weigh(self, number):
        self._weights[number] = self.percents[number]
        self._adopt(self._owners)

    def _give(self, move):
        self._adopt(exchange(self._owners, move.bucket, move.node))

    def _adopt(self, owners):
        self._owners = assign(owners, self._weights)
        for each, node in enumerate(self.nodes):
            before, node.own = node.own, bitmap_of(self._owners, each)
            if self.reloads and any((before & ~node.own) >> connection.bucket & 1 for connection in node.connections):
                self._after(RELOAD_S, self._reload, node)

    def _reload(self, node):
        for connection in node.connections:
            connection.is_told_to_close = True
            connection.is_open &= connection.request is not None
