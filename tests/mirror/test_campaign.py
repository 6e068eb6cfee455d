# SPDX-License-Identifier: Apache-2.0
"""The short form of `tests.mirror.support.campaign`: a few kills under every database, and the negative control."""

from __future__ import annotations

import math
import os
import queue
import random
import shutil
from pathlib import Path

import pytest

from tests.mirror.support.campaign import Part, parts
from tests.mirror.support.killing import KINDS, Tally
from tests.mirror.support.nodes import mutated
from tests.mirror.support.servers import DATABASES
from tests.promises import BrokenPromise, never

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(3600)]

KILLS = int(os.environ.get("FARMD_MIRROR_KILLS", "2"))
"""Under each database. SQLite and PostgreSQL meet every kind of kill at least once."""
SEED = int(os.environ.get("FARMD_MIRROR_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 32)


def run(part: Part, control: bool = False) -> Tally:
    part.run(control, math.inf, queue.Queue())
    never(part.broke_promise and part.failed, f"seed {SEED}")
    assert not part.failed, f"seed {SEED}: {part.failed}"
    assert part.tally.kills.total() == part.kills
    return part.tally


@pytest.mark.parametrize("database", DATABASES)
@pytest.mark.rotates(2)
def test_no_acknowledged_commit_is_lost(database: str) -> None:
    least = len(KINDS) if database in ("sqlite", "postgresql") else 0
    tally = run(Part(1, database, max(KILLS, least), SEED))
    assert len(tally.kills) >= least, f"seed {SEED}: not every kind was met: {tally.kills}"
    assert tally.acknowledged > 0
    never(tally.lost or tally.gaps, f"seed {SEED}: {tally} has lost commits or gaps")


def test_commits_are_lost_when_fsync_does_not_wait() -> None:
    """Otherwise the test above could not see any loss."""
    assert run(Part(1, "sqlite", 2, SEED), control=True).lost > 0


FORGETS_A_ROW = """
import sys
if "tests.mirror.support.killing" in sys.orig_argv:
    from tests.mirror.support.servers import Sqlite
    rows = Sqlite.rows
    Sqlite.rows = lambda self, client: rows(self, client) - {1}
"""


def test_a_lost_commit_is_counted_and_is_a_broken_promise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After any other failure `make mirror` runs the test again, and a second run seldom loses the commit again."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    part = Part(1, "sqlite", 1, SEED)
    with mutated(tmp_path, FORGETS_A_ROW), pytest.raises(BrokenPromise, match="commits are lost"):
        run(part)
    shutil.rmtree(part.failed.rpartition("kept in ")[2].strip())
    assert part.tally.lost > 0


def test_the_kills_are_shared_out_and_each_database_gets_its_part() -> None:
    shares = parts(list(DATABASES), 1001, SEED, jobs=4)
    assert sum(part.kills for part in shares) == 1001
    assert max(part.kills for part in shares) <= 50
    assert len({part.seed for part in shares}) == len(shares)
    assert {part.database for part in shares[: len(DATABASES)]} == set(DATABASES)
    assert [part.kills for part in parts(["sqlite"], 3, SEED, jobs=4)] == [3]
    assert [part.kills for part in parts(["sqlite"], 8, SEED, jobs=4)] == [2, 2, 2, 2]
