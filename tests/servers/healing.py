# SPDX-License-Identifier: Apache-2.0
"""A shop meets the slow misfortunes of a year, one after the other. Its clients judge it, and nobody helps it.

    python -m tests.servers.healing                        50 faults, about an hour
    python -m tests.servers.healing --seed 7 --part 1/2    the first half of that seed's faults
    python -m tests.servers.healing --kind memory --on primary --faults 3

Needs the package that `make deb` builds. All settings are the defaults, but for the wait for a spare.
Exit status 0: no acknowledged write was lost, `status --check` agreed with the clients, and the cluster healed.
"""

import argparse
import contextlib
import json
import random
import sys
import threading
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.lab.farm import Farm
from tests.servers import misfortunes
from tests.servers.conftest import newest_package
from tests.servers.customers import Customers
from tests.servers.database import lose_power, must
from tests.servers.shop import open_shop
from tests.support.agreement import SLICE_S, WITHIN_S, Answer, false_greens, false_reds, have_failed_for_long

_ASK_EVERY_S = 5
_LONGEST_S = WITHIN_S + SLICE_S
"""A fault that still shows lasts so long, so that the minute can be judged."""
_AWAY_S = 125
_GIVE_UP_S = 240
_SERVER = "/usr/lib/postgresql/15/bin/postgres"
_DATABASE = "postgresql@15-main"
_UNITS = (
    *(_DATABASE, "farm-app-shop@web", "farm-app-shop@worker-mail", "farm-app-shop@worker-thumbs", "farm-proxy@proxy"),
    *("farmd", "farm-engine", "farm-mirror@db", "farm-web", "farm-registers"),
)
_VARIANTS = {
    "frames": (1400, 1200),
    "clock": (600, -600, 7200, -86400, 400 * 86400, -400 * 86400),
    "processes": ("",),
    "memory": ("",),
    "descriptors": ("",),
    "disk": ("",),
    "frozen": _UNITS,
    "away": ("stopped", "cannot-start"),
    "gone": ("",),
}
_ROUND = (*_VARIANTS, "frozen", "frozen", *("frames", "clock", "processes", "memory", "descriptors", "disk"))
"""The kinds are dealt from this deck, so that each comes up. Those that take minutes are in it once."""
_ROLES = ("primary", "primary", "standby", "third")


@dataclass(frozen=True, slots=True)
class Fault:
    kind: str
    variant: int | str
    role: str
    """Of the node that it hits."""
    hold_s: int


@dataclass(slots=True)
class Outcome:
    fault: Fault
    node: str
    held_s: float = 0
    failing_s: float = 0
    """From the fault to the last failure of a client."""
    red_s: float | None = None
    """From the fault to the first check that failed."""
    healthy_s: float | None = None
    """From the fault's end until all checks passed."""
    codes: list[str] = field(default_factory=list)
    wrongs: list[str] = field(default_factory=list)


def draw(seed, count, kinds=_ROUND, roles=_ROLES):
    """Return the faults of `seed`."""
    chance = random.Random(seed)

    def deal(deck):
        while True:
            yield from chance.sample(deck, len(deck))

    variants = {kind: deal(_VARIANTS[kind]) for kind in kinds}
    places = {kind: deal(roles) for kind in kinds}
    return [
        Fault(kind, next(variants[kind]), next(places[kind]), chance.randint(20, 45))
        for kind, _ in zip(deal(kinds), range(count), strict=False)
    ]


class Monitor:
    """Runs `farmctl status --check` on each node, again and again."""

    def __init__(self, shop):
        self.answers = []
        self._shop = shop
        self._stop = threading.Event()
        self._threads = []

    def __enter__(self):
        for node in self._shop.nodes:
            self.watch(node)
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def watch(self, node):
        self._threads.append(threading.Thread(target=self._ask, args=(node,), daemon=True))
        self._threads[-1].start()

    def latest(self, since_s):
        """Return each node's last answer that began after `since_s`."""
        nodes = self._shop.nodes
        return {each.node: each for each in self.answers[-60:] if each.began_s >= since_s and each.node in nodes}

    def all_pass(self, since_s):
        return [answer.passes for answer in self.latest(since_s).values()] == [True] * len(self._shop.nodes)

    def _ask(self, node):
        while not self._stop.wait(random.uniform(0.8, 1.2) * _ASK_EVERY_S) and node in self._shop.nodes:
            began_s = time.monotonic()
            with contextlib.suppress(FarmError):  # It is off.
                status, data = self._shop.check(node)
                verdicts = data.get("verdicts", ())
                down = tuple(verdict["name"] for verdict in verdicts if verdict["state"] == "down")
                codes = tuple(verdict["code"] for verdict in verdicts if verdict["code"])
                self.answers.append(Answer(node, began_s, time.monotonic(), status == 0, down, codes))


