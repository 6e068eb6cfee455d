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
"""Under each database."""
MEET_EVERY_KIND = ("sqlite", "postgresql")
SEED = int(os.environ.get("FARMD_MIRROR_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 32)


def run(part: Part, control: bool = False) -> Tally:
    part.run(control, math.inf, queue.Queue())
    never(part.broke_promise and part.failed, f"seed {SEED}")
    assert not part.failed, f"seed {SEED}: {part.failed}"
    assert part.tally.kills.total() == part.kills
    return part.tally


@pytest.fixture(autouse=True)
def _on_the_machines_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a failed part keeps must outlive the run."""
    monkeypatch.delenv("TMPDIR")


def loses_nothing(part: Part) -> Tally:
    tally = run(part)
    assert tally.acknowledged > 0
    never(tally.lost or tally.gaps, f"seed {SEED}: {tally} has lost commits or gaps")
    return tally


@pytest.mark.parametrize("database", MEET_EVERY_KIND)
@pytest.mark.parametrize("quarter", range(4))
@pytest.mark.rotates(1, by="quarter")
def test_no_kind_of_kill_loses_an_acknowledged_commit(database: str, quarter: int) -> None:
    first = (quarter + 2 * MEET_EVERY_KIND.index(database)) % 4  # In one run, the two meet different kinds.
    kinds = tuple(KINDS)[first::4]
    assert set(loses_nothing(Part(1, database, max(KILLS, len(kinds)), SEED, kinds)).kills) == set(kinds)


@pytest.mark.parametrize("database", [name for name in DATABASES if name not in MEET_EVERY_KIND])
@pytest.mark.rotates(1)
def test_no_other_database_loses_an_acknowledged_commit(database: str) -> None:
    loses_nothing(Part(1, database, KILLS, SEED))


@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
def test_on_a_far_link_barrier_loses_no_commit_unless_fsync_does_not_wait(database: str) -> None:
    loses_nothing(Part(1, database, max(KILLS, 2), SEED, ("power", "blackout"), "barrier", round_trip_ms=5))
    assert run(Part(1, database, 1, SEED, round_trip_ms=5), control=True).lost > 0


@pytest.mark.rotates(1, group="controls")
def test_commits_are_lost_when_fsync_does_not_wait() -> None:
    """Otherwise the tests above could not see any loss."""
    assert run(Part(1, "sqlite", 2, SEED), control=True).lost > 0


FORGETS_A_ROW = """
import sys
if "tests.mirror.support.killing" in sys.orig_argv:
    from tests.mirror.support.servers import Sqlite
    rows = Sqlite.rows
    Sqlite.rows = lambda self, client: rows(self, client) - {1}
"""


@pytest.mark.rotates(1, group="controls")
def test_a_lost_commit_is_counted_and_is_a_broken_promise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    part = Part(1, "sqlite", 1, SEED)
    with mutated(tmp_path, FORGETS_A_ROW), pytest.raises(BrokenPromise, match="commits are lost"):
        run(part)
    shutil.rmtree(part.failed.rpartition("kept in ")[2].splitlines()[0])
    assert part.tally.lost > 0


KEEPS_NO_CONTENTS = """
from farmd.files.copying.undo import log
log._read = lambda fd, offset, length: b"?" * length
"""


@pytest.mark.rotates(1, group="controls")
def test_a_resync_spoils_the_standby_if_its_old_contents_are_not_kept(tmp_path: Path) -> None:
    part = Part(1, "sqlite", 1, SEED, ("resync",))
    with mutated(tmp_path, KEEPS_NO_CONTENTS), pytest.raises(BrokenPromise, match="the old state is not back"):
        run(part)
    shutil.rmtree(part.failed.rpartition("kept in ")[2].splitlines()[0])


def test_the_kills_are_shared_out_and_each_database_gets_its_part() -> None:
    shares = parts(list(DATABASES), 1001, SEED, jobs=4)
    assert sum(part.kills for part in shares) == 1001
    assert max(part.kills for part in shares) <= 50
    assert len({part.seed for part in shares}) == len(shares)
    assert {part.database for part in shares[: len(DATABASES)]} == set(DATABASES)
    assert [part.kills for part in parts(["sqlite"], 3, SEED, jobs=4)] == [3]
    assert [part.kills for part in parts(["sqlite"], 8, SEED, jobs=4)] == [2, 2, 2, 2]
