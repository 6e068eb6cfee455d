# SPDX-License-Identifier: Apache-2.0
"""The trial of a new heartbeat port."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from farmd.base.errors import KernelError
from farmd.cluster.engine.config_store import ConfigStore, EngineStart, KeyedConfig
from farmd.cluster.engine.offers import Offers
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.memory.state import ConfigStatus
from farmd.config.farm.keyring import KeyRing
from farmd.daemon.changes.host_rules import taken_port
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, VoterSet
from tests.unit import farms


def old_and_new(folder: Path) -> tuple[KeyedConfig, KeyedConfig]:
    config, ring = replace(farms.config(), state_dir=folder), KeyRing.new()
    return KeyedConfig(config, ring), KeyedConfig(replace(config, port=4900), ring)


@pytest.mark.parametrize(
    ("answers", "case", "port"),
    [
        ({1: 4900, 2: 4900}, "", 4900),
        ({1: 4900, 2: 4804}, "", 4804),
        ({1: 4900, 2: 4900}, "withdrawn", 4804),
        ({1: 4900}, "undo", 4900),
        ({}, "undo", 4804),
        ({}, "in force", 4900),
    ],
)
def test_the_core_asks_for_a_new_port_only_after_its_trial(
    tmp_path: Path, answers: dict[NodeId, int], case: str, port: int
) -> None:
    old, new = old_and_new(tmp_path)
    configs, voters = {old.id: old.engine_config}, old.config.voters
    voter_set = VoterSet(NO_BALLOT, (voters,))
    core = Mock(config_status=ConfigStatus(configs.keys(), old.id, voters, None), view=Mock(voter_set=voter_set))
    offers = Offers(core, configs, Mock(), Mock(), Mock(), Mock())
    with patch.object(asyncio, "get_running_loop") as loop:
        offers.offer(0, [new.engine_config, old.engine_config], is_undo=case == "undo")
        for answer in answers.items():
            offers.answered(*answer)
        if case == "withdrawn":
            offers.withdraw(0)
        if case == "in force":
            core.config_status = core.config_status._replace(tables=new.id)
        step, trial = loop().call_soon.call_args.args
        step(trial)
    assert configs[core.offer.call_args.args[1].config_id].endpoints.port == port


def test_an_engine_that_starts_during_a_trial_begins_with_the_old_port(tmp_path: Path) -> None:
    old, new = old_and_new(tmp_path)
    store = ConfigStore(tmp_path)
    store.keep(old)
    store.put_in_force(old.id, new.id)
    assert [one.endpoints.port for one in EngineStart.read(new, None).configs] == [4804, 4900]


def two_with(store: str, folder: Path, ring: KeyRing) -> KeyedConfig:
    three = farms.config(folder)
    two = replace(three, members=three.members[:2], voters=frozenset(farms.NODES[:2]), tiebreaker=store)
    return KeyedConfig(two, ring)


@pytest.mark.parametrize("store", ["file:/new", ""])
def test_an_engine_that_starts_while_a_change_of_the_store_waits_begins_with_the_old_store(
    tmp_path: Path, store: str
) -> None:
    """farmd asks the old store, and so does the peer. An engine that serves alone keeps what it began with."""
    ring = KeyRing.new()
    old, new = two_with("file:/old", tmp_path, ring), two_with(store, tmp_path, ring)
    shelf = ConfigStore(old.config.state_dir)
    shelf.keep(old)
    shelf.put_in_force(old.id, new.id)
    assert [one.settings.config_id for one in EngineStart.read(new, None).configs] == [old.id, new.id]


def test_the_engine_is_told_the_store(tmp_path: Path) -> None:
    told = two_with("file:/votes", tmp_path, KeyRing.new()).engine_config.encode()
    assert (told["third_vote"], EngineConfig.decode(told).settings.store) == (True, "file:/votes")


def test_a_taken_port_is_refused_and_keeps_no_engine_from_starting(tmp_path: Path) -> None:
    old, _ = old_and_new(tmp_path)
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("", 0))
        new = KeyedConfig(replace(old.config, port=other.getsockname()[1]), old.ring)
        assert [one.subject for one in taken_port(new.config, old.config)] == [f"UDP port {new.config.port}"]
        start = EngineStart((old.engine_config, new.engine_config))
        assert start.without_taken_port(new.config) == (EngineStart((old.engine_config,)), old.config)
    assert start.without_taken_port(new.config) == (start, new.config)
    assert not list(taken_port(new.config, old.config))


def test_a_port_that_our_engine_may_have_is_not_refused(tmp_path: Path) -> None:
    old, new = old_and_new(tmp_path)
    ConfigStore(tmp_path).keep(old)
    with patch("farmd.daemon.changes.host_rules.is_taken", return_value=True):
        assert not list(taken_port(old.config, new.config))


def test_an_engine_warns_of_a_taken_port_until_the_next_farm_toml(tmp_path: Path) -> None:
    old, new = old_and_new(tmp_path)
    configs, transport = {old.id: old.engine_config}, Mock()
    core = Mock(config_status=ConfigStatus(configs.keys(), old.id, old.config.voters, None))
    offers = Offers(core, configs, transport, Mock(), Mock(), Mock())
    with patch.object(transport, "bind", side_effect=KernelError("port", "in use", "")), pytest.raises(KernelError):
        offers.offer(0, [new.engine_config, old.engine_config])
    offers.offer(0, [old.engine_config])
    (warning,) = map(str, offers.warnings())
    assert "cannot open UDP port 4900" in warning
    assert "write `port = 4804`" in warning
    offers.withdraw(0)
    assert offers.warnings() == ()
