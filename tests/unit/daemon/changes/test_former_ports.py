# SPDX-License-Identifier: Apache-2.0
"""No rule spreads the clients of a removed mirror module over its two copies without an error."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.findings.catalogue.traffic import DRAINED_NODE_SERVES, NO_LISTENER, NODE_RECOVERING, TWO_DATABASES
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.daemon.changes.former_ports import record_mirror_ports, two_databases
from farmd.daemon.changes.reload import Reloader
from tests.raising import raises_kind
from tests.support.daemon.commands import backend_of
from tests.support.daemon.coordinator import Cluster
from tests.support.daemon.rollback import before_a_database, order
from tests.unit import farms


def config_in(home: Path) -> FarmConfig:
    return replace(reader.load(home / "node0/farm.toml"), state_dir=home / "node0/state")


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """In revision 2, module db has taken the place of the rule of revision 1."""
    made, _ = before_a_database(tmp_path, 5432)
    order(made)
    record_mirror_ports(config_in(tmp_path))
    return made


def test_a_rollback_brings_the_rule_back_only_after_a_person_has_allowed_it(cluster: Cluster, tmp_path: Path) -> None:
    order(cluster, module="db")
    file = tmp_path / "node0/state/mirrored-ports/db"
    with raises_kind(TWO_DATABASES, former="db", file=file):
        order(cluster, revision=1)
    file.unlink()
    assert order(cluster, revision=1) == 4


@pytest.mark.usefixtures("cluster")
def test_a_reload_does_not_uncover_the_rule(tmp_path: Path) -> None:
    reloader = Reloader(Mock(), config_in(tmp_path), Mock(), Mock())
    shutil.rmtree(tmp_path / "node0/modules/db")
    assert [one.subject for one in reloader.edit_faults(config_in(tmp_path))] == ["rule first (192.0.2.100:5432)"]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    ("port", "faults"),
    [
        ('"5000-5432"', 1),
        ("5431", 0),
        ("5433", 0),
        ('5432\ngroup = "one"\n[[group]]\nname = "one"\nweights = { node0 = 100, node1 = 0, node2 = 0 }', 0),
    ],
)
def test_only_a_rule_that_gives_the_port_to_several_nodes_is_a_fault(tmp_path: Path, port: str, faults: int) -> None:
    shutil.rmtree(tmp_path / "node0/modules/db")
    file = tmp_path / "node0/farm.toml"
    file.write_text(file.read_text().replace("5432", port))
    assert len(list(two_databases(config_in(tmp_path)))) == faults


@pytest.mark.usefixtures("cluster")
def test_another_module_may_serve_the_port_from_all_nodes(tmp_path: Path) -> None:
    module = tmp_path / "node0/modules/db"
    (module / "module.toml").write_text('services = ["db"]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n')
    assert len(list(two_databases(config_in(tmp_path)))) == 1
    module.rename(module.with_name("pool"))
    assert list(two_databases(config_in(tmp_path))) == []


@pytest.mark.usefixtures("cluster")
def test_status_shows_the_rule_and_advises_no_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [NO_LISTENER(), DRAINED_NODE_SERVES(), NODE_RECOVERING()]
    codes = {"two-databases", *(one.kind.code for one in found)}
    usual = [one.remedy for one in found]
    monkeypatch.setattr("farmd.daemon.policy.status.traffic_findings", lambda *_: found)

    def steps() -> list[str]:
        backend, _ = backend_of(farms.report(farms.view()), AsyncMock(), config_in(tmp_path))
        backend._configs.current.id = farms.FILE
        return [one["next_step"] for one in asyncio.run(backend.status())["problems"] if one["code"] in codes]

    assert steps() == usual
    shutil.rmtree(tmp_path / "node0/modules/db")
    assert [one.split(":")[0] for one in steps()] == [
        "Take that rule out",
        *["Do not start a second database"] * 2,
        usual[2],
    ]
