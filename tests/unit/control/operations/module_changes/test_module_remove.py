# SPDX-License-Identifier: Apache-2.0
"""The plan and the run of a module's removal, against a model of three nodes' API."""

from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError, PeerError, Refused
from farmd.base.findings.catalogue.consent import PLAN_STALE
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.operations import PEER_MAY_BE_NEWER, REMOVAL_LACKS_QUORUM
from farmd.config.module import store
from farmd.control.operations.module_changes import module_remove
from farmd.control.operations.module_changes.module_advice import server_with_data
from farmd.control.operations.module_changes.module_remove import StoppedModules, remove_module
from farmd.control.operations.module_changes.removal_plan import plan_removal
from farmd.control.revisions.files import AUTHORITY
from farmd.model.plans import Needs
from tests.raising import raises_kind

NODES = ("node1", "node2", "node3")


def replica(role, newer="neither"):
    """Return a mirror's status. `newer` is None if the peer does not answer."""
    return {"name": "db", "role": role, "generation": "7-a", "newer": newer, "peer": {"connected": bool(newer)}}


def state(name, mode, word, services, **more):
    return {"name": name, "mode": mode, "state": word, "services": services, "wanted": True, **more}


class Cluster:
    """Has `web` on all nodes, which ran before on two, and `db`, whose primary is node2. It is asked on node3."""

    consenter = None

    def __init__(self, top):
        (top / AUTHORITY).touch()
        self.farm_toml, self.away, self.old, self.orders, self.refusal = top / "farm.toml", set(), set(), [], None
        self.after_order = lambda: None
        self.modules = {node: {"web": state("web", "farm", "UP", ["nginx"])} for node in NODES}
        self.modules["node1"]["db"] = state("db", "mirror", "SECOND", ["redis"], peer="node2")
        self.modules["node2"]["db"] = state("db", "mirror", "PRIM", ["redis"], peer="node1")
        self.replicas = {"node1": replica("secondary"), "node2": replica("primary")}
        self.kept = {"node1": {"web": ["nginx"], "db": ["redis"]}, "node2": {"web": ["nginx"], "db": ["redis"]}}
        for name in ("web", "db"):
            (top / "modules" / name).mkdir(parents=True)

    def on(self, node):
        return SimpleNamespace(client=lambda: Api(self, node or "node3"))

    def patient(self, _):
        return self

    def client(self):
        return Api(self, "node3")

    def commit(self, _, *, module_tomls):
        yield from ()
        if self.refusal:
            raise self.refusal
        self.orders.append(("revision", *module_tomls))
        for name in module_tomls:
            store.remove(self.farm_toml, name)
            self.replicas = {} if name == "db" else self.replicas
        return SimpleNamespace(data={"revision": 2})

    def remove(self, name):
        return list(remove_module(self, name, StoppedModules(), lambda: None))


class Api:
    def __init__(self, cluster, node):
        if node in cluster.away:
            raise PeerError(node, "it is away", "Wait")
        self._cluster, self._node = cluster, node

    def _answer(self, **data):
        return SimpleNamespace(node=self._node, data=data)

    def kept_services(self, units=()):
        cluster = self._cluster
        if self._node in cluster.old:
            raise NO_SUCH_MODULE.error(module="any", known="")
        names = [folder.name for folder in cluster.farm_toml.with_name("modules").glob("[!.]*")]
        kept = cluster.kept.get(self._node, {})
        return self._answer(kept=kept, down=[], modules=names, farm_toml=str(cluster.farm_toml))

    def status(self):
        members = [
            {"name": node, "role": "node", "voter": True, "state": "failed" if node in self._cluster.away else "up"}
            for node in NODES
        ]
        return self._answer(members=members, rules=[])

    def configuration(self):
        return self._answer(modules={"db": 'mode = "mirror"\nnodes = ["node1", "node2"]\n'}, farm_toml="")

    def compare_configuration(self, **_):
        return self._answer(files=[])

    def modules(self):
        return self._answer(modules=list(self._cluster.modules[self._node].values()))

    def module(self, name):
        return self._answer(**self._cluster.modules[self._node][name])

    def mirrors(self):
        return self._answer(mirrors=list(filter(None, [self._cluster.replicas.get(self._node)])))

    def order_module(self, name, verb):
        self._cluster.orders.append((verb, name, self._node))
        self._cluster.modules[self._node][name] |= {"state": "STOP"}
        self._cluster.after_order()


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path)
    monkeypatch.setattr(module_remove, "commit", cluster.commit)
    return cluster


def steps(cluster, name):
    return [(step.code, step.node) for step in plan_removal(cluster, name).steps]


