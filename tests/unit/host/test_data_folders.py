# SPDX-License-Identifier: Apache-2.0
"""Where a service has its data: behind links, on several disks, and under the name that the service itself uses."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.base.files.parents import describe_parents, make_parents
from farmd.host import datafolders

SERVICE = """
import sys
log = open("../../log/text", "a")
written = open("../../second/binlog.1", "w")
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A database's folders as an administrator may have spread them out."""
    monkeypatch.setattr(datafolders, "_NO_DATA", (str(tmp_path / "etc"),))
    for name in ("moved/db/base", "moved/db/spaces", "wal/db", "space", "second", "log", "etc/ssl", "lib"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "lib/db").symlink_to(tmp_path / "moved/db")
    (tmp_path / "moved/db/wal").symlink_to(tmp_path / "wal/db")
    (tmp_path / "moved/db/spaces/1").symlink_to("../../../space")
    (tmp_path / "moved/db/inside").symlink_to("base")
    (tmp_path / "moved/db/certificates").symlink_to(tmp_path / "etc/ssl")
    return tmp_path


@contextmanager
def service(disks: Path, *words: str) -> Iterator[int]:
    """The main process of one that was moved to a larger disk."""
    argv = [sys.executable, "-c", SERVICE, *words]
    with subprocess.Popen(argv, cwd=disks / "moved/db", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid
        process.kill()


def test_links_to_other_disks_are_followed(disks: Path) -> None:
    found = datafolders.linked([str(disks / "lib/db")])
    assert sorted(found[1:]) == [str(disks / "space"), str(disks / "wal/db")]
    assert datafolders.linked(found) == found


def test_a_service_is_asked_where_it_works_and_what_it_writes(disks: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datafolders, "_processes", lambda pid: [str(pid)])
    usual = ["/nowhere", str(disks / "lib/db")]
    with service(disks) as pid:
        found = datafolders.find(pid, usual)
    assert found[0] == usual[1], "another server may have no such link"
    assert sorted(found[1:]) == [str(disks / name) for name in ("second", "space", "wal/db")]
    with service(disks, f"--data={disks}/moved/db") as pid:
        assert datafolders.find(pid, usual)[0] == str(disks / "moved/db"), "as it says itself"


def test_each_server_finds_a_directory_behind_its_own_link(disks: Path) -> None:
    assert datafolders.make([str(disks / "lib/db"), str(disks / "lib/new")]) == [
        (str(disks / "moved/db"), False),
        (str(disks / "lib/new"), False),
    ]
    assert (disks / "lib/new").is_dir()


def test_nothing_in_memory_is_taken_for_data(disks, monkeypatch):
    monkeypatch.setattr(datafolders, "_processes", lambda pid: [str(pid)])
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        with subprocess.Popen(["cat"], cwd=memory, stdin=subprocess.PIPE) as process:
            assert datafolders.find(process.pid, []) == []
        (disks / "moved/db/sockets").symlink_to(memory)
        (disks / "second/binlog.1").symlink_to(f"{memory}/written")
        with service(disks) as pid:
            assert sorted(datafolders.find(pid, [])) == [str(disks / one) for one in ("moved/db", "space", "wal/db")]


@pytest.mark.root
def test_missing_parents_get_the_owners_and_modes_of_the_other_server(tmp_path):
    inner = tmp_path / "shop/v1"
    inner.mkdir(parents=True)
    shutil.chown(inner.parent, "daemon", 54321)
    inner.parent.chmod(0o2750)
    directories = [f"{inner}/data"]
    before = describe_parents(directories)
    there = describe_parents(directories)
    there[str(inner.parent)]["uid"] = 777  # The name counts.
    there[str(tmp_path)]["mode"] = 0o777  # What exists stays.
    shutil.rmtree(inner.parent)

    make_parents(directories, there)

    assert describe_parents(directories) == before
