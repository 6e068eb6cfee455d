# SPDX-License-Identifier: Apache-2.0
"""Nodes agree on the block list whatever the order of their news, and keep it on their disks."""

import random
import sqlite3
import time
from base64 import b64encode
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.blocking import TOO_MANY_BLOCKS
from farmd.cluster.blocking import orders
from farmd.cluster.blocking import replica as replica_module
from farmd.cluster.blocking.changes import ALLOWED, EVERY_SOURCE, FOR_GOOD, BlockChange, BlockSource, source_of
from farmd.cluster.blocking.ledger import REMEMBERED_NS, BlockLedger
from farmd.cluster.blocking.orders import BlockOrder
from farmd.cluster.blocking.replica import BlockReplica
from farmd.config.farm.values import Delivery
from farmd.model.network.networks import pack_network
from farmd.model.refusals import SourceKind
from tests.raising import raises_kind
from tests.unit import farms

ANN, BOB = BlockSource(SourceKind.PERSON, "ann"), BlockSource(SourceKind.PERSON, "bob")
DROP = BlockSource(SourceKind.LIST, "drop")
NETWORKS = [pack_network(text) for text in ("192.0.2.7", "192.0.2.0/24", "2001:db8::1", "2001:db8::/32", "::/8")]
MEMBERS = farms.config().members


@pytest.fixture
def start(tmp_path):
    """Starts the replica of a member. Its delivery has no filter."""

    def start(number):
        (folder := tmp_path / str(number)).mkdir(exist_ok=True)
        return BlockReplica(replace(farms.config(), me=MEMBERS[number], state_dir=folder, delivery=Delivery.EXTERNAL))

    return start


def fetch(replicas, taker, giver):
    page = {"has_more": True}
    while page["has_more"]:
        page = replicas[giver].page_after(replicas[taker].serial_of(MEMBERS[giver].name))
        replicas[taker].merge(MEMBERS[giver].name, page)


def listed(replica):
    return {pack_network(text) for block in replica.blocks() for text in block["networks"]}


def holds(replica):
    """Return each pair of a source and a network that it holds."""
    return {
        (source_of(block["source"], block["name"], block["node"], block["by"], False), pack_network(text))
        for block in replica.blocks()
        for text in block["networks"]
    }


@pytest.mark.parametrize("seed", range(20))
def test_after_any_commands_restarts_and_exchanges_each_sources_last_command_counts_everywhere(
    start, seed, monkeypatch
):
    monkeypatch.setattr(replica_module, "_PAGE_CHANGES", 2)
    draw = random.Random(seed)
    replicas = [start(number) for number in range(3)]
    expected = set()
    for _ in range(80):
        node, other = draw.sample(range(3), 2)
        named = set(draw.sample(NETWORKS, draw.randint(1, 2)))
        jails = [BlockSource(SourceKind.JAIL, name, MEMBERS[node].name) for name in ("web", "recidive")]
        match draw.randrange(7):
            case 0 | 1:
                source = draw.choice([ANN, BOB, ALLOWED, *jails])
                replicas[node].block(BlockOrder(source, source.name or "ann", named, draw.choice([None, 3600])))
                expected |= {(source, network) for network in named}
            case 2:
                source = draw.choice([EVERY_SOURCE, ALLOWED, DROP, *jails])
                replicas[node].unblock(BlockOrder(source, "ann", named))
                ended = {holder for holder, _ in expected} - {ALLOWED} if source == EVERY_SOURCE else {source}
                expected -= {(holder, network) for holder in ended for network in named}
            case 3:
                replicas[0].block(BlockOrder(DROP, "cron", named))
                expected = {hold for hold in expected if hold[0] != DROP} | {(DROP, network) for network in named}
            case 4 | 5:
                fetch(replicas, node, other)
            case 6:
                replicas[node].save()
                before, replicas[node] = replicas[node].blocks(), start(node)
                assert replicas[node].blocks() == before

    for taker, giver in ((1, 0), (2, 1), (1, 2), (0, 1)):
        fetch(replicas, taker, giver)
    assert [holds(replica) for replica in replicas] == [expected] * 3
    blocked = {network for source, network in expected if source != ALLOWED}
    assert [replica.count for replica in replicas] == [len(blocked)] * 3


def test_a_network_stays_blocked_until_its_last_source_ends():
    ledger = BlockLedger()
    web, recidive = (BlockSource(SourceKind.JAIL, name, "a") for name in ("web", "recidive"))
    ledger.order(BlockChange(100, "a", "root", 900, {NETWORKS[0]}, recidive))
    ledger.order(BlockChange(110, "a", "root", 200, {NETWORKS[0]}, web))
    ledger.expire(200)
    ledger.order(BlockChange(210, "a", "root", 0, {NETWORKS[0]}, web))
    assert (ledger.expire(899), ledger.blocked) == (900, {NETWORKS[0]})

    ledger.changed.clear()
    ledger.expire(900)
    assert (ledger.blocked, ledger.changed) == (set(), {NETWORKS[0]})


