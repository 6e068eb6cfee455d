# SPDX-License-Identifier: Apache-2.0
"""Three nodes' controllers of secrets, each behind the real API. Engines and supervisors are stand-ins."""

from __future__ import annotations

import json
import stat
from dataclasses import replace
from functools import reduce
from itertools import permutations
from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue import secrets as catalogue
from farmd.base.findings.catalogue.api import PEER_TIMED_OUT
from farmd.base.findings.catalogue.rolling import ROLL_LAPSED
from farmd.client import read_answer
from farmd.config.module.values import ApplicationMark
from farmd.control.access import application_secrets
from farmd.control.access.application_secrets import changed_entries, removal_of, values_of
from farmd.daemon.api import server as api
from farmd.daemon.modules.preparing import secrets
from farmd.daemon.modules.preparing.secrets import ApplicationSecrets
from farmd.daemon.policy.eligibility import ConditionState
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.runtime.events import EventType
from farmd.modules.apps import layout
from farmd.modules.machine import Readiness
from tests.raising import raises_kind
from tests.unit import farms
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send

SHOP = "/v1/applications/shop/secrets"
MET, UNMET, UNKNOWN = ConditionState.MET, ConditionState.UNMET, ConditionState.UNKNOWN


class Supervisor:
    """Notes the file that each restart would have read."""

    def __init__(self, file):
        self.machine = SimpleNamespace(busy=None, runs=True, readiness=Readiness.READY)
        self.has_begun, self.restarts, self._file = True, [], file

    def command(self, verb):
        assert verb == "restart"
        self.restarts.append(self._file.read_text())
        self.machine.readiness = Readiness.TRANSIENT


class Node(ClusterNodes):
    """One node's controller, and its way to the others."""

    def __init__(self, cluster, folder, number):
        folder.mkdir()
        real = farms.config(folder)
        config = SimpleNamespace(members=real.members, me=real.members[number], state_dir=folder, run_dir=folder)
        config.modules = [SimpleNamespace(application=ApplicationMark("shop"))]
        config.groups, config.timing = [SimpleNamespace(name="shop", index=0)], real.timing
        super().__init__(config, None)
        self._cluster, self.folder, self.file = cluster, folder, layout.secrets_file("shop", folder)
        self.is_up, self.roll, self.events = True, "", []
        self.supervisor = Supervisor(self.file)
        self.start()

    def start(self):
        async def report():
            return SimpleNamespace(view=farms.view(), has_lease=self.is_up)

        def note(_group, _name, condition):
            self.condition = condition.state

        self.secrets = ApplicationSecrets(
            self._config,
            SimpleNamespace(report=report),
            SimpleNamespace(report=note, tolerate=lambda *_: None),
            self,
            {"shop": self.supervisor},
            lambda: self.roll,
            lambda *event: self.events.append(event),
        )
        self.app = api.build(FakeFarmd(self.folder), self.secrets.routes)

    async def call(self, node, method, path, body=None, **_):
        peer = self._cluster[node]
        if peer is not self and not (self.is_up and peer.is_up):
            raise PEER_TIMED_OUT.error(node=node, within_s=1)
        status, _, answer = await send(peer.app, method, path, {}, json.dumps(body or {}).encode())
        return read_answer(status, answer, node)

    async def ask(self, method, path, **body):
        return (await self.call(self._config.me.name, method, path, body)).data


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(secrets, "_DRAIN_S", 0)
    cluster = {}
    for number in range(3):
        cluster[f"node{number + 1}"] = Node(cluster, tmp_path / str(number), number)
    return list(cluster.values())


async def poll(*nodes):
    for node in nodes:
        await node.secrets.poll()


async def begin_with(nodes, **values):
    """Give all nodes these secrets before the application starts."""
    for node in nodes:
        node.supervisor.machine.runs = False
    await poll(*nodes)
    await nodes[0].ask("PUT", SHOP, values=values)
    await poll(*nodes)
    for node in nodes:
        node.supervisor.machine.runs = True


