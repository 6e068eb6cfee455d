# SPDX-License-Identifier: Apache-2.0
"""What a person waits for at farmctl, the API, the console and the metrics: at a usual size, and at ten times that.

    python -m bench.sweep.doors [--alone]

Needs the package of `make deb`. Three whole servers get PostgreSQL, applications, modules, blocks, events and uploads.
Each change is timed once, and each question is the median of three. The API's questions are all GET routes that its
own description lists, and the console's are all its pages; one that has no answer in this cluster is left out. Times
include the start of farmctl or curl.

The previous release goes first, on servers of its own, and only a run of both is stored. The two lie a quarter of an
hour apart, so their ratio means nothing on a machine whose speed drifts.

Exits 1 if something takes over twelve times as long at the tenfold size, or `status` or a page over a second.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path

from bench.report import publish, table
from bench.sweep.cluster import APPLICATION, DATABASE, PACKAGES, GrowingCluster, SweepSize
from farmd.interfaces.console.pages import PAGES
from farmd.lab.plan import LabPlan
from tests.acceptance.doors import Doors, Outcome
from tests.lab.conftest import lab_name
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package

USUAL = SweepSize(files=2000, applications=1, modules=3, blocks=1000, events=400, uploads=1000)
SIZES = {"usual": USUAL, "tenfold": USUAL.times(10)}
_MOST_GROWTH, _QUICK_S = 12, 1.0
_ROUNDS = 3
_COMMANDS = (
    *("status", f"status {APPLICATION}", f"status {DATABASE}", "status node2", "top --once", "why", "events"),
    *("history", f"logs {APPLICATION}", "block --list", "doctor", "apply --dry-run", "drain node2 --dry-run"),
)
_PLANS = {
    "drain": {"member": "node2"},
    "block": {"networks": ["203.0.113.7"]},
    "restart": {"module": APPLICATION},
    "switchover": {"module": DATABASE},
}
_NAMES = {
    "nodes": "node2",
    "members": "node2",
    "mirrors": DATABASE,
    "modules": APPLICATION,
    "applications": APPLICATION,
}
"""What a route's first parameter stands for, by the word before it."""

Seconds = Mapping[str, Mapping[str, float]]
"""By size, and by what was timed."""
Question = Callable[[], bool]
"""Asks, and returns whether it was answered."""


def questions(cluster: GrowingCluster, doors: Doors) -> Iterator[tuple[str, Question]]:
    """Yield all that changes nothing, each with its name."""
    server = cluster.lab.server("node1")

    def succeeds(*argv: str) -> bool:
        return bool(server.run(argv, timeout=120).returncode == 0)

    def gets(path: str) -> bool:
        return bool(doors.call("GET", path).get("kind") != "Error")

    def plans(door: Callable[..., Outcome], change: str) -> bool:
        return not door("node1", change, _PLANS[change]).refusal

    for words in _COMMANDS:
        yield f"farmctl {words}", partial(succeeds, "farmctl", *words.split())
    for route, methods in doors.call("GET", "/v1/openapi")["paths"].items():
        if "get" in methods and (path := _filled(route)):
            yield f"API {path}", partial(gets, path)
    for route, _, _ in PAGES:
        if path := _filled(route):
            yield f"page {path}", partial(doors.shows, path)
    for change in _PLANS:
        yield f"API, plan of {change}", partial(plans, doors.api, change)
        if plans(doors.api, change):  # The previous release has no plans, and its form may give the order at once.
            yield f"page, plan of {change}", partial(plans, doors.console, change)
    yield "metrics", partial(succeeds, "curl", "--fail", "--output", "/dev/null", "http://127.0.0.1:4805/metrics")


def _filled(route: str) -> str:
    """Return `route` with a name for its parameter; "" if the cluster has none for it."""
    head, _, rest = route.partition("/{")
    name, tail = _NAMES.get(head.rpartition("/")[2]), rest.partition("}")[2]
    return route if not rest else f"{head}/{name}{tail}" if name and "{" not in tail else ""


def median_s(ask: Question) -> float | None:
    """Return the median time of an answer; None if there is none."""
    times_s = []
    for _ in range(_ROUNDS):
        began_s = time.monotonic()
        if not ask():
            return None
        times_s.append(time.monotonic() - began_s)
    return round(statistics.median(times_s), 2)


def measure(package: Path) -> Seconds:
    """Return all times for a new cluster with `package`."""
    lab = Servers(LabPlan(name=lab_name(), servers=True, packages=PACKAGES))
    seconds = {}
    try:
        lab.up()
        cluster = GrowingCluster(lab)
        cluster.form(package)
        with tempfile.TemporaryDirectory() as folder:
            doors = Doors(cluster, Path(folder))
            for name, size in SIZES.items():
                cluster.grow(size)
                cluster.settle()
                for what, ask in questions(cluster, doors):
                    if (took_s := median_s(ask)) is not None:
                        cluster.seconds[what] = took_s
                    print(f"{took_s or 'no answer':>7} s  {what}", file=sys.stderr)
                cluster.change()
                seconds[name], cluster.seconds = cluster.seconds, {}
    finally:
        lab.down()
    return seconds


def missed_goals(seconds: Seconds) -> Iterator[str]:
    """Yield a few words for each goal that the times miss."""
    for what, tenfold_s in seconds["tenfold"].items():
        if tenfold_s > _MOST_GROWTH * seconds["usual"].get(what, tenfold_s):
            yield f"{what} grows from {seconds['usual'][what]} s to {tenfold_s} s"
        if what.startswith(("page", "farmctl status")) and tenfold_s > _QUICK_S:
            yield f"{what} takes {tenfold_s} s"
    yield from (f"{what} has no answer at the tenfold size" for what in _unanswered(seconds))


def _unanswered(seconds: Seconds) -> list[str]:
    asked = (what for what in seconds["usual"] if what.startswith(("farmctl", "API", "page", "metrics")))
    return [what for what in asked if what not in seconds["tenfold"]]


def _row(what: str, now: Seconds, previous: Seconds) -> tuple[object, ...]:
    def ratio(ours: float | None, theirs: float | None) -> object:
        return round(ours / theirs, 2) if ours and theirs else ""

    usual_s, tenfold_s = (now[size].get(what) for size in SIZES)
    of_previous = (ratio(now[size].get(what), previous.get(size, {}).get(what)) for size in SIZES)
    return what, usual_s or "", tenfold_s or "", ratio(tenfold_s, usual_s), *of_previous


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--alone", action="store_true", help="leave the previous release out")
    is_alone = parser.parse_args().alone
    previous = {} if is_alone else measure(Path(subprocess.check_output(["packaging/previous"], text=True).strip()))
    now = measure(newest_package())
    headers = ("", "usual, s", "tenfold, s", "growth", "usual, of previous", "tenfold, of previous")
    print(table(headers, [_row(what, now, previous) for what in {**now["usual"], **now["tenfold"]}]))
    if previous:
        print(f"written to {publish('doors', {'usual': asdict(USUAL), 'now': now, 'previous': previous})}")
    missed = list(missed_goals(now))
    print(f"goals missed: {'; '.join(missed) or 'none'}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