class Campaign:
    """Faults on one shop. Each begins in a healthy cluster."""

    def __init__(self, shop, customers, monitor, package, logs=None):
        """`logs` is a folder for what the nodes have said during a fault that went wrong."""
        self._shop, self._customers, self._monitor, self._package, self._logs = shop, customers, monitor, package, logs
        self._farm = Farm(shop)

    def meet(self, fault):
        """Bring `fault` about, end it, and wait for health. `healthy_s` of the result is None if that never came."""
        outcome = Outcome(fault, self._victim(fault))
        began_s = time.monotonic()
        with self._cause(outcome):
            self._hold(fault, began_s)
            during = self._shop.report(events=1) if self._logs and self._still_shows() else ""
        ended_s = time.monotonic()
        outcome.held_s = round(ended_s - began_s, 1)
        with contextlib.suppress(FarmError):
            self._farm.wait("all is well", lambda: self._is_well(ended_s), seconds=_GIVE_UP_S)
            outcome.healthy_s = round(time.monotonic() - ended_s, 1)
        self._judge(outcome, began_s, ended_s)
        if self._logs:
            self._keep_logs(outcome, began_s, during)
        return outcome

    def _victim(self, fault):
        primary = self._shop.primary()
        standby = next(node for node in self._shop.running("farm-mirror@db") if node != primary)
        third = next(node for node in self._shop.nodes if node not in (primary, standby))
        node = {"primary": primary, "standby": standby, "third": third}[fault.role]
        if fault.kind == "frozen" and node not in (running := self._shop.running(fault.variant)):
            return running[0]
        return node

    def _cause(self, outcome):
        shop, node, variant = self._shop, outcome.node, outcome.fault.variant
        return {
            "frames": lambda: misfortunes.lost_large_frames(shop, node, variant),
            "clock": lambda: misfortunes.wrong_clock(shop, node, variant),
            "processes": lambda: misfortunes.no_processes(shop, node),
            "memory": lambda: misfortunes.no_memory(shop, node),
            "descriptors": lambda: misfortunes.no_descriptors(shop, node),
            "disk": lambda: misfortunes.full_disk(shop, node),
            "frozen": lambda: misfortunes.frozen(shop, node, variant),
            "away": self._stopped if variant == "stopped" else self._cannot_start,
            "gone": lambda: self._gone(outcome),
        }[outcome.fault.kind]()

    def _hold(self, fault, began_s):
        time.sleep({"away": _AWAY_S, "gone": 0}.get(fault.kind, fault.hold_s))
        while self._still_shows() and time.monotonic() < began_s + _LONGEST_S:
            time.sleep(1)

    def _still_shows(self):
        since_s = time.monotonic() - SLICE_S
        return self._customers.failures(since_s) or any(each.down for each in self._monitor.latest(since_s).values())

    def _is_well(self, since_s):
        since_s = max([since_s, *(attempt.ended_s for attempt in self._customers.failures(since_s))])
        return self._customers.are_served(since_s) and self._monitor.all_pass(since_s)

    @contextlib.contextmanager
    def _stopped(self):
        """A person stops the database, and starts it again later."""
        primary = self._shop.primary()
        pair = sorted(self._shop.running("farm-mirror@db"), key=primary.__eq__)
        for node in pair:
            must(self._shop, node, "farmctl", "module", "stop", "db", "--yes")
        yield
        for node in reversed(pair):
            must(self._shop, node, "farmctl", "--timeout", "120", "module", "start", "db")

    @contextlib.contextmanager
    def _cannot_start(self):
        """The database crashes, and no node can start it, as after a broken update."""
        primary = self._shop.primary()
        programs = [self._shop.server(node).path(_SERVER) for node in self._shop.nodes]
        for program in programs:
            program.chmod(0o644)
        must(self._shop, primary, "systemctl", "kill", "--signal=KILL", _DATABASE)
        yield
        for program in programs:
            program.chmod(0o755)

    @contextlib.contextmanager
    def _gone(self, outcome):
        """The node never returns. A fresh server joins once the database has two copies, and no other command runs."""
        shop = self._shop
        shop.nodes.remove(outcome.node)
        lose_power(shop, outcome.node)
        yield
        try:
            self._farm.wait("the database has a standby", self._has_proven_standby, seconds=_GIVE_UP_S)
        except FarmError:
            outcome.wrongs.append("no spare has taken over")
        self._monitor.watch(shop.join_fresh_server(self._package))

    def _has_proven_standby(self):
        modules = [self._shop.api(node).module("db").data for node in self._shop.nodes]
        return sorted((module["state"], module["readiness"]) for module in modules) == [
            ("PRIM", "Ready"),
            ("SECOND", "Ready"),
        ]

    def _judge(self, outcome, began_s, ended_s):
        failures_s = [attempt.ended_s for attempt in self._customers.failures(began_s - WITHIN_S)]
        answers = [answer for answer in self._monitor.answers if answer.began_s >= began_s]
        served_s = max([began_s, *failures_s])
        outcome.failing_s = round(served_s - began_s, 1)
        outcome.red_s = next((round(each.ended_s - began_s, 1) for each in answers if not each.passes), None)
        outcome.codes = list(dict.fromkeys(code for answer in answers for code in answer.codes))
        wrongs = outcome.wrongs
        for what, untrue in ("green", false_greens(answers, failures_s)), ("red", false_reds(answers, failures_s)):
            wrongs += [f"false {what} on {each.node} after {each.began_s - began_s:.0f} s" for each in untrue[:1]]
        if outcome.fault.kind != "away" and have_failed_for_long(failures_s, began_s + _LONGEST_S):
            wrongs.append("clients failed for over a minute, although two servers were well")
        if outcome.healthy_s is None:
            wrongs.append("it did not heal")
            return
        if served_s > ended_s + WITHIN_S:
            wrongs.append("clients failed for a minute after the fault")
        if any(not each.passes and each.began_s > max(served_s, ended_s) + WITHIN_S for each in answers):
            wrongs.append("red for a minute after the fault had ended and clients were served")
        if lost := self._customers.lost():
            wrongs.append(f"{len(lost)} acknowledged writes are lost, such as {lost[0]}")

    def _keep_logs(self, outcome, began_s, during):
        since_s = time.monotonic() - began_s
        lines = [str(outcome), during, self._shop.report(events=1) if outcome.healthy_s is None else ""]
        seen = [*self._customers.failures(began_s), *(each for each in self._monitor.answers if each.began_s > began_s)]
        lines += [f"{each.began_s - began_s:6.1f} {each}" for each in sorted(seen, key=lambda each: each.began_s)]
        for node in self._shop.nodes:
            journal = self._shop.server(node).run(["journalctl", "-o", "short-monotonic", "--lines=3000"]).stdout
            stamped = [line for line in journal.splitlines() if line.startswith("[")]
            lines += [f"--- {node}, {since_s:.0f} s from {began_s:.0f}"]
            lines += [line for line in stamped if float(line[1:].partition("]")[0]) >= began_s]
        name = f"{time.strftime('%H%M%S')}-{outcome.fault.kind}-{outcome.fault.role}.log"
        self._logs.mkdir(parents=True, exist_ok=True)
        (self._logs / name).write_text("\n".join(lines))


