# SPDX-License-Identifier: Apache-2.0
"""A database on two servers fails over again and again, and every acknowledged commit is looked up afterwards.

    python -m tests.servers.campaign                             the short form: 30 failovers
    python -m tests.servers.campaign --failovers 1000 --jobs 3   the long form, on three clusters at once
    python -m tests.servers.campaign --turns 30                  harms of all kinds, about ten minutes
    python -m tests.servers.campaign --kind power --steps        what happens when, from the cut to the next commit

Needs the package that `make deb` builds. Each turn: four clients commit and write down, outside of the servers, what
was acknowledged and by which run of the database; then the harm; then nobody does anything until clients commit again.
Exit status 0: nothing was lost, and never did two servers serve at once.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.lab import netns
from farmd.lab.farm import Farm, event_ns
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, LabPlan
from tests.lab.conftest import lab_name
from tests.promises import never
from tests.servers import database, harms
from tests.servers.conftest import newest_package
from tests.servers.database import get_power, in_order, lose_power, must, other
from tests.servers.harms import Victims

_UNITS = {"db": "postgresql@15-main"}
_SHORT = 30
"""So many turns if nobody says how many."""
_ROUND = 10
"""After so many turns every commit is looked up."""


@dataclass(frozen=True, slots=True)
class Turn:
    """What came of one harm."""

    kind: str
    node: str
    """Where the database was before."""
    now: str
    """Where it is after."""
    pause_s: float
    """The longest time without a commit."""
    commits: int
    steps: tuple[tuple[int, str, str], ...]
    """Events of the node where it is now: milliseconds after the harm, type, text."""


def _waiting(it: Victims, node: str) -> None:
    """The primary loses its power while a client waits for a long answer: it is told that none will come."""
    lab = it.lab
    query = ["env", "LC_ALL=C", "psql", "-h", str(VIP), "-U", "postgres", "-c", "SELECT pg_sleep(900)"]
    sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    inside = netns.enter(lab.plan.host("client1").namespace, query)
    with subprocess.Popen(inside, stderr=subprocess.PIPE, text=True) as client:
        try:
            Farm(lab).wait("the database has the question", lambda: database.sql(lab, sleepers) == "1\n")
            time.sleep(8)  # In delivery `directed` the other node has to hear of it.
            assert client.poll() is None, f"psql ended before the power cut: {client.communicate()[1]}"
            lose_power(lab, node)
            Farm(lab).wait("the waiting client is told", lambda: client.poll() is not None, seconds=60)
        finally:
            client.kill()
        said = client.communicate()[1]
    assert "connection to server was lost" in said, f"psql ended with status {client.returncode}: {said}"
    get_power(lab, node)


def _frozen_reads(it: Victims, node: str) -> None:
    """The primary's daemons hang while clients ask what needs no disk, a program on that server among them."""
    lab = it.lab
    time.sleep(2)  # A database that has just started is fenced at the VIP only.
    own = str(lab.plan.host(node).addresses[0].ip)
    asks = [("client1", str(VIP), "1"), ("client1", str(VIP), "txid_current()"), ("client1", own, "1")]
    asks.append((node, str(VIP), "1"))
    with contextlib.ExitStack() as clients:
        answered = [clients.enter_context(database.asking_on(lab, *ask)) for ask in asks]
        it.signal(node, "STOP", *it.daemons)
        database.wait_state(lab, other(node), "ALONE (Ready)")
        time.sleep(2)
        last = [newest() for newest in answered]
    it.signal(node, "CONT", *it.daemons)
    # All servers of a lab have one clock.
    there = str(lab.plan.host(other(node)).addresses[0].ip)
    started = float(database.sql(lab, "SELECT extract(epoch FROM pg_postmaster_start_time())", there))
    late = {ask: f"{at - started:.3f} s" for ask, at in zip(asks, last, strict=True) if at >= started}
    never(late, "the old database answered so long after the new one had started")


