# SPDX-License-Identifier: Apache-2.0
"""What becomes of unpublished changes when their server starts again."""

from __future__ import annotations

import json
import time
import uuid
from dataclasses import replace

import pytest

from farmd.files.shared_paths import node, trees
from tests.unit.files.shared_paths.cluster import SITE, contents

pytestmark = pytest.mark.root


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(2, replace(SITE, reload='cat "$FARMD_PATH/index.html" >> "$FARMD_PATH.reloaded"'))


@pytest.fixture
def boot(cluster, monkeypatch):
    def start_again(agent):
        monkeypatch.setattr(node, "boot_id", lambda: str(uuid.uuid4()))
        agent.stop()
        agent.start()
        cluster.view(*cluster.agents)

    return start_again


@pytest.mark.parametrize("publishes_at_once", [False, True])
def test_unflushed_files_are_neither_served_nor_published_after_a_power_cut(cluster, boot, publishes_at_once):
    one, two = cluster.agents
    published = contents(one.site)
    one.write("index.html", "")
    one.write("wiki/page", "cut sh")
    (one.site / "css/site.css").unlink()
    boot(one)
    assert one.upkeep.paths[0]["state"] == "behind"

    if publishes_at_once:
        one.do()
    said = one.poll()

    assert (said["state"], said["version"], said["changes"]) == ("current", 1, [])
    assert contents(one.site) == contents(two.site) == published
    assert (one.home / "site.reloaded").read_text() == "first index.html" * 2
    assert [file.read_text() for file in one.home.glob("kept/*/wiki/page")] == ["cut sh"]


def test_a_node_that_cannot_restore_the_version_stays_behind_also_after_a_reboot(cluster, boot):
    one = cluster.agents[0]
    one.write("index.html", "")
    (one.home / "kept").touch()
    boot(one)

    one.upkeep.poll(time.monotonic() + 60)
    assert one.poll()["state"] == "behind"
    one.node.end()
    (one.home / "kept").unlink()
    boot(one)

    assert one.poll()["state"] == "current"
    assert (one.site / "index.html").read_text() == "first index.html"


@pytest.mark.parametrize("after", ["a shutdown", "a flush", "an upgrade", "the agent's death"])
def test_unpublished_changes_stay(cluster, boot, monkeypatch, after):
    one = cluster.agents[0]
    file = one.write("index.html", "edited")
    if after == "a shutdown":
        one.node.end()
        one.poll()
    elif after == "a flush":
        monkeypatch.setattr(trees, "TICK_NS", 0)
        one.upkeep.poll(time.monotonic() + 60)
    elif after == "an upgrade":
        ledger = one.home / "state/ledger.json"
        data = json.loads(ledger.read_text())
        del data["paths"]["site"]["boot"], data["paths"]["site"]["flushed_ns"]
        ledger.write_text(json.dumps(data))

    if after == "the agent's death":
        one.stop()
        one.start()
    else:
        boot(one)

    assert one.poll()["state"] == "current"
    assert file.read_text() == "edited"
