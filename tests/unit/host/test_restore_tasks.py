# SPDX-License-Identifier: Apache-2.0
"""A restore's tasks on real folders, with tar as the backup program."""

import json
import os
import shutil
import subprocess
from dataclasses import replace

import pytest

from farmd.base.net.codec import to_json
from farmd.host import restore_tasks
from farmd.model.restore import RestoreJob, RestoreTask

pytestmark = pytest.mark.root

OLD_UID, NEW_UID, OTHER_UID = 4101, 4102, 4103


class Server:
    """A module's two directories, with the backup `latest` of them and newer data since."""

    def __init__(self, top):
        self.data, self.settings, self.site = top / "the data", top / "settings", top / "site"
        self.folder = top / "restores" / "db-1"
        self.folder.mkdir(0o700, parents=True)
        for directory in (self.data, self.settings, self.site):
            (directory / "inner").mkdir(parents=True)
            (directory / "inner/rows").write_text("backed up")
            (directory / ".link").symlink_to("inner/rows")
        subprocess.run(["chown", "-hR", f"{OLD_UID}:{OLD_UID}", self.data], check=True)
        os.chown(self.data / "inner/rows", OTHER_UID, OLD_UID)
        self.data.chmod(0o750)
        subprocess.run(["tar", "-cf", top / "latest", self.data, self.settings, self.site], capture_output=True)
        for directory in (self.data, self.settings, self.site):
            (directory / "inner/rows").write_text("present")
            (directory / "newer").write_text("present")
        self.job = RestoreJob(f'tar -xf {top}/"${{1:-latest}}"', (str(self.data), str(self.settings)), 60)

    def run(self, task, **changes):
        (self.folder / restore_tasks.JOB_FILE).write_text(json.dumps(to_json(replace(self.job, **changes))))
        restore_tasks.main(self.folder, task)
        return json.loads(restore_tasks.result_file(self.folder, task).read_text())


@pytest.fixture
def server(tmp_path):
    umask = os.umask(0o022)
    yield Server(tmp_path)
    os.umask(umask)


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


PRESENT = {"inner/rows": "present", ".link": "present", "newer": "present"}
BACKED_UP = {"inner/rows": "backed up", ".link": "backed up"}


def test_the_backup_replaces_the_data_which_are_set_aside_once(server):
    assert server.run(RestoreTask.FETCH)["outcome"]["size_bytes"] > 0
    assert contents(server.data) == PRESENT

    server.run(RestoreTask.REPLACE)
    aside = server.run(RestoreTask.REPLACE)["outcome"]["set_aside_in"]  # As after a reboot.
    server.run(RestoreTask.CLEAN)

    assert contents(server.data) == contents(server.settings) == BACKED_UP
    assert (server.data.stat().st_mode & 0o777, (server.data / ".link").is_symlink()) == (0o750, True)
    assert contents(server.folder / f"{aside}{server.data}") == contents(server.site) == PRESENT
    assert not (server.folder / "fetched").exists()


def test_undoing_brings_the_data_back_and_a_later_exchange_sets_newer_ones_aside(server):
    server.run(RestoreTask.FETCH)
    server.run(RestoreTask.REPLACE)

    server.run(RestoreTask.UNDO)

    assert contents(server.data) == contents(server.settings) == PRESENT
    assert not restore_tasks.result_file(server.folder, RestoreTask.REPLACE).exists()
    (server.data / "newer").write_text("newest")
    server.run(RestoreTask.UNDO)
    aside = server.run(RestoreTask.REPLACE)["outcome"]["set_aside_in"]
    assert contents(server.folder / f"{aside}{server.data}")["newer"] == "newest"


def test_files_get_the_id_that_their_owner_has_on_this_server(server):
    os.chown(server.data, NEW_UID, NEW_UID)
    server.run(RestoreTask.FETCH)
    server.run(RestoreTask.REPLACE)

    owners = {path.name: (path.lstat().st_uid, path.lstat().st_gid) for path in server.data.rglob("*")}
    assert owners == {"inner": (NEW_UID, NEW_UID), ".link": (NEW_UID, NEW_UID), "rows": (OTHER_UID, NEW_UID)}


def test_a_missing_directory_is_made_and_a_shared_path_comes_back_if_the_backup_has_it(server, tmp_path):
    shutil.rmtree(server.data)
    changes = {"shared_paths": (str(server.site), str(tmp_path / "unknown")), "room": str(tmp_path / "large/disk")}
    server.run(RestoreTask.FETCH, **changes)

    outcome = server.run(RestoreTask.REPLACE, **changes)["outcome"]

    assert contents(server.data) == contents(server.site) == BACKED_UP
    assert outcome["shared_paths"] == [str(server.site)]
    assert outcome["set_aside_in"] == str(tmp_path / "large/disk/db-1/before")


def test_a_directory_is_found_under_the_name_that_it_has_on_the_other_node(server, tmp_path):
    (here := tmp_path / "here").mkdir()
    changes = {"directories": (str(here),), "other_names": {str(here): str(server.data)}}
    server.run(RestoreTask.FETCH, **changes)
    server.run(RestoreTask.REPLACE, **changes)
    assert contents(here) == BACKED_UP


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"backup": "; unknown"}, "; unknown: Cannot open"),
        ({"command": "no-such-restic restore"}, "no-such-restic: not found"),
        ({"command": "sleep 60", "timeout_s": 0.1}, "has not ended within"),
        ({"command": "mkdir -p srv/other; touch srv/other/file"}, "but /srv/other"),
        ({"command": 'mkdir -p ".$DATA" ".$SETTINGS"'}, "has no file in"),
        ({"command": 'mkdir -p ".$DATA"; ln -s /etc ".$SETTINGS"'}, "has not written"),
    ],
)
def test_a_bad_backup_is_named_and_changes_nothing(server, changes, cause):
    environment = {"DATA": str(server.data), "SETTINGS": str(server.settings)}
    error = server.run(RestoreTask.FETCH, environment=environment, **changes)["error"]

    assert (error["finding"], cause in error["cause"]) == ("restore-failed", True), error
    server.run(RestoreTask.UNDO)
    assert contents(server.data) == PRESENT


def test_the_data_are_not_set_aside_in_themselves(server):
    assert "which lies in" in server.run(RestoreTask.FETCH, room=str(server.data / "aside"))["error"]["cause"]
