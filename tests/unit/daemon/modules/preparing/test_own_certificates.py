# SPDX-License-Identifier: Apache-2.0
"""Three nodes share host names' certificates by the list of secrets, each behind the real API."""

import json
import stat
from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue import own_certificates as catalogue
from farmd.base.findings.catalogue.accounts import NOT_AN_APPLICATION
from farmd.base.findings.catalogue.api import PEER_TIMED_OUT
from farmd.client import read_answer
from farmd.daemon.api import server as api
from farmd.daemon.modules.preparing import own_certificates
from farmd.daemon.modules.preparing.own_certificates import OwnCertificates
from farmd.daemon.modules.preparing.secrets import ApplicationSecrets
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.runtime.events import EventType
from tests.raising import raises_kind
from tests.support.host_certificates import buy
from tests.unit import farms
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send
from tests.unit.modules.proxy.rig import NODES, TLS_PORT, proxy_config

SHOP, WWW = "shop.example.com", "www.example.com"
BOUGHT = buy(SHOP, WWW)
GIVEN = {"hosts": [SHOP, WWW], "chain": BOUGHT.chain, "key": BOUGHT.key}


class Node(ClusterNodes):
    def __init__(self, cluster, folder, number):
        folder.mkdir()
        config = replace(proxy_config(folder, ports=(TLS_PORT,), me=number), state_dir=folder)
        super().__init__(config, None)
        self._cluster, self.folder, self.is_up, self.events = cluster, folder, True, []

        async def report():
            return SimpleNamespace(view=farms.view(), has_lease=self.is_up)

        def note(_group, _name, condition):
            self.condition = condition.state

        def emit(*event):
            self.events.append(event)

        eligibility = SimpleNamespace(report=note, tolerate=lambda *_: None)
        self.secrets = ApplicationSecrets(config, SimpleNamespace(report=report), eligibility, self, {}, str, emit)
        self.certificates = OwnCertificates(config, self.secrets, eligibility, emit)
        self.app = api.build(FakeFarmd(folder), (*self.secrets.routes, *self.certificates.routes))

    async def call(self, node, method, path, body=None, **_):
        peer = self._cluster[node]
        if peer is not self and not (self.is_up and peer.is_up):
            raise PEER_TIMED_OUT.error(node=node, within_s=1)
        status, _, answer = await send(peer.app, method, path, {}, json.dumps(body or {}).encode())
        return read_answer(status, answer, node)

    async def order(self, path="/v1/host-certificates", **body):
        return (await self.call(self._config.me.name, "POST", path, body)).data

    async def pems(self):
        await self.secrets.poll()
        await self.certificates.poll()
        return {file.stem: file.read_text() for file in self.folder.glob("secrets/*.pem")}


@pytest.fixture
def nodes(tmp_path):
    cluster = {}
    for number, name in enumerate(NODES):
        cluster[name] = Node(cluster, tmp_path / name, number)
    return list(cluster.values())


async def pems_of(nodes):
    return [await node.pems() for node in nodes]


async def test_all_nodes_get_it_and_lose_it_and_only_root_can_read_the_key(nodes):
    await pems_of(nodes)
    plan = await nodes[0].order("/v1/plans/host-certificates", **GIVEN)
    assert await pems_of(nodes) == [{}] * 3
    answer = await nodes[0].order(**GIVEN)
    assert await pems_of(nodes) == [dict.fromkeys((SHOP, WWW), BOUGHT.chain + BOUGHT.key)] * 3
    assert [node.condition for node in nodes] == ["met"] * 3

    line = BOUGHT.key.splitlines()[5]

    def holders():
        files = [file for node in nodes for file in node.folder.rglob("*") if file.is_file()]
        return [file for file in files if line in file.read_text()]

    assert {stat.S_IMODE(file.stat().st_mode) for file in holders()} == {0o600}
    assert line not in repr((plan, answer, [node.events for node in nodes]))
    with raises_kind(NOT_AN_APPLICATION):
        await nodes[0].call("node1", "GET", "/v1/applications/proxy/secrets")

    await nodes[1].order(hosts=[WWW], remove=True, yes=True)
    assert [list(pems) for pems in await pems_of(nodes)] == [[SHOP]] * 3
    await nodes[1].order(hosts=[SHOP], remove=True, yes=True)
    assert (await pems_of(nodes), holders()) == ([{}] * 3, [])


async def test_a_refusal_for_one_name_changes_nothing_for_the_others(nodes):
    await pems_of(nodes)
    with raises_kind(catalogue.CERTIFICATE_LACKS_HOST, host="example.org"):
        await nodes[0].order(**GIVEN | {"hosts": [SHOP, "example.org"]})
    assert await pems_of(nodes) == [{}] * 3
    await nodes[0].order(**GIVEN)
    with raises_kind(catalogue.NO_OWN_CERTIFICATE, host="example.org"):
        await nodes[0].order(hosts=[SHOP, "example.org"], remove=True, yes=True)
    assert [len(pems) for pems in await pems_of(nodes)] == [2] * 3


async def test_a_node_that_was_away_gets_no_clients_until_its_proxy_has_had_time_to_load_it(nodes, monkeypatch):
    await pems_of(nodes)
    away = nodes[2]
    away.is_up = False
    for controller in (away.secrets, away.certificates):
        controller.on_event(EventType.LEASE_LOST, {})
    await nodes[0].order(**GIVEN)
    assert (await away.pems(), away.condition) == ({}, "unknown")
    away.is_up = True
    assert (len(await away.pems()), away.condition) == (2, "unmet")
    later_s = own_certificates.time.monotonic() + own_certificates._LOADING_S
    monkeypatch.setattr(own_certificates, "time", SimpleNamespace(monotonic=lambda: later_s))
    assert (len(await away.pems()), away.condition) == (2, "met")


async def test_a_node_that_joins_or_boots_gets_no_clients_before_it_has_asked(nodes):
    assert nodes[2].condition == "unknown"  # A restart of farmd alone moves no client.
    nodes[2].certificates.on_event(EventType.ENGINE_STARTED, {})
    assert nodes[2].condition == "unmet"
    await pems_of(nodes)
    nodes[2].certificates.on_event(EventType.ENGINE_STARTED, {})
    assert nodes[2].condition == "met"
