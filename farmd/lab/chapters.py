# SPDX-License-Identifier: Apache-2.0
"""The demo's chapters: each breaks or changes something under traffic and notes what it promised and what was seen."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from farmd.base.errors import TimedOut
from farmd.base.findings.catalogue.balancing import GREEDY_CLIENT
from farmd.config.farm.values import TIMINGS
from farmd.lab import netns, probe
from farmd.lab.connections import Connections, Tally
from farmd.lab.farm import FULL_WEIGHT, Farm, event_ns
from farmd.lab.lab import Lab
from farmd.lab.load import Load
from farmd.lab.netns import ProcessRole
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.observer import Observer
from farmd.lab.packets import Flow
from farmd.lab.plan import CRAWLER_ADDRESS, POOL_GROUP, POOL_PORT
from farmd.lab.pool import SLOWDOWN, PoolFault
from farmd.lab.pool_site import PoolSite
from farmd.lab.probe import Prober
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.runtime.events import EventType
from farmd.status.diagnosis import diagnose

CONNECTIONS = 200
PROBES_PER_SECOND = 800
TAKEOVER_BOUND_MS = 1000
"""What the demo promises; `bench/failover/takeover.py` measures the distribution."""
_FLOWS_PER_ADDRESS = 2
_VISITORS_PER_SECOND = 150
"""A third of them is more than a slow node can answer, so it stands out also on a busy machine."""
_BYSTANDERS_PER_SECOND = 60
_POOL_CONNECTIONS = 24
_SHARE_TIMEOUT_S = 120
_WATCH_S = 1.5
"""How long we go on watching after a change, so that what it broke has time to show."""
_GRACE_MS = 100
"""A packet that was accepted just before the lease ended is still answered, and then seen by the observer."""


@dataclass(frozen=True, slots=True)
class DemoPromise:
    """A sentence that must hold, whether it did, and what was seen."""

    text: str
    kept: bool
    seen: str


@dataclass
class DemoRun:
    """A farm under traffic, and what was promised and measured so far. `say` shows one line to people."""

    lab: Lab
    farm: Farm
    observer: Observer
    connections: Connections
    say: Callable[[str], None]
    promises: list[DemoPromise] = field(default_factory=list)
    figures: dict[str, Any] = field(default_factory=dict)

    @property
    def nodes(self) -> list[str]:
        """The serving nodes, by name."""
        return [host.name for host in self.lab.plan.serving]

    def promise(self, text: str, kept: bool, seen: str) -> None:
        """Record and print whether the promise `text` was `kept`, with the evidence `seen`."""
        self.promises.append(DemoPromise(text, kept, seen))
        self.say(f"{'ok    ' if kept else 'BROKEN'} {text}: {seen}")

    def promise_soon(self, text: str, condition: Callable[[], bool]) -> None:
        """Wait for `condition`, and record the promise `text` as kept if it comes true within two minutes."""
        try:
            self.promise(text, True, f"after {self.farm.wait(text, condition, seconds=_SHARE_TIMEOUT_S):.1f} s")
        except TimedOut:
            self.promise(text, False, f"not within {_SHARE_TIMEOUT_S} s")

    def prober(self) -> Prober:
        """Return a prober that sends SYNs to buckets of all nodes."""
        return Prober(self.lab.plan, self.flows, PROBES_PER_SECOND)

    @property
    def flows(self) -> list[Flow]:
        """The flows that the demo's probes use: two from each client address."""
        return probe.flows_of(self.lab.plan, _FLOWS_PER_ADDRESS)

    def answered_by(self, since_ns: int) -> dict[str, int]:
        """Return how many SYNs each node has answered since `since_ns`."""
        return self.observer.observation(since_ns).by_node


