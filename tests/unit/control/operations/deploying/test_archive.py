# SPDX-License-Identifier: Apache-2.0
"""Archives from the real tar and zip become releases. Those that are cut off, or lead elsewhere, leave nothing."""

import io
import os
import subprocess
import tarfile
import zipfile

import pytest

from farmd.base.findings.catalogue.releases import ARCHIVE_IS_CHECKOUT, ARCHIVE_NOT_READ, ARCHIVE_TOO_LARGE, BAD_ARCHIVE
from farmd.control.operations.deploying import archive
from tests.raising import raises_kind, raises_variant

ZIP = "zip -qr --exclude='*/python' -"
"""To a pipe, zip cannot write a link as a link."""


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


def output_of(project, command):
    return subprocess.run(command, shell=True, cwd=project, capture_output=True, check=True).stdout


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
    "command",
    [
        "tar -C dist -c build",
        "tar c dist/build",
        "tar cz ./dist/build/",
        "tar -C dist/build -cJ .",
        "tar -c -H pax dist/build dist/build/bin",
        "tar c dist/build | bzip2 -1",
        "tar c dist/build | zstd",
        "tar c dist/build | pzstd",
        "tar c dist/build | split -b 1000 --filter zstd",
        "zip -qry ../site.zip dist/build; cat ../site.zip",
        "cd dist; zip -qryD ../site.zip build; cat ../site.zip",
    ],
)
def test_the_release_is_the_folder_that_was_packed(scratch, project, command):
    folder, _ = unpacked(output_of(project, command))

    assert sorted(os.listdir(folder / "bin")) == sorted(os.listdir(project / "dist/build/bin"))
    assert (folder / "bin/again").read_text() == (project / "dist/build/bin/start").read_text()
    assert (folder / "bin/start").stat().st_mode & 0o7777 == 0o755
    assert os.readlink(folder / "bin/python") == "/usr/bin/python3"
    archive.remove_unpacked(str(folder))
    archive.remove_unpacked(str(project / "dist/build"))
    assert (os.listdir(scratch), (project / "dist/build").exists()) == ([], True)


@pytest.mark.parametrize("command", ["tar -b1 -c", "tar cz", "tar cJ", "tar cj", "tar c --zstd", ZIP])
def test_no_cut_goes_unnoticed(scratch, project, command):
    whole = output_of(project, f"{command} dist")
    for length in {*range(0, len(whole), 128), len(whole) - 1}:
        with raises_kind(BAD_ARCHIVE):
            unpacked(whole[:length])
    assert os.listdir(scratch) == []


def test_a_damaged_header_is_not_the_end(scratch, project):
    whole = output_of(project, "tar c dist")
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


APPLE_DOUBLE = b"\x00\x05\x16\x07\x00\x02\x00\x00Mac OS X        ".ljust(163, b"\0")


def tar_of(files):
    """A name that ends with a slash is a folder."""
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w", format=tarfile.PAX_FORMAT) as file:
        for name, contents in files.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.size = tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE, len(contents)
            file.addfile(entry, io.BytesIO(contents))
    return data.getvalue()


def zip_of(files, system=3, modes=None, method=zipfile.ZIP_STORED):
    with zipfile.ZipFile(data := io.BytesIO(), "w") as file:
        for name, contents in files.items():
            entry = zipfile.ZipInfo(name)
            entry.create_system, entry.external_attr = system, (modes or {}).get(name, 0) << 16
            file.writestr(entry, contents, method)
    return data.getvalue()


def files_in(folder):
    return {str(path.relative_to(folder)): path.is_dir() or path.read_bytes() for path in folder.rglob("*")}


@pytest.mark.parametrize(
    ("pack", "top", "added"),
    [
        (tar_of, "build", ["._build", "build/._index.html"]),
        (tar_of, ".", ["._.", "./._index.html"]),
        (zip_of, "build", ["__MACOSX/", "__MACOSX/._build", "__MACOSX/build/._index.html"]),
    ],
)
def test_what_macos_adds_is_left_out(scratch, pack, top, added):
    sidecars = {name: b"" if name.endswith("/") else APPLE_DOUBLE for name in added}
    own = {f"{top}/": b"", f"{top}/.DS_Store": b"names", f"{top}/index.html": b"new", f"{top}/._mine": b"mine"}

    folder, _ = unpacked(pack({added[0]: b""} | own | sidecars))

    assert files_in(folder) == {"index.html": b"new", "._mine": b"mine"}


