# SPDX-License-Identifier: Apache-2.0
"""SQLite on a mounted mirror; afterwards the replica, opened by itself, has everything."""

from __future__ import annotations

import shutil
import sqlite3

import pytest

from tests.mirror.support.pair import Pair
from tests.mirror.support.trees import differences

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_sqlite_keeps_every_commit_at_the_replica() -> None:
    with Pair() as pair:
        pair.join()
        for mode in ("delete", "wal"):
            path = pair.mount / f"{mode}.db"
            base = sqlite3.connect(path, isolation_level=None)
            base.execute(f"PRAGMA journal_mode={mode}")
            # FULL does not sync the deletion of a rollback journal, which a replica then may undo the last commit with.
            base.execute("PRAGMA synchronous=EXTRA")
            base.execute("CREATE TABLE t (n INTEGER)")
            for number in range(100):
                base.execute("INSERT INTO t VALUES (?)", (number,))
            # Without a clean close: what the replica has now is what a crash here would leave.
            taken = pair.base / f"taken-{mode}"
            shutil.copytree(pair.copy, taken)
            found = sqlite3.connect(taken / f"{mode}.db")
            assert found.execute("SELECT count(*), sum(n) FROM t").fetchone() == (100, 4950)
            assert found.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            found.close()
            base.close()
        pair.await_acks()

        assert differences(pair.backing, pair.copy) == []