def run(faults, package, logs=None):
    """Yield the outcome of each of `faults`, until one does not heal."""
    with open_shop(package) as shop:
        shop.shorten_wait()
        with Customers(shop) as customers, Monitor(shop) as monitor:
            campaign = Campaign(shop, customers, monitor, package, logs)
            for fault in faults:
                yield (outcome := campaign.meet(fault))
                assert outcome.healthy_s is not None, shop.report()
            sys.stderr.write(f"{len(customers.acknowledged)} writes were acknowledged\n")


def main():
    parser = argparse.ArgumentParser("tests.servers.healing", description=__doc__.partition("\n")[0])
    parser.add_argument("--faults", type=int, default=50)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--part", default="1/1", help="run one of several parts, such as 2/2, beside the others")
    parser.add_argument("--kind", choices=_VARIANTS, action="append", help="only this one; repeatable")
    parser.add_argument("--on", choices=_ROLES, action="append", help="only on the node with this role; repeatable")
    parser.add_argument("--logs", type=Path, help="a folder for the clients' failures, the checks and the journals")
    arguments = parser.parse_args()
    sys.stderr.write(f"seed {arguments.seed}\n")
    faults = draw(arguments.seed, arguments.faults, arguments.kind or _ROUND, arguments.on or _ROLES)
    part, parts = map(int, arguments.part.split("/"))
    wrong = 0
    for outcome in run(faults[part - 1 :: parts], newest_package(), arguments.logs):
        print(json.dumps(asdict(outcome)), flush=True)
        wrong += bool(outcome.wrongs)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
