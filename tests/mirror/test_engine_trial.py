# SPDX-License-Identifier: Apache-2.0
"""The short form of `python -m bench.mirror_engine`: its prototypes still fit the engine, and do what it says."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench import mirror_engine
from bench.link import shaped
from bench.mirror_engine import Case, TrialPair, Way
from bench.mirror_failback import BLOCK

pytestmark = pytest.mark.root

WRITES = [("d/small", 700, 64), ("big", BLOCK, BLOCK), ("big", 5 * BLOCK, 2 * BLOCK), ("big", 31 * BLOCK, BLOCK)]


@pytest.fixture(name="ways", scope="module")
def _ways(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Way]:
    return mirror_engine.all_ways(tmp_path_factory.mktemp("prototypes"))


@pytest.fixture(name="pair")
def _pair(tmp_path: Path) -> Iterator[TrialPair]:
    pair = TrialPair(tmp_path)
    mirror_engine.fill(pair, {"d/small": 2000, "d/other": 2000, "big": 32 * BLOCK})
    with pair, shaped(10):
        pair.fail_back()
        yield pair


def test_each_way_makes_the_copies_equal_while_a_program_writes(pair: TrialPair, ways: dict[str, Way]) -> None:
    results = mirror_engine.in_turns(pair, Case("short", lambda _: WRITES, busy=True), ways, rounds=1)

    assert [one["way"] for one in results if one["failback_ms"] > 0] == ["log", "engine", "ranges", "trimmed"]
    assert pair.differences() == []


def test_only_the_engine_without_ranges_mends_a_block_that_is_not_logged(pair: TrialPair, ways: dict[str, Way]) -> None:
    unlogged = [("big", 20 * BLOCK, BLOCK)]
    mirror_engine.write(pair.copy, unlogged)

    for name in ("log", "ranges", "trimmed", "engine"):
        with pytest.raises(SystemExit, match="big differs"):
            mirror_engine.compare(pair, unlogged)
        pair.way = ways[name]
        mirror_engine.one_resync(pair, Case("short", lambda _: WRITES), WRITES)

    assert pair.differences() == []
