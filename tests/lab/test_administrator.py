# SPDX-License-Identifier: Apache-2.0
"""The administrator's storm in short. `python -m tests.lab.administrator` is the long form."""

from __future__ import annotations

import random
import tomllib
from itertools import chain, islice
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from farmd.base.errors import TimedOut
from farmd.config.farm import reader
from farmd.config.farm.schema import FarmFile, known_keys, tables_of
from farmd.lab import render
from farmd.lab.connections import Connections, Tally
from farmd.lab.observer import Observation, Observer
from farmd.lab.plan import LabPlan
from farmd.lab.probe import Prober
from tests.lab.administrator import PATIENCE_S, at_random, each_then_at_random, probed_flows, storm, watch
from tests.lab.conftest import MakeFarm
from tests.lab.served import unserved
from tests.lab.wishes import CHOICES, LEFT_ALONE, NODES, SOCKETS, Wishes
from tests.promises import BrokenPromise

SEED = 6


def _entries(wishes: Wishes) -> set[tuple[str, str]]:
    """Each key of a valid farm.toml as `table.key`, with each value that it has there."""
    plan = LabPlan(name="wishes", nodes=len(NODES))
    text = wishes.written(render.farm_toml(plan, plan.host("node1")))
    reader.parse(text, Path("farm.toml"))
    return {
        (f"{name}.{key}", f"{table.get('name')}: {value}")
        for name, tables in tomllib.loads(text).items()
        for table in (tables if isinstance(tables, list) else [tables])
        for key, value in table.items()
    }


def test_a_duty_changes_each_key_of_farm_toml_unless_a_reason_is_given() -> None:
    others = [Wishes(**{wish: value}) for wish, values in CHOICES.values() for value in values]  # type: ignore[arg-type]
    others += [Wishes(other_mac=True), Wishes(socket=SOCKETS[1])]
    changed = {key for wishes in others for key, _ in _entries(wishes) ^ _entries(Wishes())}
    keys = {f"{table}.{key}" for table in tables_of(FarmFile) for key in known_keys(table)}

    assert changed == keys - LEFT_ALONE.keys()


def test_the_long_form_does_each_duty_once_before_any_again_however_short_the_time() -> None:
    duties = list(CHOICES)
    short = list(each_then_at_random(0)(duties, random.Random(SEED)))
    long = list(islice(each_then_at_random(3600)(duties, random.Random(SEED)), 100))

    assert sorted(short) == sorted(duties)
    assert short != duties
    assert (long[: len(duties)], len(long)) == (short, 100)


@pytest.mark.parametrize("failure", [None, TimedOut("lab", "it waited in vain", "Wait longer")])
def test_two_answers_in_the_storm_are_a_broken_promise(
    failure: TimedOut | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    observer = MagicMock()
    observer.return_value.__enter__.return_value.observation.return_value = Observation(1, 1, {}, 1, ("a",), 0, (), 0)
    monkeypatch.setattr("tests.lab.administrator.Observer", observer)
    monkeypatch.setattr("tests.lab.administrator.unserved", lambda *_: [])
    held = Mock(tally=lambda: Tally({}, 0, {}, {}, 0, 0, 0, 0))

    with pytest.raises(BrokenPromise):
        watch("duty", Mock(duties={"duty": Mock(side_effect=failure)}), Mock(), [], held)


@pytest.mark.root
@pytest.mark.lab
@pytest.mark.rotates(1, group="variants")
def test_nobody_notices_a_reload_while_all_disks_are_full() -> None:
    storm(SEED, lambda *_: ["full disks"])


@pytest.mark.root
@pytest.mark.lab
def test_nobody_notices_an_administrators_work() -> None:
    """A new hash key comes first, as it moves most clients: so even a busy machine tries something hard."""
    storm(SEED, lambda duties, rng: chain(["the hash key"], at_random(10)(duties, rng)))


@pytest.mark.root
@pytest.mark.lab
@pytest.mark.rotates(1, group="variants")
def test_the_storm_would_notice_clients_that_get_nothing(make_farm: MakeFarm) -> None:
    """A firewall on one server swallows its answers: nothing is reset, and nothing is answered twice."""
    farm = make_farm()
    plan = farm.lab.plan
    flows = probed_flows(plan)
    swallow = "table inet mute { chain out { type filter hook output priority 0; tcp sport { 80, 81 } drop; }; }"
    with Observer(plan) as observer:
        with Connections(plan, 0) as none:
            assert "the observer saw no SYN" in unserved(observer, flows, none, 0)
        with Connections(plan, 60) as held, Prober(plan, flows, 500, moves=True):
            assert unserved(observer, flows, held, PATIENCE_S) == []
            assert farm.lab.exec("node2", ["nft", swallow]).returncode == 0
            try:
                new, old = unserved(observer, flows, held, 1)
            finally:
                farm.lab.exec("node2", ["nft", "delete table inet mute"])
            assert "new clients get no answer" in new
            assert "connections hang" in old
            assert unserved(observer, flows, held, PATIENCE_S) == []
