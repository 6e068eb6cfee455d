# SPDX-License-Identifier: Apache-2.0
"""A schedule that is written without a time zone gets that of its node, once, and stored ones keep their times."""

import os
from dataclasses import replace

import pytest

from farmd.base.zones import local_zone
from farmd.config.app.reader import parse_app
from farmd.control.revisions import folder
from farmd.control.revisions.files import StoredFile
from farmd.daemon.changes.requests import ChangeBody
from farmd.modules.apps.translation import module_changes
from tests.support.daemon.coordinator import Cluster, api_of


def job(schedule):
    return f'mode = "light"\n\n[[timer]]\nname = "sweep"\nservice = "sweep"\nschedule = "{schedule}"  # Ours.\n'


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


@pytest.fixture
def change(cluster, monkeypatch):
    async def change(node, zone, **body):
        """Make a change through the API's handler on `node`, which is in `zone`. Return the stored module.toml."""
        monkeypatch.setattr("farmd.control.revisions.timer_zones.local_zone", lambda: zone)
        keeper = cluster.keepers[node]
        await keeper.change(lambda old: api_of(keeper)._reviewed_files(ChangeBody(**body), old), "ops")
        [text] = {cluster.files(name).modules["job/module.toml"].data.decode() for name in cluster.keepers}
        return text

    return change


async def test_the_zone_is_settled_when_the_schedule_is_written(change):
    assert await change("node0", "Asia/Tokyo", module="job", module_toml=job("daily")) == job("daily Asia/Tokyo")
    assert await change("node1", "Europe/Oslo", module_tomls={"job": job("daily")}) == job("daily Asia/Tokyo")
    assert await change("node1", "Europe/Oslo", module_tomls={"job": job("Mon 3:00")}) == job("Mon 3:00 Europe/Oslo")
    for schedule in ("Mon 3:00 UTC", "daily America/Lima"):
        assert await change("node1", "Europe/Oslo", module_tomls={"job": job(schedule)}) == job(schedule)


async def test_a_stored_schedule_stays_in_utc_also_when_its_module_changes(cluster, change):
    files = replace(cluster.files("node0"), modules={"job/module.toml": StoredFile(job("03:00").encode())})
    await cluster.change("node0", files, "ops", "as release 7227c079 stores it")
    edited = f'{job("03:00")}timeout = "1h"\n'
    assert await change("node1", "Asia/Tokyo", module="job", module_toml=edited) == edited


async def test_an_applied_edit_that_gets_a_zone_is_not_set_aside(cluster, change):
    await cluster.catch_up()
    farm_toml = cluster.keepers["node0"].farm_toml
    (module := farm_toml.with_name("modules") / "job").mkdir(parents=True)
    (module / "module.toml").write_text(job("daily"))
    assert await change("node0", "Asia/Tokyo") == job("daily Asia/Tokyo")
    assert folder.edits_aside(farm_toml) == []


@pytest.mark.parametrize("stored", ["03:00", "03:00 Asia/Tokyo"])
def test_a_deployment_with_the_same_schedule_changes_no_module(stored):
    def application(schedule):
        timer = f'timer.sweep = {{ command = "x", schedule = "{schedule}" }}'
        return parse_app(f'name = "shop"\nhosts = ["shop.example.com"]\n{timer}\n[web]\ncommand = "x"\n')

    modules = module_changes(application(stored), {})
    assert module_changes(application("03:00"), modules) == {}
    assert 'schedule = "04:00"' in module_changes(application("04:00"), modules)["shop-jobs"]


@pytest.mark.parametrize(
    ("link", "zone"),
    [
        ("/usr/share/zoneinfo/Europe/Berlin", "Europe/Berlin"),
        ("../usr/share/zoneinfo/America/Argentina/Salta", "America/Argentina/Salta"),
        ("/usr/share/zoneinfo/Etc/UTC", "UTC"),
        ("/usr/share/zoneinfo/Europe/Atlantis", "UTC"),
        ("/nowhere", "UTC"),
    ],
)
def test_the_local_zone_is_named_by_the_link(tmp_path, link, zone):
    assert local_zone(tmp_path) == "UTC"
    os.symlink(link, tmp_path / "localtime")
    assert local_zone(tmp_path) == zone


def test_a_copied_zone_file_is_named_by_debians_file(tmp_path):
    (tmp_path / "localtime").write_bytes(b"TZif")
    (tmp_path / "timezone").write_text("Asia/Tokyo\n")
    assert local_zone(tmp_path) == "Asia/Tokyo"
