# SPDX-License-Identifier: Apache-2.0
"""Which files a control group writes outside its mirror, as the kernel tells it; and which settings are compared."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from farmd.host import cgroups, settings_files, writes
from farmd.host.cgroups import ControlGroup
from farmd.host.writes import WriteScope
from tests.support.host.cgroups import remove_group
from tests.support.readable import readable


@pytest.fixture
def group() -> Iterator[ControlGroup]:
    group = ControlGroup(f"test-writes-{os.getpid()}")
    group.make()
    yield group
    remove_group(group)


@pytest.fixture
def on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """/tmp may be a tmpfs."""
    monkeypatch.setattr(writes, "_DISKS", (*writes._DISKS, "tmpfs"))


def scope_in(folder: Path, group: ControlGroup | None = None) -> WriteScope:
    for name in ("data", "cache", "other"):
        (folder / name).mkdir()
    groups = [f"/{group.path.relative_to(cgroups.mount())}"] if group else []
    return WriteScope(groups, [f"{folder}/data"], [f"{folder}/cache", "*.log"])


@pytest.mark.parametrize(
    ("path", "pattern", "fits"),
    [
        ("/srv/a/b/c", "/srv/a", True),
        ("/srv/ab", "/srv/a", False),
        ("/opt/srv/a", "/srv/a", False),
        ("/srv/a/b/c", "/srv/*/b/", True),
        ("/srv/a/x.tmp", "*.tmp", True),
        ("/srv/cache/x", "cache", True),
    ],
)
def test_a_pattern_fits_a_path_or_a_folder_above_it(path: str, pattern: str, fits: bool) -> None:
    assert writes.matches(path, [pattern]) is fits


@pytest.mark.root
def test_the_watch_names_only_what_the_group_writes_outside(tmp_path: Path, group: ControlGroup) -> None:
    scope = scope_in(tmp_path, group)
    script = "echo; read go; for file in data/a cache/b other/c.log other/gone other/new; do echo 1 >$file; done; "
    script += "mv other/new other/wanted; rm other/gone; read end"
    program = "from farmd.host import writes; writes._DISKS += ('tmpfs',); writes._SETTLE_S = 2; writes.main()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(group.command(["sh", "-c", script]), cwd=tmp_path, **pipes) as service:
        service.stdout.readline()
        with subprocess.Popen([sys.executable, "-c", program, "watch", json.dumps(asdict(scope))], **pipes) as watch:
            assert watch.stdout.readline() == b"null\n"
            (tmp_path / "other/a stranger's").write_text("1")
            service.stdin.write(b"\n")

            assert readable([watch.stdout], 30)
            wanted = tmp_path / "other/wanted"
            assert json.loads(watch.stdout.readline()) == [str(wanted), wanted.stat().st_ino]
            watch.stdin.close()
            assert watch.wait(30) == 0


@pytest.mark.root
@pytest.mark.usefixtures("on_disk")
def test_a_look_finds_files_that_stay_open(tmp_path: Path, group: ControlGroup) -> None:
    scope = scope_in(tmp_path, group)
    argv = group.command(["sh", "-c", "exec 3<>data/a 4<>other/open; echo; read end"])
    with subprocess.Popen(argv, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as service:
        service.stdout.readline()
        assert [path for path, _ in writes.poll(scope, [])] == [f"{tmp_path}/other/open"]
        assert asyncio.run(writes.ask_open_files(replace(scope, local=[str(tmp_path)]))) == []


@pytest.mark.usefixtures("on_disk")
def test_a_file_counts_under_its_new_name_until_it_is_deleted_or_declared(tmp_path: Path) -> None:
    scope, file = scope_in(tmp_path), tmp_path / "other/done"
    file.touch()
    known = [(f"{tmp_path}/other/temporary", file.stat().st_ino)]

    assert writes.poll(scope, known) == [(str(file), file.stat().st_ino)]
    assert writes.poll(WriteScope([], [], [f"{tmp_path}/other"]), known) == []
    file.unlink()
    assert writes.poll(scope, known) == []


def test_only_settings_that_a_service_would_read_are_compared(tmp_path: Path) -> None:
    scope, file = scope_in(tmp_path), tmp_path / "other/app.conf"
    for name in (
        "data/mirrored.conf",
        "cache/local.conf",
        "other/app.conf.dpkg-dist",
        "other/app.conf~",
        "other/app.conf",
    ):
        (tmp_path / name).write_text("port 1\n")
    first = settings_files.digests(scope, [str(tmp_path)])
    assert list(first) == [str(file)]

    file.write_bytes(b"# Edited on node2.\r\n\r\nport 1\r\n")
    assert settings_files.digests(scope, [str(tmp_path)]) == first
    file.write_text("port 2\n")
    assert settings_files.digests(scope, [f"{tmp_path}/*/*.conf"]) not in ({}, first)
