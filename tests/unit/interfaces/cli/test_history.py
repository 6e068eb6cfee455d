# SPDX-License-Identifier: Apache-2.0
"""`farmctl history` and `rollback`. The revisions are real; the releases are answers as the sync agent gives them."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from farmd.base.errors import DaemonUnreachable
from farmd.client import Answer, Client
from farmd.control.operations import change
from farmd.control.revisions.files import StoredFile
from farmd.interfaces.cli import sync
from tests.support.daemon.coordinator import Cluster, api_of
from tests.support.daemon.in_process import InProcessApi

SITE, UPLOADS, CERTBOT = "/var/www", "/srv/uploads", "/etc/letsencrypt"


def answer(data):
    return Answer(data, "node0", "", (), {"data": data})


class Farm(InProcessApi):
    """Three servers. Each release is newer than all revisions."""

    def __init__(self, folder, monkeypatch, capsys):
        self.cluster = Cluster(folder)
        asyncio.run(self.cluster.catch_up())
        self.versions, self.rejected, self.went_back = [], [], []
        super().__init__(folder, monkeypatch, capsys, lambda: api_of(self.cluster.keepers["node0"]).routes)
        self._clock = datetime.now(UTC) + timedelta(minutes=10)
        paths = [{"path": path, "is_certbots": path == CERTBOT} for path in (SITE, UPLOADS, CERTBOT)]
        calls = {
            "sync": lambda _: answer({"paths": paths}),
            "sync_history": lambda _: answer({"versions": self.versions, "rejected": self.rejected}),
        }
        for name, call in calls.items():
            monkeypatch.setattr(Client, name, call)
        for name in ("wait_in_force", "wait_for_voters"):
            monkeypatch.setattr(change, name, lambda *_: iter(()))
        monkeypatch.setattr(
            sync, "roll_back_release", lambda _, version, paths, *__: self.went_back.append((version, paths))
        )

    def _entry(self, **more):
        self._clock += timedelta(seconds=1)
        return {"at": self._clock.isoformat(), "node": "node1", "by": "ci", "note": ""} | more

    def release(self, path=SITE, **more):
        self.versions.insert(0, self._entry(number=len(self.versions) + 1, paths={path: 2}, **more))

    def fail_deployment(self):
        self.rejected.insert(0, self._entry(path=SITE, cause="check page answered 500"))

    def set_module(self, name, comment, **how):
        files = self.cluster.files("node0")
        text = f'# {comment}\nmode = "light"\nservices = ["{name}"]\n'
        files = replace(files, modules={**files.modules, f"{name}/module.toml": StoredFile(text.encode())})
        asyncio.run(self.cluster.change("node0", files, "ops", f"{name} says {comment}", **how))

    def modules(self):
        files = self.cluster.files("node2").modules
        return {path.split("/")[0]: file.data.split()[1].decode() for path, file in files.items()}

    def ctl(self, words, typed=None):
        """Returns the exit code and all output. With `typed`, it runs at a terminal."""
        code, *printed = self.farmctl(words, typed)
        return code, " ".join("".join(printed).split())


@pytest.fixture
def farm(tmp_path, monkeypatch, capsys):
    made = Farm(tmp_path, monkeypatch, capsys)
    for name, comment in (("web", "old"), ("web", "new"), ("jobs", "old")):
        made.set_module(name, comment)
    made.release()
    made.release(note="the \x1b[31mshop", has_migration=True)
    return made


def test_the_history_has_all_kinds_in_one_list_and_marks_the_rejected(farm):
    farm.fail_deployment()
    farm.release(is_rejected=True)
    farm.release()

    code, said = farm.ctl("history")
    data = json.loads(farm.ctl("history --json")[1])["data"]

    names = ["config-1", "config-2", "config-3", "release-1", "release-2", "", "release-3", "release-4"]
    assert [entry["name"] for entry in data["changes"]] == names
    assert [revision["number"] for revision in data["revisions"]] == [0, 1, 2, 3]
    assert (code, said.count("(rejected)"), "\x1b" in said) == (0, 2, False)
    assert "(rejected) /var/www: check page answered 500" in said
    assert farm.ctl("history config-2") == farm.ctl("history 2")


def test_at_a_terminal_the_last_release_is_offered_with_a_word_on_its_migration(farm):
    farm.release(CERTBOT)
    farm.release(UPLOADS, by="auto")

    code, said = farm.ctl("rollback", typed="")

    assert (code, "This undoes" in said, "does not undo the migration of release-2" in said) == (0, True, True)
    assert (farm.went_back, farm.modules()) == ([(1, [SITE])], {"web": "new", "jobs": "old"})


def test_at_a_terminal_a_newer_change_of_a_module_is_offered(farm):
    farm.versions.clear()

    code, said = farm.ctl("rollback", typed="y\n")

    assert (code, "config-3" in said, farm.modules()) == (0, True, {"web": "new"})


@pytest.mark.parametrize(("words", "left"), [("", "new"), ("config", "new"), ("2", "new"), ("1", "old")])
def test_a_script_takes_the_configuration_back_and_is_told_of_the_newer_release(farm, words, left):
    code, said = farm.ctl(f"rollback {words} --yes")

    assert (code, farm.modules(), farm.went_back) == (0, {"web": left}, [])
    assert "`farmctl rollback release-2` undoes it" in said


def test_an_earlier_release_takes_only_later_ones_of_its_path_along(farm):
    farm.release(UPLOADS)
    farm.release()

    code, said = farm.ctl("rollback release-2")

    assert (code, farm.went_back) == (0, [(1, [SITE])])
    assert ("release-3" in said, "release-4" in said) == (False, True)


@pytest.mark.parametrize("is_version", [False, True])
def test_after_a_rejected_release_the_good_one_before_it_stays(farm, is_version):
    if is_version:
        farm.release(is_rejected=True)
        farm.release()
    else:
        farm.fail_deployment()

    for code, said in (farm.ctl("rollback release"), farm.ctl("rollback --yes", typed="")):
        assert (code, "undone this release already" in said) == (0, True)
    assert (farm.went_back, len(farm.modules())) == ([], 2)


def test_an_earlier_change_of_a_module_is_undone_by_itself(farm):
    asyncio.run(farm.cluster.add_vip("node0", "192.0.2.102"))

    code, said = farm.ctl("rollback config-2", typed="y\n")

    assert (code, farm.modules()) == (0, {"web": "old", "jobs": "old"}), said
    assert "192.0.2.102" in farm.cluster.files("node2").farm_toml
    assert ("-# new" in said, "config-3" in said) == (True, False)
    assert farm.ctl("rollback config-4 --yes")[0] == 0
    assert "192.0.2.102" not in farm.cluster.files("node2").farm_toml
    assert "config-2" in farm.ctl("rollback config-1 --yes")[1]
    assert farm.modules() == {"jobs": "old"}


def test_an_undo_of_one_module_does_not_confirm_a_change_of_another(farm):
    farm.set_module("jobs", "new", confirm_s=60)

    code, said = farm.ctl("rollback config-2")

    assert (code != 0, "is not confirmed yet" in said, farm.modules()["web"]) == (True, True, "new")


def test_a_change_that_nobody_confirmed_is_marked_and_neither_undone_nor_brought_back(farm, monkeypatch):
    farm.set_module("jobs", "new", confirm_s=60)
    monkeypatch.setattr("farmd.daemon.changes.coordinator.time.time", lambda: 4e9)
    asyncio.run(farm.cluster.catch_up())

    assert "(rejected) jobs says new" in farm.ctl("history")[1]
    assert "undone it already" in farm.ctl("rollback config-4")[1]
    assert "to undo a rejected change" in farm.ctl("rollback config-5")[1]
    assert farm.modules()["jobs"] == "old"


@pytest.mark.parametrize(
    ("name", "status", "cause"),
    [("v2", 2, "not the name"), ("release-9", 4, "no such change"), ("release-1", 4, "no release from before")],
)
def test_a_wrong_name_changes_nothing(farm, name, status, cause):
    code, said = farm.ctl(f"rollback {name}")

    assert (code, cause in said, farm.went_back) == (status, True, []), said


def test_without_the_sync_agent_only_releases_cannot_be_undone(farm, monkeypatch):
    monkeypatch.setattr(Client, "sync_history", Mock(side_effect=DaemonUnreachable("the agent", "it is down", "Wait")))

    assert "releases are left out: it is down" in farm.ctl("history")[1]
    assert farm.ctl("rollback release")[0] != 0
    assert (farm.ctl("rollback --yes")[0], farm.modules()) == (0, {"web": "new"})