async def test_a_secret_reaches_all_nodes_in_files_that_only_root_reads_and_no_event(nodes):
    await begin_with(nodes, KEY="hunter2")

    for node in nodes:
        assert (node.file.read_text(), node.condition) == ('KEY="hunter2"\n', MET)
        holders = [file for file in node.folder.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()]
        assert {stat.S_IMODE(file.stat().st_mode) for file in holders} == {0o600}
        assert "hunter2" not in repr((node.events, await node.secrets.show(), await node.ask("GET", SHOP)))
    assert "KEY" in repr(nodes[0].events)


async def test_a_new_node_has_no_file_and_no_clients_until_a_node_with_the_secrets_has_answered(nodes):
    await begin_with(nodes, KEY="1")
    for new in nodes[1:]:
        new.file.unlink()
        (new.folder / "secrets.json").unlink()
        new.start()
    nodes[0].is_up = False

    await poll(*nodes[1:])
    assert [(new.file.exists(), new.condition) for new in nodes[1:]] == [(False, UNMET)] * 2
    with raises_kind(catalogue.SECRETS_NOT_HERE):
        await nodes[1].ask("PUT", f"{SHOP}/proposal", values={"KEY": "2"})

    nodes[0].is_up = True
    await poll(*nodes[1:])
    assert [(new.file.read_text(), new.condition) for new in nodes[1:]] == [('KEY="1"\n', MET)] * 2


async def test_a_damaged_list_is_fetched_again(nodes):
    await begin_with(nodes, KEY="1")
    (nodes[1].folder / "secrets.json").write_text('[{"value": "hunter2"')
    nodes[1].start()

    await poll(nodes[1])

    assert (await nodes[1].ask("GET", SHOP))["names"] == ["KEY"]
    assert (nodes[1].supervisor.restarts, "hunter2" in repr(nodes[1].events)) == ([], False)


async def test_a_node_that_was_cut_off_gets_clients_only_after_its_restart_with_the_new_value(nodes):
    await begin_with(nodes, KEY="1")
    away = nodes[2]
    away.is_up = False
    away.secrets.on_event(EventType.LEASE_LOST, {})
    nodes[0].supervisor.machine.runs = nodes[1].supervisor.machine.runs = False
    await nodes[0].ask("PUT", SHOP, values={"KEY": "2"})
    await poll(*nodes)
    assert away.condition is UNMET

    away.is_up = True
    await poll(away, away)
    assert (away.supervisor.restarts, away.condition) == (['KEY="2"\n'], UNMET)

    away.supervisor.machine.readiness = Readiness.READY
    await poll(away, away)
    assert (away.supervisor.restarts, away.condition) == (['KEY="2"\n'], MET)


async def test_the_last_node_serves_with_the_secrets_that_it_has(nodes):
    await begin_with(nodes, KEY="1")
    nodes[0].is_up = nodes[1].is_up = False
    nodes[2].start()
    assert nodes[2].condition is UNKNOWN

    await poll(nodes[2])

    assert (nodes[2].condition, nodes[2].supervisor.restarts) == (MET, [])


async def test_a_trial_outlasts_a_restart_of_farmd_and_its_commit_restarts_nothing(nodes):
    await begin_with(nodes, KEY="1", OLD="x")
    for node in nodes:
        with raises_kind(ROLL_LAPSED):
            await node.ask("PUT", f"{SHOP}/trial", roll="r", values={"KEY": "2"})
        node.roll = "r"
        await node.ask("PUT", f"{SHOP}/trial", roll="r", values={"KEY": "2", "OLD": None})
        node.start()
        await poll(node)
        assert (node.file.read_text(), node.condition) == ('KEY="2"\n', MET)
    nodes[2].is_up = False  # It misses the message.
    await nodes[0].ask("PUT", SHOP, values={"KEY": "2", "OLD": None})

    for node in nodes:
        node.roll, node.is_up = "", True
        await poll(node)
        assert (node.file.read_text(), node.condition, node.supervisor.restarts) == ('KEY="2"\n', MET, [])