def _trial(it: Victims, node: str) -> None:
    """The other node starts it on a clone of its replica. That harms nobody, and leaves nothing."""
    said = must(it.lab, node, "farmctl", "module", "drill", "db", "--standby")
    assert "databases: 2, tables: " in said, said
    look = ("ls", "-A", "/var/lib/postgresql/15", "/etc/postgresql/15")  # An automatic trial may follow at once.
    Farm(it.lab).wait("no clone is left", lambda: "farmd-trial" not in must(it.lab, other(node), *look), seconds=120)


HARMS = harms.HARMS | {"waiting": _waiting, "frozen-reads": _frozen_reads, "trial": _trial}
"""Those that any application meets, and those that need a client of PostgreSQL."""
_MOVES = harms.MOVES | {"waiting", "frozen-reads"}
_FAILOVERS = ("power", "power", "cable", "deaf", "mute", "frozen")
"""Those of them that take seconds, so that a thousand take one or two hours. Power cuts are chosen most often."""


class Campaign:
    """Turns on one pair of servers."""

    def __init__(self, lab: Lab, folder: Path, *, hurries: bool = False) -> None:
        """`folder` gets the ledger of the running turns.

        `hurries`: the next harm comes as soon as both replicas are in sync. The farm keeps a server that fails often
        out for up to a minute, so that server must then come in and take over at once.
        """
        self._lab, self._folder, self._hurries = lab, folder, hurries

    def turns(self, kinds: Sequence[str]) -> list[Turn]:
        """Do one harm after the other. AssertionError if a commit is lost."""
        with database.committing_clients(self._lab, self._folder) as commits:
            return [self._turn(kind, commits) for kind in kinds]

    def _turn(self, kind: str, commits: database.Commits) -> Turn:
        """Do harm, and wait until everything is as it should be."""
        lab, node = self._lab, database.primary(self._lab)
        before, began_ns, at_ns = commits.count(), time.monotonic_ns(), time.time_ns()
        counts_from_ns = HARMS[kind](Victims(lab, _UNITS), node) or began_ns
        now = other(node) if kind in _MOVES else database.primary(lab)
        if self._hurries:
            database.wait_state(lab, now, "PRIM (Ready)")
            database.wait_state(lab, other(now), "SECOND")
        else:
            in_order(lab, now)
        database.goes_on(lab, commits)
        from_ns, until_ns = commits.pause_ns(counts_from_ns)
        steps = self._steps(now, at_ns, at_ns + until_ns - began_ns)
        turn = Turn(kind, node, now, round((until_ns - from_ns) / 1e9, 3), commits.count() - before, steps)
        sys.stderr.write(f"{kind} on {node}: {turn.pause_s:.3f} s without a commit, {turn.commits} commits\n")
        return turn

    def _steps(self, node: str, from_ns: int, until_ns: int) -> tuple[tuple[int, str, str], ...]:
        found = []
        for event in Farm(self._lab).events(node, after=-300):
            if from_ns <= event_ns(event) <= until_ns:
                found.append(((event_ns(event) - from_ns) // 1_000_000, event["type"], event["text"]))
        return (*found, ((until_ns - from_ns) // 1_000_000, "", "commits go on"))


def _ask_the_nodes(lab: Lab) -> None:
    """Their logs end with the lab."""
    for node in database.PAIR:
        for command in ("farmctl status --verbose", "farmctl events --limit 80"):
            with contextlib.suppress(FarmError):  # It is off.
                sys.stderr.write(f"--- {node}: {command}\n{lab.server(node).run(command.split()).stdout}")


def report(turns: list[Turn], failed_rounds: int) -> None:
    """What the turns were whose commits have all been looked up. A round that failed may have lost commits."""
    for kind in HARMS:
        pauses = sorted(turn.pause_s for turn in turns if turn.kind == kind)
        if pauses:
            middle, high = statistics.median(pauses), pauses[len(pauses) * 99 // 100]
            said = f"median {middle:.2f}, p99 {high:.2f}, {pauses[0]:.2f} to {pauses[-1]:.2f} s without a commit"
            sys.stdout.write(f"{kind:10} {len(pauses):4} turns: {said}\n")
    moved, commits = sum(turn.now != turn.node for turn in turns), sum(turn.commits for turn in turns)
    lost = f"; FAILED: {counted(failed_rounds, 'further round')}, see above" if failed_rounds else ", 0 lost"
    sys.stdout.write(f"{len(turns)} turns, {moved} failovers, {commits} acknowledged commits{lost}\n")


def rounds(lab: Lab, chosen: Sequence[str], minutes: float, *, hurries: bool) -> Iterator[list[Turn]]:
    """Do these harms, or those for which the time is enough; yields some turns whose commits are all there."""
    end_s = time.monotonic() + 60 * minutes
    with tempfile.TemporaryDirectory() as folder:
        for at in range(0, len(chosen), _ROUND):
            if time.monotonic() < end_s:
                yield Campaign(lab, Path(folder), hurries=hurries).turns(chosen[at : at + _ROUND])


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests.servers.campaign", description=__doc__.partition("\n")[0])
    parser.add_argument("--turns", type=int, help="so many harms of all kinds, of which not each is a failover")
    parser.add_argument("--failovers", type=int, help="so many failures of the primary, one right after the other")
    parser.add_argument("--jobs", type=int, default=1, help="share the turns among so many clusters")
    parser.add_argument("--minutes", type=float, default=24 * 60, help="begin no further turns then")
    parser.add_argument("--kind", choices=HARMS, action="append", help="only this one; several, or one more often")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--delivery", default="", help="directed, as where a switch does not flood")
    parser.add_argument("--pgbench", action="store_true", help="pgbench works beside the clients, as fast as it can")
    parser.add_argument("--steps", action="store_true", help="show what happened when")
    parser.add_argument("--out", type=Path, help="gets each turn as a line of JSON")
    arguments = parser.parse_args()
    if not (arguments.turns or arguments.failovers or arguments.kind):
        arguments.failovers = _SHORT
    return arguments


def _one_cluster(chosen: list[str], arguments: argparse.Namespace) -> tuple[list[Turn], bool]:
    """Build the servers, do the turns, remove the servers. Returns the good turns, and whether all were good."""
    lab = Lab(LabPlan(lab_name(), len(database.NODES), servers=True, clients=1, packages=database.PACKAGES))
    turns: list[Turn] = []
    load = contextlib.ExitStack()
    try:
        lab.up()
        database.protect(lab, newest_package(), delivery=arguments.delivery)
        if arguments.pgbench:
            load.enter_context(database.under_pgbench(lab))
        for done in rounds(lab, chosen, arguments.minutes, hurries=bool(arguments.failovers)):
            turns += done
            if arguments.out:
                with arguments.out.open("a") as out:
                    out.write("".join(json.dumps(asdict(turn)) + "\n" for turn in done))
            for at_ms, _, text in [step for turn in done for step in turn.steps] if arguments.steps else ():
                sys.stdout.write(f"{at_ms:7} ms  {text}\n")
    except (FarmError, AssertionError) as error:
        sys.stderr.write(
            f"failed after {len(turns)} turns, in one of {chosen[len(turns) : len(turns) + _ROUND]}: {error}\n"
        )
        _ask_the_nodes(lab)
        return turns, False
    finally:
        load.close()
        lab.down()
    return turns, True


def main() -> int:
    """Choose the turns, and share them among the clusters."""
    arguments = _options()
    sys.stderr.write(f"seed {arguments.seed}\n")
    kinds = arguments.kind or (_FAILOVERS if arguments.failovers else list(HARMS))
    chosen = random.Random(arguments.seed).choices(kinds, k=arguments.failovers or arguments.turns or _SHORT)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        jobs = [pool.submit(_one_cluster, chosen[job :: arguments.jobs], arguments) for job in range(arguments.jobs)]
        results = [job.result() for job in jobs]
    failed_rounds = sum(not is_good for _, is_good in results)
    report([turn for turns, _ in results for turn in turns], failed_rounds)
    return 1 if failed_rounds else 0


if __name__ == "__main__":
    sys.exit(main())