def distribution(story: DemoRun) -> None:
    """Show how buckets, probes and connections spread over the nodes under load. Promise equal
    shares and no failure.
    """
    began = time.time_ns()
    with story.prober(), Load(story.lab.plan) as load:
        time.sleep(2)
        result = load.stop()
    buckets = story.farm.buckets(story.nodes[0])
    answered = story.answered_by(began)
    held = story.connections.tally().open_by_node
    for node in story.nodes:
        story.say(
            f"{node}: {buckets[node]} of {BUCKETS} buckets, {held.get(node, 0)} of {CONNECTIONS} connections,"
            f" {answered.get(node, 0)} of {sum(answered.values())} probes answered"
        )
    story.say(f"wrk from {len(story.lab.plan.client_hosts)} clients: {result.text}")
    story.figures["distribution"] = {"buckets": buckets, "connections": held, "requests_per_second": result.per_second}
    even = max(buckets.values()) - min(buckets.values()) <= 1
    story.promise("equal weights, equal shares", even, f"{min(buckets.values())} to {max(buckets.values())} buckets")
    story.promise("healthy cluster, no request fails", result.failed == 0, result.text)


def drain(story: DemoRun, node: str) -> None:
    """Drain and undrain `node`. Promise that it gets no new client meanwhile, and that no connection is reset."""
    before = story.connections.tally()
    story.say(f"farmctl drain {node}")
    story.lab.api(story.nodes[0]).drain(node, reason="demo")
    took = story.farm.wait(f"{node} is drained", lambda: story.farm.buckets(node)[node] == 0)
    settled = time.time_ns()
    with story.prober():
        time.sleep(_WATCH_S)
    answered = story.answered_by(settled)
    tally = story.connections.tally()
    kept = tally.open_by_node.get(node, 0)
    story.say(f"drained in {took:.2f} s; {kept} connections still live on {node} and go on")
    _promise_whole(story, f"drain of {node}", tally.since(before))
    new = answered.get(node, 0)
    story.promise(f"no new client for {node} while drained", new == 0, f"{new} of {sum(answered.values())} probes")
    before = tally
    story.say(f"farmctl undrain {node}")
    story.lab.api(story.nodes[0]).ready(node)
    story.farm.wait_serving(story.nodes)
    time.sleep(_WATCH_S)
    _promise_whole(story, f"return of {node}", story.connections.tally().since(before))


