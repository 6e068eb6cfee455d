# SPDX-License-Identifier: Apache-2.0
"""How `bench.balancers` judges and shows its figures for visitors that keep their connections."""

import pytest

from bench import figures, kept_connections
from farmd.lab.crowd import PageView


def figures_that_meet_all_goals():
    def seen(failed, **more):
        return {"failed": failed, "p95_ms": 150, "was_healthy": False} | more

    proxy = {"failed": 0, "p95_ms": 100}
    return {
        "browsers-slow": {"HAProxy": proxy, "client-ip-port": seen(0, was_healthy=True), "client-ip": seen(60)},
        "browsers-frozen": {"HAProxy": proxy, "client-ip-port": seen(20), "client-ip": seen(60)},
        "browsers-errors": {"HAProxy": proxy, "client-ip-port": seen(60), "client-ip": seen(120)},
        "cdn-errors": {"HAProxy": proxy, "client-ip-port": seen(59, moved_s=1), "client-ip": seen(60, moved_s=3.0)},
    }


@pytest.mark.parametrize(
    ("case", "column", "change"),
    [
        ("browsers-slow", "client-ip-port", {"failed": 1}),
        ("browsers-slow", "client-ip-port", {"p95_ms": 151}),
        ("browsers-frozen", "client-ip", {"failed": 61}),
        ("cdn-errors", "client-ip", {"failed": 61}),
        ("cdn-errors", "client-ip", {"moved_s": 3.1}),
        ("cdn-errors", "client-ip", {"moved_s": None}),
        ("cdn-errors", "client-ip", {"was_healthy": True}),
    ],
)
def test_a_figure_just_beyond_its_goal_is_named(case, column, change):
    found = figures_that_meet_all_goals()
    assert list(kept_connections.missed_goals(found)) == []

    found[case][column] |= change

    (missed,) = kept_connections.missed_goals(found)
    assert missed.startswith(f"{case} with {column}, ")


@pytest.mark.parametrize(("errors_end_s", "moved_s"), [(12.0, 2.0), (20.0, None), (0.0, None)])
def test_visitors_have_moved_when_the_nodes_errors_have_stopped(errors_end_s, moved_s):
    """Without any error, the fault has not reached them, which proves nothing."""
    times_s = [tenths / 10 for tenths in range(200)]
    views = [PageView(0, 500 if 10 < at_s <= errors_end_s else 200, "", "node1", began_s=at_s) for at_s in times_s]

    assert kept_connections.moved_after_s(views, "node1", 10) == moved_s


def test_the_pages_name_the_affinity_beside_each_figure_that_needs_it():
    results = figures.read_results()
    results["balancers"] |= {"kept": figures_that_meet_all_goals(), "kept_rate": 150, "kept_requests": 2400}

    pages = figures.pages(results)

    beside_haproxy = [line for line in pages[figures.README].splitlines() if "HAProxy" in line and line[0] == "|"]
    assert len(beside_haproxy) == 1
    assert all("with `client-ip-port`" in line for line in beside_haproxy)
    assert "passes its check | 60 (150 ms) | 59 (150 ms) |" in pages[figures.PAGE]
