# SPDX-License-Identifier: Apache-2.0
"""The administrator's storm in short. `python -m tests.lab.administrator` is the long form."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from farmd.config import farmfile
from farmd.config.farmshape import FarmFile, known_keys, tables_of
from farmd.lab import render
from farmd.lab.plan import LabPlan
from tests.lab.administrator import at_random, storm
from tests.lab.wishes import CHOICES, LEFT_ALONE, NODES, Wishes

SEED = 6
"""Its first duty is a new hash key, which moves most clients: so even a busy machine tries something hard."""


def _entries(wishes: Wishes) -> set[tuple[str, str]]:
    """Each key of a valid farm.toml as `table.key`, with each value that it has there."""
    plan = LabPlan(name="wishes", nodes=len(NODES))
    text = wishes.written(render.farm_toml(plan, plan.host("node1")))
    farmfile.parse(text, Path("farm.toml"))
    return {
        (f"{name}.{key}", f"{table.get('name')}: {value}")
        for name, tables in tomllib.loads(text).items()
        for table in (tables if isinstance(tables, list) else [tables])
        for key, value in table.items()
    }


def test_a_duty_changes_each_key_of_farm_toml_unless_a_reason_is_given() -> None:
    others = [Wishes(**{wish: value}) for wish, values in CHOICES.values() for value in values]  # type: ignore[arg-type]
    others += [Wishes(other_mac=True), Wishes(absent="node4")]
    changed = {key for wishes in others for key, _ in _entries(wishes) ^ _entries(Wishes())}
    keys = {f"{table}.{key}" for table in tables_of(FarmFile) if table not in LEFT_ALONE for key in known_keys(table)}

    assert changed == keys - LEFT_ALONE.keys()


@pytest.mark.root
@pytest.mark.lab
def test_nobody_notices_half_a_minute_of_an_administrators_work() -> None:
    storm(SEED, at_random(30))
