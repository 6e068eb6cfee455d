# SPDX-License-Identifier: Apache-2.0
"""Which deletions pass, when, and which need a person. A stand-in counts; `tests/lab` has the real Syncthing."""

import pytest

from farmd.files.upload_folders import deletions
from farmd.files.upload_folders.deletions import LARGE_QUIET_S, DeletionGuard, MostFilesMissing, RecentDeletions
from farmd.files.upload_folders.index import main_places
from farmd.files.upload_folders.records import MissingFiles

STEP_S = 0.25


class Folder:
    """A guard, and the cluster's `files`, of which this node lacks the `missing`."""

    def __init__(self, files, history):
        self.files, self.missing, self.counts, self.now_s = files, 0, 0, 0.0
        self._history = history
        self.restart()

    def restart(self):
        self.guard = DeletionGuard(self, RecentDeletions(self._history), is_on=True)

    def file_count(self):
        return self.files

    def find_missing(self, arrivals=()):
        self.counts += 1
        return MissingFiles(self.missing, self.files)

    def delete(self, count):
        self.missing += count
        self.guard.add(f"name-{self.now_s}", count, self.now_s, is_gone=True)

    def wait(self, seconds):
        for _ in range(int(seconds / STEP_S)):
            self.now_s += STEP_S
            if self.guard.take_due(self.now_s):
                self.files, self.missing = self.files - self.missing, 0

    def delete_slowly(self, count, times, pause_s):
        for _ in range(times):
            self.delete(count)
            self.wait(pause_s)


@pytest.fixture
def make_folder(tmp_path):
    return lambda files: Folder(files, tmp_path / "recent.json")


def test_a_few_deletions_pass_after_a_second_and_nothing_is_counted(make_folder):
    folder = make_folder(100_000)
    folder.delete_slowly(30, 20, 1)
    assert (folder.files, folder.counts) == (99_400, 0)


@pytest.mark.parametrize(("files", "deleted"), [(19, 19), (30, 19), (1000, 500)])
def test_a_small_folder_or_half_of_a_large_one_needs_nobody(make_folder, files, deleted):
    folder = make_folder(files)
    folder.delete(deleted)
    folder.wait(LARGE_QUIET_S + 1)
    assert folder.files == files - deleted


@pytest.mark.parametrize(("count", "times", "pause_s"), [(501, 1, 1), (4, 240, 0.25), (100, 9, 10)])
def test_no_part_of_a_fast_or_slow_deletion_of_most_files_passes(make_folder, count, times, pause_s):
    folder = make_folder(1000)
    with pytest.raises(MostFilesMissing):
        folder.delete_slowly(count, times, pause_s)
    assert folder.files == 1000


def test_deletions_far_apart_add_up_also_across_a_restart_but_not_after_an_hour(make_folder, monkeypatch):
    folder = make_folder(1000)
    folder.delete_slowly(200, 2, 60)
    folder.restart()
    with pytest.raises(MostFilesMissing) as loss:
        folder.delete_slowly(200, 1, 60)
    assert loss.value.missing == MissingFiles(200, 600, deleted_before=400)

    later_s = deletions.time.time() + 3720
    monkeypatch.setattr(deletions.time, "time", lambda: later_s)
    folder.wait(60)
    assert folder.files == 400


def test_a_folder_that_turns_over_needs_nobody(make_folder):
    folder = make_folder(40)
    for _ in range(600):
        folder.delete(1)
        folder.files += 1
        folder.wait(0.75)
    folder.wait(LARGE_QUIET_S + 1)
    assert folder.files == 40


def test_what_syncthing_deletes_for_a_peer_is_not_held(make_folder):
    folder = make_folder(100)
    folder.guard.add("old", 900, 0, is_gone=True)
    folder.wait(2)
    folder.delete_slowly(1, 1, 2)
    assert folder.files == 99


def test_files_that_went_without_an_event_are_counted_before_a_whole_scan(make_folder):
    folder = make_folder(1000)
    folder.missing = 900
    folder.guard.add("", 1000, 0, is_gone=False)
    with pytest.raises(MostFilesMissing):
        folder.wait(2)


def test_a_start_waits_for_the_end_of_a_running_deletion(make_folder, monkeypatch):
    folder = make_folder(1000)
    folder.missing = 100
    monkeypatch.setattr(deletions.time, "sleep", lambda _: setattr(folder, "missing", folder.missing + 100))
    with pytest.raises(MostFilesMissing):
        folder.guard.admit_start(None)


def test_a_confirmation_covers_only_its_own_files(make_folder):
    folder = make_folder(1000)
    folder.missing = 900
    assert folder.guard.admit_start(900) == 100
    with pytest.raises(MostFilesMissing):
        folder.guard.admit_start(600)


@pytest.mark.parametrize(
    ("names", "places"),
    [(["a", "b"], ["."]), (["y/1/a", "y/2/x/a", "y/2/b"], ["y/2", "y/1"]), (["a", "x/a", "x/y/b"], ["x", "."])],
)
def test_the_places_of_missing_files_are_their_fullest_directories(names, places):
    assert main_places(names) == places