def test_a_file_of_release_43bfc5d9_opens_and_the_peers_are_asked_for_everything_again(start, tmp_path):
    (tmp_path / "0").mkdir()
    with closing(sqlite3.connect(tmp_path / "0/blocks.sqlite")) as database, database:
        database.execute("CREATE TABLE changes (serial INTEGER PRIMARY KEY, at_ns, node, author, until_ns, networks)")
        database.execute("CREATE TABLE peers (name TEXT PRIMARY KEY, serial, addresses)")
        now_ns = 4 * 10**18
        rows = [
            (1, now_ns, "node2", "ann on node1", FOR_GOOD, b"".join(NETWORKS[:2])),
            (2, now_ns + 1, "node1", "bob", 0, NETWORKS[2]),
        ]
        database.executemany("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", rows)
        database.execute("INSERT INTO peers VALUES ('node2', 77, ?)", (NETWORKS[0],))

    replica = start(0)
    assert (holds(replica), replica.serial_of("node2")) == ({(ANN, network) for network in NETWORKS[:2]}, 0)
    assert replica.block_of(NETWORKS[0]) is None  # It is node2's own address.

    removed_before = (now_ns - 1, "node2", "ann", FOR_GOOD, b64encode(NETWORKS[2]).decode())
    replica.merge("node2", {"changes": [removed_before], "serial": 78, "has_more": False, "addresses": ""})
    replica.save()
    assert (listed(start(0)), start(0).serial_of("node2")) == (set(NETWORKS[:2]), 78)


def test_a_node_with_a_damaged_file_gets_the_list_from_a_peer(start, tmp_path):
    replicas = [start(0), start(1)]
    replicas[0].block(BlockOrder(ANN, "ann", set(NETWORKS)))
    fetch(replicas, 1, 0)
    (tmp_path / "0/blocks.sqlite").write_bytes(b"?" * 8192)

    replicas[0] = start(0)
    fetch(replicas, 0, 1)
    replicas[0].save()

    assert listed(start(0)) == set(NETWORKS)


def test_a_command_past_the_limit_changes_nothing(start, monkeypatch):
    monkeypatch.setattr(orders, "MAX_BLOCKED", 2)
    replica = start(0)
    replica.block(BlockOrder(DROP, "ann", set(NETWORKS[:2])))
    with raises_kind(TOO_MANY_BLOCKS):
        replica.block(BlockOrder(ANN, "ann", set(NETWORKS[1:3])))
    assert listed(replica) == set(NETWORKS[:2])

    replica.block(BlockOrder(DROP, "ann", set(NETWORKS[2:4])))  # A list's earlier version makes room.
    assert listed(replica) == set(NETWORKS[2:4])


def test_an_ended_block_overrules_an_older_one_from_a_clock_that_is_ahead_until_it_is_forgotten():
    ledger = BlockLedger()
    ledger.merge(BlockChange(900, "b", "bob", FOR_GOOD, set(NETWORKS[:2]), BOB), 100)
    ledger.order(BlockChange(100, "a", "bob on b", 200, {NETWORKS[0]}, BOB))
    assert (ledger.expire(199), ledger.blocked) == (200, set(NETWORKS[:2]))

    ledger.expire(200)
    ledger.merge(BlockChange(900, "b", "bob", FOR_GOOD, set(NETWORKS[:2]), BOB), 300)
    assert [network for network, _ in ledger.holds_on(NETWORKS[0])] == [NETWORKS[1]]

    ledger.expire(1000 + REMEMBERED_NS)
    assert [change.by for change in ledger.changes.values()] == ["bob"]


@pytest.mark.parametrize("ahead_days", [1, 1000])
def test_blocks_that_a_wrong_clock_has_ended_are_back_when_it_is_right(start, monkeypatch, ahead_days):
    replicas = [start(number) for number in range(2)]
    replicas[0].block(BlockOrder(ANN, "ann", {NETWORKS[0]}, for_s=3600))
    fetch(replicas, 1, 0)
    with monkeypatch.context() as wrong:
        wrong.setattr(replica_module, "time", Mock(time_ns=lambda: time.time_ns() + ahead_days * 86400 * 10**9))
        replicas[1].expire()
        assert replicas[1].count == 0
    replicas[1].expire()
    fetch(replicas, 1, 0)
    assert (replicas[1].count, listed(replicas[1])) == (1, {NETWORKS[0]})
