# SPDX-License-Identifier: Apache-2.0
"""Labs of any shape, each under a name of its own, gone after the test or module that asked for it."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from farmd.host.cgroups import ControlGroup
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.evidence import own_prefix
from tests.support.host.cgroups import remove_group

MakeFarm = Callable[..., Farm]

_numbers = itertools.count()


def lab_name() -> str:
    """A name that no other lab on this machine has. Names are short, so they recur; a module's lab may still stand."""
    names = (f"{own_prefix()}{next(_numbers) % 10}" for _ in range(10))
    return next(name for name in names if not LabPlan(name=name).directory.exists())


@contextmanager
def farms() -> Iterator[MakeFarm]:
    """Builds farms that serve, and removes them at the end of the block."""
    labs: list[Lab] = []

    def make(**shape: Any) -> Farm:
        lab = Lab(LabPlan(name=lab_name(), **shape))
        labs.append(lab)
        lab.up()
        farm = Farm(lab)
        farm.wait_serving([host.name for host in lab.plan.serving], seconds=60)
        return farm

    try:
        yield make
    finally:
        for lab in labs:
            memories = lab.plan.directory.glob("*/state/modules/*/state.json")
            groups = [f"{path.parent.name}-{json.loads(path.read_text())['group']}" for path in memories]
            lab.down()
            for group in groups:
                remove_group(ControlGroup(group))


@pytest.fixture
def make_farm() -> Iterator[MakeFarm]:
    """Builds a farm that serves; gone after the test."""
    with farms() as make:
        yield make


@pytest.fixture(scope="module")
def module_farm() -> Iterator[MakeFarm]:
    """The same for all tests of a module."""
    with farms() as make:
        yield make


@pytest.fixture(scope="module")
def calm_farm() -> Iterator[Farm]:
    """Three nodes for tests that break nothing."""
    with farms() as make:
        yield make()
