# SPDX-License-Identifier: Apache-2.0
"""No change sends a database's clients to several nodes unless it is declared fit for that. What runs may stay."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from farmd.base.findings.catalogue.databases import DATABASE_SPREAD
from farmd.config.farm import reader
from farmd.daemon.changes import rules
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.daemon.changes.requests import DifferenceBody
from tests.raising import raises_kind
from tests.support.daemon.commands import backend_of
from tests.support.daemon.coordinator import Cluster, api_of
from tests.support.daemon.rollback import order
from tests.unit import farms

ONE_NODE = '\ngroup = "one"\n[[group]]\nname = "one"\nweights = { node0 = 100, node1 = 0, node2 = 0 }'


def with_rule(cluster, port, protocol="tcp"):
    rule = f'[[rule]]\nname = "db"\nvip = "192.0.2.100"\nprotocol = "{protocol}"\nport = {port}\n'
    return cluster.files("node0").farm_toml + rule


def module(port, services='"db"', keys=""):
    return f'{keys}\nservices = [{services}]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = {port}\n'


def warnings(home):
    backend, _ = backend_of(farms.report(farms.view()), AsyncMock(), reader.load(home / "node0/farm.toml"))
    backend._configs.current.id = farms.FILE
    problems = asyncio.run(backend.status())["problems"]
    return [problem["severity"] for problem in problems if problem["code"] == "database-on-all-nodes"]


@pytest.mark.parametrize("count", [1, 3])
def test_a_rule_for_a_database_is_refused_by_apply_its_dry_run_and_a_reload(tmp_path, count):
    cluster = Cluster(tmp_path, count)
    text, file = with_rule(cluster, 5432), tmp_path / "node0/farm.toml"
    with raises_kind(DATABASE_SPREAD, port=5432):
        order(cluster, farm_toml=text)
    with raises_kind(DATABASE_SPREAD, port=5432):
        asyncio.run(api_of(cluster.keepers["node0"])._compare(DifferenceBody(farm_toml=text)))
    before = reader.load(file)
    file.write_text(file.read_text() + text.removeprefix(cluster.files("node0").farm_toml))
    with raises_kind(DATABASE_SPREAD, port=5432):
        rules.check(Proposal(Via.RELOAD, before, reader.load(file)))


@pytest.mark.parametrize(
    "rule", [("5432\nreplicated = true",), ("6379\ndisposable = true",), (f"5432{ONE_NODE}",), (5432, "udp"), (5433,)]
)
def test_a_rule_that_spreads_no_undeclared_database_is_taken(tmp_path, rule):
    cluster = Cluster(tmp_path)
    assert (order(cluster, farm_toml=with_rule(cluster, *rule)), warnings(tmp_path)) == (1, [])


@pytest.mark.parametrize(
    ("port", "services", "keys"),
    [
        (3306, '"db"', ""),
        (3306, '"db"', "disposable = [6379]"),
        (5433, '"postgresql@15-main.service"', ""),
        (6379, '"nginx", "redis-server"', ""),
    ],
)
def test_a_database_in_a_module_on_all_nodes_is_refused(tmp_path, port, services, keys):
    with raises_kind(DATABASE_SPREAD, port=port):
        order(Cluster(tmp_path), module="db", module_toml=module(port, services, keys))


@pytest.mark.parametrize(
    "text",
    [
        module(3306, '"mariadb"', "replicated = [3306]"),
        module(6379, '"redis-server"', 'disposable = ["6379"]'),
        module(5432, '"postgresql"', 'mode = "light"'),
        module(5432, '"haproxy"'),
        module(80, '"redis-server", "nginx"'),
        'mode = "light"\nfloating = true\n[[vip]]\naddress = "192.0.2.101"\n',
    ],
)
def test_one_owner_a_proxy_and_a_declared_database_are_taken(tmp_path, text):
    assert (order(Cluster(tmp_path), module="db", module_toml=text), warnings(tmp_path)) == (1, [])


def test_an_edit_takes_neither_the_declaration_nor_the_single_owner_away(tmp_path):
    cluster = Cluster(tmp_path)
    for keys in ("replicated = [5432]", 'mode = "light"'):
        order(cluster, module="db", module_toml=module(5432, keys=keys))
        with raises_kind(DATABASE_SPREAD):
            order(cluster, module="db", module_toml=module(5432))


def test_a_stored_rule_stays_through_changes_and_a_rollback_and_the_status_names_it(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path)
    without = cluster.files("node0").farm_toml
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(rules, "RULES", ())
        order(cluster, farm_toml=with_rule(cluster, 5432))

    assert order(cluster, module="web", module_toml=module(8080)) == 2
    order(cluster, farm_toml=without)
    assert warnings(tmp_path) == []
    assert (order(cluster, revision=2), warnings(tmp_path)) == (4, ["error"])
