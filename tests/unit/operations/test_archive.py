# SPDX-License-Identifier: Apache-2.0
"""Archives from the real tar become releases. Those that are cut off, or lead elsewhere, leave nothing."""

import io
import os
import subprocess
import tarfile

import pytest

from farmd.findings.catalogue.releases import BAD_ARCHIVE
from farmd.operations import archive
from tests.raising import raises_kind


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    (folder := tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


@pytest.fixture
def project(tmp_path):
    build = tmp_path / "project/dist/build"
    (build / "bin").mkdir(parents=True)
    (build / "bin/start").write_text("#!/bin/sh\n" + "x" * 3000)
    (build / "bin/start").chmod(0o4755)
    (build / "bin/python").symlink_to("/usr/bin/python3")
    (build / "bin/again").hardlink_to(build / "bin/start")
    (build / "bin" / os.fsdecode(b"caf\xe9 " * 30)).write_text("a long name in another encoding")
    return tmp_path / "project"


def tar(project, words):
    return subprocess.run(f"tar {words}", shell=True, cwd=project, capture_output=True, check=True).stdout


def unpacked(data):
    return archive.unpack(io.BufferedReader(io.BytesIO(data)))


def made_of(*entries):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as file:
        for name, kind, link in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = kind, link
            file.addfile(entry)
    return data.getvalue()


@pytest.mark.parametrize(
    "words",
    [
        "-C dist -c build",
        "c dist/build",
        "cz ./dist/build/",
        "-C dist/build -cJ .",
        "-c -H pax dist/build dist/build/bin",
    ],
)
def test_the_release_is_the_folder_that_tar_was_given(scratch, project, words):
    folder, _ = unpacked(tar(project, words))

    assert sorted(os.listdir(folder / "bin")) == sorted(os.listdir(project / "dist/build/bin"))
    assert (folder / "bin/again").read_text() == (project / "dist/build/bin/start").read_text()
    assert (folder / "bin/start").stat().st_mode & 0o7777 == 0o755
    assert os.readlink(folder / "bin/python") == "/usr/bin/python3"
    archive.remove_unpacked(str(folder))
    archive.remove_unpacked(str(project / "dist/build"))
    assert (os.listdir(scratch), (project / "dist/build").exists()) == ([], True)


@pytest.mark.parametrize("words", ["-b1 -c dist", "cz dist", "cJ dist"])
def test_no_cut_goes_unnoticed(scratch, project, words):
    whole = tar(project, words)
    for length in {*range(0, len(whole), 128), len(whole) - 1}:
        with raises_kind(BAD_ARCHIVE):
            unpacked(whole[:length])
    assert os.listdir(scratch) == []


def test_a_damaged_header_is_not_the_end(scratch, project):
    whole = tar(project, "c dist")
    with raises_kind(BAD_ARCHIVE):
        unpacked(whole[:1030] + b"noise" + whole[1035:])


def test_nothing_is_written_outside(scratch, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    (outside / "secret").write_text("secret")
    link = ("link", tarfile.SYMTYPE, str(outside))
    for entries in (
        [("../../../outside/new", tarfile.REGTYPE, "")],
        [(f"{outside}/new", tarfile.REGTYPE, "")],
        [link, ("link/new", tarfile.REGTYPE, "")],
        [link, ("link", tarfile.DIRTYPE, "")],
        [link, ("copy", tarfile.LNKTYPE, "link/secret")],
        [("copy", tarfile.LNKTYPE, f"{outside}/secret")],
        [("disk", tarfile.BLKTYPE, "")],
    ):
        with raises_kind(BAD_ARCHIVE):
            unpacked(made_of(*entries))
    assert os.listdir(scratch) == []

    unpacked(made_of(("file", tarfile.SYMTYPE, f"{outside}/secret"), ("file", tarfile.REGTYPE, "")))
    assert [file.read_text() for file in outside.iterdir()] == ["secret"]


def test_a_file_past_the_limit_is_refused_by_its_header(scratch):
    entry = tarfile.TarInfo("huge")
    entry.size = archive.MOST_BYTES + 1
    with pytest.raises(Exception, match="holds more than"):
        unpacked(entry.tobuf() + bytes(tarfile.RECORDSIZE))
