# SPDX-License-Identifier: Apache-2.0
"""Changes that `farmctl apply` refuses because the farm would stop serving on the way."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import Refused
from farmd.config.keyring import KeyRing
from farmd.daemon.apirequest import Body
from farmd.revisions import folder
from farmd.revisions.files import ClusterFiles
from tests.unit.test_configuration import Cluster, api_of


def started(home: Path, count: int = 3) -> Cluster:
    cluster = Cluster(home, count)
    asyncio.run(cluster.catch_up())
    return cluster


def proposed(cluster: Cluster, **body: str) -> ClusterFiles:
    keeper = cluster.keepers["node0"]
    return api_of(keeper)._proposed(Body(body), keeper.basis(), None)[0]


def write_strange_key(home: Path) -> str:
    key = KeyRing.new().render()
    (home / "node0" / "farm.key").write_text(key)
    return key


def test_a_key_that_the_servers_do_not_know_is_refused_and_rekey_is_not(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    write_strange_key(tmp_path)
    with pytest.raises(Refused, match=r"use another key now.*farmctl rekey"):
        proposed(cluster)
    for step in ("add", "use", "drop"):
        asyncio.run(cluster.change("node0", proposed(cluster, keys=step), "ops", step))


def test_a_key_that_reloads_have_brought_is_applied(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    key, keeper = write_strange_key(tmp_path), cluster.keepers["node0"]
    keeper.archive.set_used(folder.snapshot(keeper.here()[0]))
    assert proposed(cluster).keys["farm.key"] == key


def test_the_only_server_applies_any_key(tmp_path: Path) -> None:
    cluster = started(tmp_path, 1)
    key = write_strange_key(tmp_path)
    assert proposed(cluster).keys["farm.key"] == key


def test_roles_change_one_at_a_time(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    text = cluster.files("node0").farm_toml
    first, second = (text.replace(f"number = {n}\n", f'number = {n}\nrole = "witness"\n') for n in (1, 2))
    asyncio.run(cluster.change("node0", proposed(cluster, farm_toml=first), "ops", "a witness"))
    with pytest.raises(Refused, match=r"node1 and node2 would leave.*one role at a time"):
        proposed(cluster, farm_toml=second)


def test_no_new_engines_while_an_old_one_runs_without_its_farmd(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    cluster.away, keeper = {"node2"}, cluster.keepers["node0"]
    keeper.heard = AsyncMock(return_value=[1, 2])
    files = cluster.with_vip("node0", "192.0.2.102")
    asyncio.run(cluster.change("node0", files, "ops", "the engines stay"))
    external = replace(files, farm_toml=files.farm_toml.replace("[farm]\n", '[farm]\ndelivery = "external"\n'))
    with pytest.raises(Refused, match="on node2 the engine runs and farmd does not answer"):
        asyncio.run(cluster.change("node0", external, "ops", "new engines"))
    assert cluster.files("node1") == files
    keeper.heard = AsyncMock(return_value=[1])
    assert asyncio.run(cluster.change("node0", external, "ops", "node2 is off"))[1] == ["node2"]
