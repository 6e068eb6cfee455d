# SPDX-License-Identifier: Apache-2.0
"""The screen of `farmctl top`, for staged clusters."""

import json

import pytest

from farmd.interfaces.cli.top.polling import BusyClient, TopReading
from farmd.interfaces.cli.top.screen import TopChoices, as_text, report_lines, screen_lines
from farmd.interfaces.console.seen import Seen
from tests.unit.interfaces.console.stage import NODES, SCENES, Cluster, close_website, visit_website

NOW = "2026-12-17T04:00:00.000Z"


def reading_of(cluster, event="website is ready", **more):
    (asked, status), *others = cluster.said.items()
    events = {asked: [{"id": 1, "at": NOW, "type": "module.failed", "text": event, "data": {}}]}
    reading = TopReading(Seen(asked, NOW, status, dict(others), events), **more)
    for node in cluster.said:
        reading.history.update(node, {"step_seconds": 5, "services": {"website": [[1], None, [0], [10]]}}, 0)
    return reading


def shown(reading, height=24, failure="", **choices):
    return [" ".join(line.plain.split()) for line in screen_lines(reading, TopChoices(**choices), 80, height, failure)]


@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.parametrize(("width", "height"), [(80, 24), (100, 30), (200, 60), (60, 12), (5, 2)])
def test_it_fills_any_terminal_exactly(scene, width, height):
    SCENES[scene](cluster := Cluster())
    visit_website(cluster, slow=["node3"])
    reading = reading_of(cluster, clients=[BusyClient("2001:db8::7", "website", ["node3"], 1e6, 1e9, 5)])
    for choices in (TopChoices(), TopChoices(shows_clients=True, scroll=99, graph=3), TopChoices(shows_problems=True)):
        lines = screen_lines(reading, choices, width, height)
        assert len(lines) == height
        assert width < 80 or max(line.cell_len for line in lines) <= width
    assert len(json.loads(json.dumps(reading.as_data()))["services"]) == 4


def test_a_slow_node_is_named_first_and_stays_when_the_others_are_folded():
    visit_website(cluster := Cluster(), slow=["node3"])
    lines = shown(reading_of(cluster), height=12)
    assert lines[1].startswith("! node-slow on node3:")
    assert [line for line in lines if line.startswith(("├", "└"))] == ["└ node3 slow 25% 25% 5.0 10 101k 300ms 0% ▁ ·▆"]


def test_a_node_that_has_seen_no_statuses_shows_a_dash_for_its_errors():
    visit_website(cluster := Cluster(), slow=["node3"])
    cluster.said["node3"]["traffic"][0]["statuses"] = 0
    reading = reading_of(cluster)

    assert "└ node3 slow 25% 25% 5.0 10 101k 300ms - ▁ ·▆" in shown(reading, height=12)
    (website,) = (service for service in reading.as_data()["services"] if service["name"] == "website")
    assert [node["traffic"]["has_statuses"] for node in website["nodes"]] == [True, True, False, True]


def test_an_outage_stands_at_the_top_with_its_remedy():
    close_website(cluster := Cluster(), *NODES)
    lines = shown(reading_of(cluster))
    assert lines[0].startswith("NOT HEALTHY riverside 4/4 nodes 3 served, 1 down")
    assert "farmctl node firewall --open" in "".join(lines[:6])
    assert next(line for line in lines[1:] if " down " in line or " served " in line).startswith("website down")


def test_a_node_that_was_not_asked_has_no_figures_and_makes_the_shares_unknown():
    visit_website(cluster := Cluster())
    del cluster.said["node4"]
    lines = shown(reading_of(cluster), height=40)
    assert "└ node4 unknown 25% - - - - - -" in lines
    assert any(line.startswith("├ node1 serving 25% - 5.0") for line in lines)


def test_old_figures_never_say_healthy():
    lines = shown(reading_of(Cluster()), failure="farmd is gone")
    assert (lines[0].startswith("NO ANSWER"), lines[1]) == (True, "!! farmd is gone")


def test_a_scripts_words_stay_text_also_on_an_ascii_terminal():
    visit_website(cluster := Cluster())
    text = as_text(report_lines(reading_of(cluster, "\x1b[2J[red]x[/]\nü"), 80), is_ascii=True).plain
    assert ("[red]x[/] ?" in text, text.isascii(), "\x1b" in text) == (True, True, False)