def reweight(story: DemoRun, node: str) -> None:
    """Halve the weight of `node` and restore it. Promise that no connection is reset."""
    before = story.connections.tally()
    story.say(f"farmctl node weight {node} 50")
    story.lab.api(story.nodes[0]).set_weight(node, 50)
    want = BUCKETS * 50 // (50 + 100 * (len(story.nodes) - 1))
    story.farm.wait(f"{node} has its share", lambda: abs(story.farm.buckets(node)[node] - want) <= 1)
    buckets = story.farm.buckets(story.nodes[0])
    story.say("buckets: " + ", ".join(f"{name} {count}" for name, count in buckets.items()))
    time.sleep(_WATCH_S)
    story.lab.api(story.nodes[0]).set_weight(node, 100)
    story.farm.wait(f"{node} has its share", lambda: story.farm.buckets(node)[node] >= BUCKETS // len(story.nodes))
    time.sleep(_WATCH_S)
    _promise_whole(story, f"re-weight of {node}", story.connections.tally().since(before))


def slow_node(story: DemoRun, node: str) -> None:
    """Slow the application on `node` down, then let it recover. Promise that the node loses its
    share, and regains it.
    """
    farm = story.farm
    site = PoolSite(farm)
    first_event = farm.last_event(node)

    def says_why() -> bool:
        """Print the node's problem about being slow, and return whether its status has one."""
        problems = farm.problems(node)
        problem = problems.get("node-slow") or problems.get("node-fails-clients")
        if problem:
            story.say(f"farmctl status: {problem['text']}")
        return problem is not None

    def show_visitors() -> None:
        views = crowd.next_views(_VISITORS_PER_SECOND)
        served = ", ".join(f"{name} {sum(view.text == name for view in views)}" for name in story.nodes)
        longest_ms = max((view.took_s for view in views), default=0) * 1000
        story.say(f"the next {len(views)} visitors: {served}; longest wait {longest_ms:.0f} ms")

    story.say(f"{_VISITORS_PER_SECOND} visitors a second for an application with a pool of workers")
    with (
        Connections(story.lab.plan, _POOL_CONNECTIONS, period_s=1.0, ports=(POOL_PORT,)) as held,
        site.crowd(_VISITORS_PER_SECOND) as crowd,
    ):
        show_visitors()
        story.say(f"the application on {node} becomes {SLOWDOWN} times slower")
        with site.fault(PoolFault.SLOW, node):
            story.promise_soon(
                "slow node: it loses its share", lambda: farm.share(node, POOL_GROUP)["effective_weight"] < FULL_WEIGHT
            )
            story.promise_soon("slow node: its status says why", says_why)
            show_visitors()
        story.say(f"the application on {node} is fast again")
        story.promise_soon("recovered node: its share returns", lambda: farm.has_full_share(node, POOL_GROUP))
        show_visitors()
        returned_s = time.monotonic()
        farm.wait("each connection has been answered again", lambda: not held.unanswered_since(returned_s))
        tally = held.tally()
    views = crowd.all_views()
    failed = sum(not view.is_served for view in views)
    story.say(f"{failed} of {len(views)} visitors got no page")
    story.figures["slow_node"] = {"visitors": len(views), "failed": failed, "connections_lost": tally.lost}
    if any(event["type"] == EventType.CONNECTIONS_RESET for event in farm.events(node, after=first_event)):
        _promise_others(story, node, tally)  # On a busy machine its clients wait for over a second, which is a failure.
    else:
        story.promise("slow node: no connection reset", tally.whole, _losses(tally))


def link_loss(story: DemoRun, node: str) -> None:
    """Pull the cable of `node` under load, let the others take over, and plug it in again.

    Records in `story` the measured times, and whether the takeover was in time and spared the other nodes' connections.
    """
    others = [name for name in story.nodes if name != node]
    before = story.connections.tally()
    last = story.farm.last_event(others[0])
    story.say(f"load on, then the cable of {node} is pulled")
    with story.prober(), Load(story.lab.plan) as load:
        time.sleep(_WATCH_S)
        fault = time.time_ns()
        story.lab.link_down(node)
        story.farm.wait_serving(others)
        time.sleep(2 * _WATCH_S)
        result = load.stop()
    tally = story.connections.tally().since(before)
    seen = probe.takeover_of(story.observer, node, fault)
    failure = story.farm.first_event(others[0], EventType.MEMBER_FAILED, after=last)
    detection = (event_ns(failure) - fault) / 1e6
    story.figures["link_loss"] = {
        "detection_ms": round(detection, 1),
        "takeover_first_ms": seen.first_ms,
        "takeover_all_ms": seen.all_ms,
        "buckets_sampled": seen.sampled,
        "requests_succeeded": result.succeeded,
        "requests_failed": result.failed,
        "connections_lost_with_node": tally.lost - tally.lost_except(node),
        "connections_lost_elsewhere": tally.lost_except(node),
    }
    whole = seen.all_ms is not None and seen.all_ms <= TAKEOVER_BOUND_MS
    all_ms = "not all" if seen.all_ms is None else f"{seen.all_ms:.0f} ms"
    story.say(
        f"detected after {detection:.0f} ms; first client of {node} served again after {seen.first_ms or 0:.0f} ms"
    )
    story.say(f"wrk during all this: {result.text}")
    story.promise(
        f"dead link: takeover within {TAKEOVER_BOUND_MS} ms", whole, f"{all_ms}, {seen.sampled} buckets sampled"
    )
    _promise_others(story, node, tally)
    story.say(f"the cable of {node} is plugged in again")
    _promise_return(story, node, story.lab.link_up)


def freeze(story: DemoRun, node: str) -> None:
    """Freeze farmd on `node` by SIGSTOP, let the others take over, and thaw it again.

    Records in `story` whether its filter has stopped by itself although nginx and the kernel go on, and whether the
    takeover was in time.
    """
    others = [name for name in story.nodes if name != node]
    plan = story.lab.plan
    before = story.connections.tally()
    story.say(f"SIGSTOP for daemon and engine of {node}; its kernel, filter and nginx go on")
    with story.prober():
        time.sleep(_WATCH_S)
        fault = time.time_ns()
        story.lab.freeze(node)
        story.farm.wait_serving(others)
        lease_ms = _lease_left_ms(story, node)
        time.sleep(_WATCH_S)
    stopped_ms = probe.last_answer_ms(story.observer, node, fault)
    nginx = any(process.part is ProcessRole.NGINX for process in netns.processes(plan.host(node).namespace))
    seen = probe.takeover_of(story.observer, node, fault)
    bound = TIMINGS[plan.timing].lease_ns / 1e6 + _GRACE_MS
    lease = "over" if lease_ms <= 0 else f"valid for {lease_ms:.0f} ms"
    story.say(f"{node} answered its last SYN {stopped_ms:.0f} ms after the freeze; the lease in its kernel is {lease}")
    story.say(f"nginx on {node} {'still runs' if nginx else 'has ended'}; clients see the other nodes")
    story.figures["freeze"] = {"stopped_ms": round(stopped_ms, 1), "takeover_all_ms": seen.all_ms}
    stopped = stopped_ms <= bound and lease_ms <= 0 and nginx
    story.promise(
        "frozen node: its filter stops by itself", stopped, f"{stopped_ms:.0f} ms (lease {bound - _GRACE_MS:.0f})"
    )
    whole = seen.all_ms is not None and seen.all_ms <= TAKEOVER_BOUND_MS
    story.promise(
        f"frozen node: takeover within {TAKEOVER_BOUND_MS} ms",
        whole,
        "not all" if seen.all_ms is None else f"{seen.all_ms:.0f} ms",
    )
    tally = story.connections.tally().since(before)
    _promise_others(story, node, tally)
    story.say(f"SIGCONT for {node}")
    _promise_return(story, node, story.lab.thaw)


def application(story: DemoRun, node: str) -> None:
    """Kill nginx on `node` and start it again. Promise that no new client is refused meanwhile."""
    others = [name for name in story.nodes if name != node]
    before = story.connections.tally()
    story.say(f"a new client every 5 ms, then kill -9 for nginx on {node}; its server and farmd are fine")
    with Newcomers(story.lab.plan) as newcomers:
        time.sleep(_WATCH_S)
        killed = time.time_ns()
        story.lab.kill_application(node)
        story.farm.wait(f"{node} gives its clients away", lambda: story.farm.buckets(node)[node] == 0)
        time.sleep(_WATCH_S)
        for problem in story.farm.status(node)["problems"]:
            story.say(f"farmctl status: {problem['text']}")
        tally = story.connections.tally().since(before)
        story.say(f"nginx on {node} is started again")
        story.lab.start(node)
        took = story.farm.wait_serving(story.nodes)
        time.sleep(_WATCH_S)
    seen = newcomers.since(killed)
    lost = sum(newcomer.fate is not Fate.ANSWERED for newcomer in seen)
    refused = sum(newcomer.fate is Fate.REFUSED for newcomer in seen)
    longest_ms = max(newcomer.wait_ms for newcomer in seen)
    story.say(f"{node} gets its clients back after {took:.1f} s")
    story.figures["application"] = {"clients": len(seen), "refused": refused, "lost": lost, "longest_ms": longest_ms}
    story.promise(
        "dead application: no new client is refused",
        not refused,
        f"{refused} of {len(seen)}; longest wait {longest_ms:.0f} ms, then by {' and '.join(others)}",
    )
    _promise_others(story, node, tally)


def crawler(story: DemoRun) -> None:
    """Let one client take all workers. Promise that the status names it, and that one command
    blocks it on all nodes.
    """
    site = PoolSite(story.farm)
    api = story.lab.api(story.nodes[0])

    def is_named() -> bool:
        """Print the diagnosis that names the crawler, and return whether there is one."""
        status = api.status().data
        for cause in diagnose(status, api.other_statuses(status)).causes:
            if GREEDY_CLIENT.matches(cause.problem) and cause.problem["values"]["address"] == str(CRAWLER_ADDRESS):
                story.say(f"farmctl status: {cause.problem['text']}")
                return True
        return False

    def wait_ms() -> int:
        return round(1000 * median(view.took_s for view in crowd.next_views(_BYSTANDERS_PER_SECOND // 2)))

    with site.crowd(_BYSTANDERS_PER_SECOND) as crowd:
        calm_ms = wait_ms()
        with site.crawler() as greedy:
            story.say(f"visitors wait {calm_ms} ms; then {CRAWLER_ADDRESS} opens {greedy.CONNECTIONS} connections")
            story.promise_soon("crawler: the status names it", is_named)
            crawled_ms = wait_ms()
            story.say(f"visitors wait {crawled_ms} ms; farmctl block {CRAWLER_ADDRESS} --for 1h")
            api.block([str(CRAWLER_ADDRESS)], 3600)
            blocked_s = time.monotonic()
            story.promise_soon("blocked crawler: visitors are fast again", lambda: wait_ms() < 3 * calm_ms)
    served = sum(view.is_served for view in greedy.views(blocked_s))
    story.figures["crawler"] = {"calm_ms": calm_ms, "crawled_ms": crawled_ms}
    story.promise(
        "blocked crawler: no node serves it", not served, f"{served} of {len(greedy.views(blocked_s))} requests"
    )


def verdict(story: DemoRun) -> None:
    """Judge the whole demo by the captured packets: no SYN was answered twice, and the virtual MAC was used rightly."""
    seen = story.observer.observation()
    story.figures["wire"] = {"syns": seen.syns, "answered": seen.answered, "doubles": seen.doubles}
    story.say(f"the observer saw {seen.syns} SYNs; answers: {seen.by_node}; frames it missed: {seen.lost_frames}")
    story.promise(
        "never two answers to one SYN", not seen.doubles and not seen.lost_frames, f"{seen.doubles} of {seen.syns}"
    )
    story.promise(
        "the virtual MAC is nobody's source and every VIP's address",
        not seen.virtual_mac_sources and not seen.wrong_announcements,
        f"{seen.virtual_mac_sources} frames, {len(seen.wrong_announcements)} announcements",
    )


def _promise_whole(story: DemoRun, what: str, tally: Tally) -> None:
    """Record in `story` whether all of the demo's connections have survived the change `what`, going by `tally`."""
    story.promise(f"{what}: no connection reset", tally.whole and tally.open == CONNECTIONS, _losses(tally))


def _promise_others(story: DemoRun, node: str, tally: Tally) -> None:
    """Record in `story` whether the failure of `node` has spared the other nodes' connections, going by `tally`."""
    lost = tally.lost_except(node)
    seen = f"{lost} lost, {tally.strays} astray; {tally.lost - lost} were on {node} and connected again"
    story.promise(f"failure of {node}: no connection of another node lost", lost == 0 and tally.strays == 0, seen)


def _promise_return(story: DemoRun, node: str, heal: Callable[[str], None]) -> None:
    """Bring `node` back by calling `heal`, and record the promise that its return resets no connection."""
    before = story.connections.tally()
    heal(node)
    took = story.farm.wait_serving(story.nodes)
    time.sleep(_WATCH_S)
    story.say(f"{node} serves again after {took:.1f} s")
    tally = story.connections.tally().since(before)
    # What still hung on the failed node was lost by its failure, not by its return.
    story.promise(f"return of {node}: no connection reset", tally.lost_except(node) == 0, _losses(tally))


def _losses(tally: Tally) -> str:
    """Return the connection counts of `tally` as text: lost, astray, open, and requests answered."""
    return f"{tally.lost} lost, {tally.strays} astray, {tally.open} open, {tally.requests} requests answered"


def _lease_left_ms(story: DemoRun, node: str) -> float:
    """Return the milliseconds left of the lease of `node`, read from the kernel's pinned map
    without asking the node.
    """
    from farmd.cluster.filter.bitmaps import KernelBitmaps

    with closing(KernelBitmaps(story.lab.plan.pins / node)) as kernel:
        return kernel.lease_left_ns() / 1e6


CHAPTERS: tuple[tuple[str, Callable[[DemoRun], None]], ...] = (
    ("Three nodes, one VIP, no load balancer", distribution),
    ("A node is drained and comes back", lambda story: drain(story, "node2")),
    ("A node gets another weight", lambda story: reweight(story, "node1")),
    ("A node is slow", lambda story: slow_node(story, "node3")),
    ("A node's link dies under load", lambda story: link_loss(story, "node3")),
    ("A node's farmd freezes", lambda story: freeze(story, "node1")),
    ("An application dies, its server does not", lambda story: application(story, "node2")),
    ("A crawler overloads the site", crawler),
    ("The wire's own word", verdict),
)
