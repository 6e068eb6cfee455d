# SPDX-License-Identifier: Apache-2.0
"""The source cannot read a name just now: the target keeps its own, and the run says that it has not compared it."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from farmd.files.copying.checksum import DifferenceKind, Options
from tests.checksum.rig import FRAME_ENTRIES, before_frame, proxied, run, run_over

pytestmark = pytest.mark.root

_COPY = """
import sys
from pathlib import Path
from tests.checksum.rig import run
print(*(f"{one.kind.name} {one.path.decode()}" for one in run(*map(Path, sys.argv[1:])).findings))
"""


def test_a_file_with_a_lease_is_not_deleted_on_the_target(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "leased").write_text("new")
    (target / "leased").write_text("older")
    with (source / "leased").open("r+") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        outcome = run(source, target)
    assert [(one.kind, one.path) for one in outcome.findings] == [(DifferenceKind.CHANGING, b"leased")]
    assert (target / "leased").read_text() == "older"


def test_a_lease_that_is_taken_after_the_listing_counts_as_a_change(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "leased").write_text("new")
    with (source / "leased").open("r+") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        take_lease = before_frame(FRAME_ENTRIES, 1, lambda: fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK))
        with proxied(take_lease) as sockets:
            outcome = run_over(source, target, Options(target), None, *sockets)
    assert [one.kind for one in outcome.findings] == [DifferenceKind.MISSING, DifferenceKind.CHANGING]


@pytest.mark.parametrize("old", ["old", "older"], ids=["read for its digest", "opened for its blocks"])
def test_a_lease_on_the_target_leaves_out_that_file_alone(pair: tuple[Path, Path], old: str) -> None:
    source, target = pair
    (source / "leased").write_text("new")
    (source / "other").write_text("other")
    (target / "leased").write_text(old)
    with (target / "leased").open("r+") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        outcome = run(source, target)
    assert [one.path for one in outcome.findings if one.kind is DifferenceKind.CHANGING] == [b"leased"]
    assert [(target / name).read_text() for name in ("leased", "other")] == [old, "other"]


@pytest.mark.parametrize("name", ["folder", "folder/file"])
@pytest.mark.parametrize(
    ("times", "finding", "kept"),
    [(2, "META", b"new"), (1000, "CHANGING", b"older")],
    ids=["for a moment", "all the time"],
)
def test_an_attribute_grows_while_it_is_read(
    pair: tuple[Path, Path], name: str, times: int, finding: str, kept: bytes
) -> None:
    source, target = pair
    (source / "folder").mkdir()
    (source / "folder/file").write_text("x")
    run(source, target)
    os.setxattr(source / name, "user.growing", b"new")
    os.setxattr(target / name, "user.growing", b"older")

    assert _copy_with_preloaded(pair, "growing", f"TIMES={times}") == f"{finding} {name}"
    assert os.getxattr(target / name, "user.growing") == kept


@pytest.mark.parametrize(("code", "finding"), [("EIO", "UNREADABLE"), ("EINVAL", "CHANGING")])
def test_a_symlink_that_cannot_be_read_is_kept_on_the_target(pair: tuple[Path, Path], code: str, finding: str) -> None:
    """EINVAL: a program has put another kind of file in its place."""
    source, target = pair
    (source / "link").symlink_to("new")
    (target / "link").symlink_to("older")

    assert _copy_with_preloaded(pair, "badlink", f"CODE={code}") == f"{finding} link"
    assert os.readlink(target / "link") == "older"


@pytest.mark.parametrize(("times", "finding", "kept"), [(2, "META", b"newer"), (1000, "CHANGING", b"old")])
def test_an_attribute_of_the_targets_directory_grows_while_it_is_read(
    pair: tuple[Path, Path], times: int, finding: str, kept: bytes
) -> None:
    source, target = pair
    (source / "folder").mkdir()
    run(source, target)
    os.setxattr(source / "folder", "user.growing", b"newer")
    os.setxattr(target / "folder", "user.growing", b"old")

    assert _copy_with_preloaded(pair, "growing", f"TIMES={times}") == f"{finding} folder"
    assert os.getxattr(target / "folder", "user.growing") == kept


def test_a_name_that_a_directory_returns_twice_is_copied(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "folder").mkdir()
    run(source, target)
    (source / "folder/file").write_text("new")

    assert _copy_with_preloaded(pair, "twice", "CALL=SYS_getdents64") == "MISSING folder/file"
    assert (target / "folder/file").read_text() == "new"


def _copy_with_preloaded(pair: tuple[Path, Path], name: str, define: str) -> str:
    """The findings of a run in a process that has preloaded NAME.c."""
    library = pair[0].parent / f"{name}.so"
    build = ["cc", "-shared", "-fPIC", "-Wall", "-Werror", f"-D{define}", "-o", str(library)]
    subprocess.run([*build, Path(__file__).with_name(f"{name}.c")], check=True)
    command, preloading = [sys.executable, "-c", _COPY, *map(str, pair)], os.environ | {"LD_PRELOAD": str(library)}
    return subprocess.check_output(command, env=preloading, text=True, timeout=120).strip()
