# SPDX-License-Identifier: Apache-2.0
"""Which files of an application's `data` are compared and copied."""

import sqlite3
from contextlib import closing

from farmd.modules.databases.copies import sqlite_files


def make_database(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE entry (id)")


def test_a_database_is_known_by_its_content_and_not_by_its_name(tmp_path):
    databases = ["storage/main", "storage/tenants/7/state.bin"]
    for name in (*databases, "elsewhere.db"):
        make_database(tmp_path / name)
    (tmp_path / "storage/dump.rdb").write_bytes(b"REDIS".ljust(512))
    (tmp_path / "storage/notes.db").write_text("no database")
    (tmp_path / "storage/link.db").symlink_to(tmp_path / "elsewhere.db")

    assert sqlite_files(tmp_path, "storage") == databases
    assert sqlite_files(tmp_path, "elsewhere.db") == ["elsewhere.db"]
