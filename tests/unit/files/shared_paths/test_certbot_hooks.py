# SPDX-License-Identifier: Apache-2.0
"""The hooks that release 7227c079 has stored in certbot's renewal files become commands of today, on all nodes."""

from __future__ import annotations

import re
import time
from itertools import count

import pytest

from farmd.config.shared_paths import SharedPath
from farmd.interfaces.cli import certbot
from farmd.interfaces.cli.main import run
from tests.unit.files.shared_paths.cluster import assert_equal

FILE = "renewal/www.example.com.conf"
STORED = """version = 2.1.0
archive_dir = /etc/letsencrypt/archive/www.example.com

# Options used in the renewal process
[renewalparams]
renew_hook = farmctl certbot --hook deploy
post_hook = logger 'Zertifikat für farmctl certbot erneuert'
authenticator = manual
manual_auth_hook = farmctl certbot --hook auth
manual_cleanup_hook = farmctl certbot --hook cleanup
"""
MIGRATED = STORED.replace("= farmctl ", "= farmctl cluster ")


@pytest.fixture(params=[True, False], ids=["auto", "by hand"])
def cluster(request, make_cluster):
    cluster = make_cluster(3, SharedPath("site", certbot=True, auto=request.param), is_published=False)
    cluster.agents[0].write(FILE, STORED).chmod(0o640)
    cluster.agents[0].do()
    return cluster


_LATER_S = count(20, 20)


def settle(*agents):
    for agent in agents * 3:
        agent.poll()
        agent.upkeep.poll(time.monotonic() + next(_LATER_S))


def test_one_upgraded_node_migrates_the_files_of_all(cluster, monkeypatch):
    first, upgraded, _ = cluster.agents

    settle(upgraded)

    assert (first.site / FILE).read_text() == MIGRATED
    assert (first.site / FILE).stat().st_mode & 0o777 == 0o640
    assert_equal(cluster, 2)
    hooks = []
    monkeypatch.setattr(certbot, "_run_hook", lambda _, hook: hooks.append(hook))
    for line in re.findall(r"_hook = farmctl (.*)", (first.site / FILE).read_text()):
        assert run(line.split()) == 0
    assert hooks == ["deploy", "auth", "cleanup"]


def test_nodes_that_migrate_at_once_agree(cluster, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr("farmd.files.shared_paths.upkeep.SyncUpkeep._publish", lambda *_: None)
        settle(*cluster.agents)
    assert [(agent.site / FILE).read_text() for agent in cluster.agents] == [MIGRATED] * 3

    settle(*cluster.agents)

    assert_equal(cluster, 2)


def test_a_file_that_an_older_node_publishes_later_is_migrated_too(cluster):
    older, upgraded, _ = cluster.agents
    settle(upgraded)
    older.write("renewal/shop.conf", STORED)
    older.do()

    settle(upgraded)

    assert (older.site / "renewal/shop.conf").read_text() == MIGRATED
    assert_equal(cluster, 4)


def test_no_other_shared_path_is_touched(make_cluster):
    (agent,) = make_cluster(1).agents
    file = agent.write(FILE, STORED)
    agent.do()

    settle(agent)

    assert file.read_text() == STORED