async def test_after_an_abandoned_trial_the_nodes_go_back_one_at_a_time(nodes):
    await begin_with(nodes, KEY="1")
    for node in nodes:
        node.roll = "r"
        await node.ask("PUT", f"{SHOP}/trial", roll="r", values={"KEY": "2"})
    for node in nodes:
        node.roll = ""

    for count, node in enumerate(nodes, 1):
        await poll(*nodes, *nodes)
        assert [other.supervisor.restarts for other in nodes] == [['KEY="1"\n']] * count + [[]] * (3 - count)
        node.supervisor.machine.readiness = Readiness.READY
    await poll(*nodes)
    assert {node.condition for node in nodes} == {MET}


async def test_a_removal_takes_the_secrets_from_every_disk_also_of_a_node_that_was_away(nodes):
    await begin_with(nodes, KEY="hunter2")
    nodes[2].is_up = False
    await nodes[0].ask("DELETE", SHOP)
    for node in nodes:
        node.is_up, node._config.modules = True, []
        node.start()

    await poll(*reversed(nodes))

    for node in nodes:
        assert not node.file.exists()
        assert not [file for file in node.folder.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()]


async def test_a_proposal_names_what_would_change_and_is_given_out_once(nodes):
    await begin_with(nodes, SAME="1", OTHER="1")
    proposed = await nodes[0].ask("PUT", f"{SHOP}/proposal", values={"SAME": "1", "OTHER": "2"})

    assert proposed["names"] == ["OTHER"]
    nodes[0].start()  # Its operation may wait in line while farmd restarts.
    assert await nodes[0].ask("POST", f"{SHOP}/proposal", proposal=proposed["proposal"]) == {"values": {"OTHER": "2"}}
    with raises_kind(catalogue.NO_SECRET_PROPOSAL):
        await nodes[0].ask("POST", f"{SHOP}/proposal", proposal=proposed["proposal"])


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ({"KEY=hunter2": "x"}, catalogue.NOT_A_SECRET_NAME),
        ({"A\nB": "hunter2"}, catalogue.NOT_A_SECRET_NAME),
        ({"": "hunter2"}, catalogue.NOT_A_SECRET_NAME),
        ({"PORT": "hunter2"}, catalogue.SECRET_NAME_RESERVED),
        ({"KEY": "hunter2\0"}, catalogue.SECRET_NOT_TEXT),
        ({"KEY": "hunter2\U0001ffff"}, catalogue.SECRET_NOT_TEXT),
        ({"KEY": ["hunter2"]}, catalogue.SECRET_NOT_TEXT),
        ({"KEY": "hunter2" * 20_000}, catalogue.SECRETS_TOO_LARGE),
        ({"ABSENT": None}, catalogue.NO_SUCH_SECRET),
    ],
    ids=lambda value: ascii(value)[:24] if isinstance(value, dict) else "",
)
async def test_what_would_not_reach_a_process_is_refused_and_not_quoted(nodes, values, kind):
    with raises_kind(kind) as raised:
        await nodes[0].ask("PUT", f"{SHOP}/proposal", values=values)

    assert "hunter2" not in str(raised.value)


def test_lists_merge_alike_in_any_order_although_a_clock_is_behind():
    first = changed_entries({}, "shop", {"A": "1", "B": "1"}, 100) | changed_entries({}, "chat", {"A": "c"}, 1)
    unseen = changed_entries({}, "shop", {"C": "1"}, 99)
    removal = removal_of(first, "shop", 5)
    again = changed_entries(removal, "shop", {"B": "2"}, 6)
    rival = {key: replace(secret, value="3") for key, secret in again.items()}

    for lists in permutations([first, unseen, removal, again, rival]):
        merged = application_secrets.parse(application_secrets.render(reduce(application_secrets.merged, lists)))
        assert (values_of(merged, "shop"), values_of(merged, "chat")) == ({"B": "3"}, {"A": "c"})
