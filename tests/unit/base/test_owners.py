# SPDX-License-Identifier: Apache-2.0
"""Files get the number that their owner has on this server."""

from __future__ import annotations

import os
import pwd

import pytest

from farmd.base.files.handles import scoped
from farmd.base.files.owners import give_to_local_owners, owners_of, to_local

DAEMON = pwd.getpwnam("daemon")


@pytest.mark.root
def test_only_the_listed_numbers_change_and_no_link_is_followed(tmp_path):
    top = tmp_path / "top"
    (top / "folder").mkdir(parents=True)
    (tmp_path / "outside").mkdir()
    for name in ("top/folder/theirs", "top/other", "outside/file"):
        (tmp_path / name).touch()
    (top / "link").symlink_to(tmp_path / "outside")
    for path in (tmp_path / "outside", tmp_path / "outside/file", top, *top.rglob("*")):
        os.lchown(path, 4002 if path.name == "other" else 4000, 4001)

    with scoped(os.open(top, os.O_PATH)) as fd:
        give_to_local_owners(fd, {"daemon": [4000, DAEMON.pw_uid]}, {"daemon": [DAEMON.pw_gid, 4001]})

    def owner(name):
        return (about := (tmp_path / name).lstat()).st_uid, about.st_gid

    assert set(map(owner, ("top", "top/folder", "top/folder/theirs", "top/link"))) == {(DAEMON.pw_uid, DAEMON.pw_gid)}
    assert owner("top/other") == (4002, DAEMON.pw_gid)
    assert owner("outside") == owner("outside/file") == (4000, 4001)
    assert owners_of([str(top), str(tmp_path / "outside"), "/"], ["", "nobody"]) == (
        {"daemon": DAEMON.pw_uid},
        {"daemon": DAEMON.pw_gid},
    )


def test_a_number_that_the_other_server_does_not_know_is_never_given():
    assert to_local({"db": [105, 108], "new": [1, 2], "absent": [3, 4]}, {"db": 108, "new": 9}.get) == {105: 108}