def test_a_zip_from_windows_gets_folders_and_readable_files(scratch):
    folder, name = unpacked(zip_of({"build\\css\\caf\xe9.css": b"css", "build\\index.html": b"new"}, system=0))

    assert (name, files_in(folder)) == ("build", {"css": True, "css/caf\xe9.css": b"css", "index.html": b"new"})
    assert [(folder / name).stat().st_mode & 0o777 for name in ("css", "index.html")] == [0o755, 0o644]


def test_a_zip_writes_nothing_outside(scratch, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    for data in (
        zip_of({"../../../outside/new": b""}),
        zip_of({"..\\..\\..\\outside\\new": b""}, system=0),
        zip_of({f"{outside}/new": b""}),
        zip_of({"link": str(outside), "link/new": b""}, modes={"link": 0o120777}),
        zip_of({"disk": b""}, modes={"disk": 0o060600}),
    ):
        with raises_kind(BAD_ARCHIVE):
            unpacked(data)
    assert os.listdir(scratch) == os.listdir(outside) == []


def test_a_zip_that_is_damaged_or_cut_behind_a_zip_in_it_is_refused(scratch):
    whole = zip_of({"library.jar": zip_of({"Main.class": b"code"}), "index.html": b"the page"})
    for data in (whole[: whole.index(b"the page")], whole.replace(b"the page", b"the cage")):
        with raises_variant(BAD_ARCHIVE):
            unpacked(data)


@pytest.mark.parametrize("command", ["tar c --zstd", ZIP])
def test_the_limit_counts_the_unpacked_bytes(scratch, project, monkeypatch, command):
    monkeypatch.setattr(archive, "MOST_BYTES", 1 << 20)
    (project / "dist/zeros").write_bytes(bytes(2 << 20))
    with raises_variant(ARCHIVE_TOO_LARGE):
        unpacked(output_of(project, f"{command} dist"))


def test_zstd_gives_a_large_file_back_whole(scratch, project):
    (project / "dist/large").write_bytes(contents := os.urandom(1 << 20) + bytes(3 << 20))

    folder, _ = unpacked(output_of(project, "tar c --zstd dist"))

    assert (folder / "large").read_bytes() == contents


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("printf '7z\\274\\257\\047\\034\\0\\4'", "7z"),
        ("ar q site.a dist/build/bin/start; cat site.a", "ar archive"),
        (f"{ZIP} -P secret dist", "encrypted zip"),
        (f"{ZIP} -Z bzip2 dist", "bzip2"),
        ("echo '<h1>404 Not Found</h1>'", "text"),
        ("gzip <dist/build/bin/start", "text"),
        ("true", "empty"),
    ],
)
def test_another_format_is_named(scratch, project, command, name):
    with raises_variant(ARCHIVE_NOT_READ) as refusal:
        unpacked(output_of(project, command))

    assert name in refusal.value.cause


def test_a_first_name_is_not_taken_for_a_compression(scratch):
    assert files_in(unpacked(tar_of({"BZh9.html": b"page"}))[0]) == {"BZh9.html": b"page"}


@pytest.mark.parametrize("command", ["tar -C dist -c build", "tar -C dist/build -c ."])
def test_a_whole_checkout_is_refused_and_a_library_loses_its_repository(project, scratch, command):
    output_of(project, "git init -q dist/build/bin")
    release, _ = unpacked(output_of(project, command))
    assert (release / "bin/start").exists()
    assert not (release / "bin/.git").exists()
    archive.remove_unpacked(str(release))

    output_of(project, "git init -q dist/build")
    with raises_variant(ARCHIVE_IS_CHECKOUT):
        unpacked(output_of(project, command))
    assert not any(scratch.iterdir())
