# SPDX-License-Identifier: Apache-2.0
"""Real sync agents name the data that an application has on one node, and refuse a release that leaves it so."""

import json
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.programs import CommandEnd
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.deployment import ReleaseJob
from farmd.modules.apps.places import CONFINED_MARK
from tests.unit.files.shared_paths.applications.shop import Shop, make_database, write

FILES, DATABASE = "application-files-on-one-node", "application-database-on-one-node"


@pytest.fixture
def shop(tmp_path, monkeypatch):
    shop = Shop(tmp_path, monkeypatch)
    shop.begin_as_release_7227c079()
    yield shop
    shop.cluster.close()


DECLARED = 'disposable = ["media", "public", "~/notes"]'
STRAYS = {FILES: ["media", "public", "~/notes"]}


def test_status_names_what_an_old_release_has_written_and_not_what_was_built(shop):
    assert (shop.findings(shop.first), shop.findings(shop.second)) == ({}, STRAYS)


def test_an_exported_release_has_what_was_deployed_and_not_what_was_built(shop):
    assert shop.deploy(DECLARED) is None
    steps = []

    ReleaseJob(shop.second.node, SyncRequest(["site"]), lambda *step: steps.append(step)).export()

    folder = Path(steps[-1][-1]["folder"])
    assert sorted(os.listdir(folder)) == [CONFINED_MARK, "farm-app.toml", "public"]
    assert (os.listdir(folder / "public"), folder.parent.stat().st_mode & 0o777) == ([], 0o700)


def test_a_deployment_is_refused_until_all_is_declared_and_then_confines_the_release(shop):
    assert shop.deploy('disposable = ["media"]') == "application-folder-undeclared"
    assert not (shop.first.site / CONFINED_MARK).exists()

    assert shop.deploy(DECLARED) is None
    assert (shop.second.site / CONFINED_MARK).exists()
    assert (shop.second.site / "media/old.png").exists()
    assert shop.findings(shop.second) == {}
    assert shop.deploy(DECLARED) is None


def test_a_deployment_that_is_undone_forgets_nothing(shop):
    shop.deploy(DECLARED, end="abort")

    assert not (shop.second.site / CONFINED_MARK).exists()
    assert (shop.findings(shop.first), shop.findings(shop.second)) == ({}, STRAYS)


def test_a_rollback_is_never_refused_and_ends_the_confinement(shop):
    assert shop.deploy(DECLARED) is None
    make_database(shop.second.site / "media/a.db")

    shop.first.do("roll_back", paths=["site"])

    assert not (shop.second.site / CONFINED_MARK).exists()


def test_a_node_that_was_away_takes_the_release_and_still_names_its_files(shop):
    shop.cluster.view(shop.first)
    assert shop.deploy() is None
    shop.cluster.view(shop.first, shop.second)

    shop.second.upkeep.follow_others()

    assert (shop.second.site / CONFINED_MARK).exists()
    assert shop.findings(shop.second) == STRAYS


@pytest.mark.parametrize("name", ["db.sqlite3", "media/store", "tmp/a.db", "../home/notes/a.db"])
def test_a_database_is_named_and_refused_whatever_is_declared(shop, name):
    make_database(shop.second.site / name)

    assert shop.findings(shop.second)[DATABASE] == [name.replace("../home", "~")]
    assert shop.deploy(DECLARED) == "application-database-file"
    assert (shop.second.site / name).exists()


def test_a_database_among_the_uploads_is_refused(shop):
    make_database(shop.second.home / "uploads/files/a.db")
    assert shop.deploy(f'{DECLARED}\nuploads = ["files"]') == "application-database-file"


def test_a_database_of_the_release_counts_once_it_is_written(shop):
    make_database(shop.source / "cities.db")
    assert shop.deploy(DECLARED) is None
    assert shop.findings(shop.second) == {}

    make_database(shop.second.site / "cities.db")
    assert shop.findings(shop.second) == {DATABASE: ["cities.db"]}


def test_a_database_that_prepare_makes_fails_the_switch(shop):
    shop.also_prepare = lambda release: make_database(release / "made/a.db")

    shop.deploy(DECLARED, end="abort")

    steps = [shop.deploying.steps.get() for _ in range(shop.deploying.steps.qsize())]
    assert "application-database-file" in str(steps)
    assert not os.path.exists(shop.first.site / CONFINED_MARK)


def test_a_refusal_in_the_journal_is_named_until_the_next_release_is_prepared(shop, monkeypatch):
    monkeypatch.setattr("farmd.modules.apps.layout.folder", lambda name: shop.first.site)
    monkeypatch.setattr("farmd.modules.apps.layout.top_folder", lambda name: shop.first.home)
    assert shop.deploy(DECLARED) is None
    entry = {
        "_SYSTEMD_UNIT": "farm-app-shop@web.service",
        "__REALTIME_TIMESTAMP": str(time.time_ns() // 1000),
        "MESSAGE": f"PermissionError: [Errno 13] Permission denied: '{shop.first.site}/exports'",
    }
    journal = SimpleNamespace(run=lambda *_: CommandEnd(0, f"{json.dumps(entry)}\n", ""))
    monkeypatch.setattr("farmd.files.shared_paths.applications.application_refusals.programs", journal)

    shop.first.upkeep.read_refusals()
    assert shop.findings(shop.first) == {"application-write-refused": ["exports"]}

    assert shop.deploy(DECLARED) is None
    shop.first.upkeep.read_refusals()
    assert shop.findings(shop.first) == {}


def test_a_clock_that_is_set_back_turns_no_build_into_data(shop):
    declared = 'disposable = ["media", "public", "~/notes"]'
    shop.also_prepare = lambda release: write(release, "assets/once.css", "built")
    assert shop.deploy(declared) is None
    shop.also_prepare = lambda release: None
    before_the_step_s = time.time() + 3600
    for path in (shop.first.site / "assets/once.css", shop.first.home / "strays.json"):
        os.utime(path, (before_the_step_s, before_the_step_s))

    assert shop.deploy(declared) is None
    assert shop.findings(shop.first) == {}