def test_a_service_is_stopped_only_where_it_did_not_run_before(cluster):
    assert steps(cluster, "web") == [("stop", "node3"), ("remove-module", ""), ("run-on", "node1"), ("run-on", "node2")]
    assert [risk.needs for risk in plan_removal(cluster, "web").risks] == [Needs.YES]
    assert cluster.orders == []
    cluster.remove("web")
    assert cluster.orders == [("stop", "web", "node3"), ("revision", "web")]


def test_a_database_is_stopped_only_on_its_standby(cluster):
    assert steps(cluster, "db") == [("stop", "node1"), ("remove-module", ""), ("run-on", "node2")]
    cluster.remove("db")
    assert cluster.orders == [("stop", "db", "node1"), ("revision", "db")]


def test_a_node_of_the_last_release_keeps_its_web_server_and_stops_its_database_last(cluster):
    cluster.old = {"node2"}
    assert ("run-on", "node2") in steps(cluster, "web")
    assert steps(cluster, "db") == [("stop", "node1"), ("stop", "node2"), ("remove-module", ""), ("keep-data", "")]


@pytest.mark.parametrize("run", [plan_removal, Cluster.remove])
def test_nothing_stops_while_the_newer_replica_or_the_majority_is_away(cluster, run):
    cluster.away, cluster.replicas["node1"] = {"node2"}, replica("waiting", None)
    with raises_kind(PEER_MAY_BE_NEWER, module="db"):
        run(cluster, "db")
    cluster.away.add("node1")
    with raises_kind(REMOVAL_LACKS_QUORUM, away=["node1", "node2"]):
        run(cluster, "web")
    assert cluster.orders == []


def test_a_standby_that_is_away_follows_later(cluster):
    cluster.away, cluster.replicas["node2"] = {"node1"}, replica("primary", None)
    assert steps(cluster, "db") == [("remove-module", ""), ("run-on", "node2"), ("later", "node1")]


def test_a_failover_during_the_removal_ends_it(cluster):
    cluster.after_order = lambda: cluster.replicas.update(node2=replica("secondary"))
    with raises_kind(PLAN_STALE):
        cluster.remove("db")
    assert cluster.orders == [("stop", "db", "node1"), ("start", "db", "node1")]


@pytest.mark.parametrize(("error", "starts"), [(Refused, True), (PeerError, False)])
def test_a_standby_starts_again_only_if_the_revision_has_surely_not_come(cluster, error, starts):
    cluster.refusal = error("node1", "no", "Wait")
    with pytest.raises(FarmError):
        cluster.remove("db")
    assert (("start", "db", "node1") in cluster.orders) == starts


def test_a_mirror_that_has_not_begun_leaves_the_database_on_its_first_node(cluster):
    blank = replica("waiting") | {"generation": "0", "peer": {"connected": True, "generation": "0"}}
    cluster.replicas = {"node1": blank, "node2": blank}
    for node in cluster.replicas:
        cluster.modules[node]["db"] |= {"state": "WAIT", "first_on": "node1"}
    assert steps(cluster, "db") == [("stop", "node2"), ("remove-module", ""), ("run-on", "node1")]


@pytest.mark.parametrize(
    ("status", "was", "where"),
    [
        (replica("secondary"), "", "node2"),
        (replica("waiting"), "", "the node that ran it last"),
        (replica("waiting", None) | {"generation": "0"}, "", "the node that ran it last"),
        ({"role": "stopped"}, "", "the node that ran it last"),
        (replica("primary", None) | {"split": True}, "", "the node that ran it last"),
        (replica("waiting", "peer") | {"generation": "0", "peer": {"generation": "7-a"}}, "", "the node that ran it"),
        (replica("primary", None), "", "node1"),
        (replica("waiting") | {"node": 1, "history": [{"node": 2}]}, "", "node2"),
        (replica("waiting", "this"), "", "node1"),
        (replica("waiting", "peer"), "primary", "node2"),
        (replica("waiting", None), "primary", "node1"),
    ],
)
def test_the_node_with_all_data_is_named(status, was, where):
    assert server_with_data({"peer": "node2"}, status, was, "node1").startswith(where)


@pytest.mark.parametrize(("newer", "orders"), [("neither", [("stop", "db", "node3")]), (None, [])])
def test_in_a_cluster_made_by_hand_a_database_runs_on_only_once_its_standby_is_gone(
    cluster, monkeypatch, newer, orders
):
    cluster.farm_toml.with_name(AUTHORITY).unlink()
    cluster.modules["node3"]["db"], cluster.kept["node3"] = cluster.modules["node2"]["db"], {"db": ["redis"]}
    cluster.replicas["node3"] = replica("primary", newer)
    monkeypatch.setattr(module_remove, "put_in_force", lambda *_, **__: cluster.replicas.clear() or ())

    cluster.remove("db")

    assert cluster.orders == orders
    assert not cluster.farm_toml.with_name("modules").joinpath("db").exists()
