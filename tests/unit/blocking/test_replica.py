# SPDX-License-Identifier: Apache-2.0
"""Nodes agree on the block list whatever the order of their news, and keep it on their disks."""

import random
from dataclasses import replace

import pytest

from farmd.base.errors import ConfigError
from farmd.blocking import replica as replica_module
from farmd.blocking.ledger import FOR_GOOD, REMEMBERED_NS, BlockChange, BlockLedger
from farmd.blocking.replica import BlockReplica
from farmd.config.farm.values import Delivery
from farmd.config.network_list import read_networks
from farmd.findings.catalogue.blocking import TOO_MANY_BLOCKS
from farmd.model.networks import network_text, pack_network
from tests.raising import raises_kind
from tests.unit import farms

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


@pytest.mark.parametrize("seed", range(5))
def test_after_any_commands_restarts_and_exchanges_the_last_command_counts_everywhere(start, seed, monkeypatch):
    monkeypatch.setattr(replica_module, "_PAGE_CHANGES", 2)
    draw = random.Random(seed)
    replicas = [start(number) for number in range(3)]
    expected = set()
    for _ in range(60):
        node, other = draw.sample(range(3), 2)
        named = set(draw.sample(NETWORKS, draw.randint(1, 2)))
        match draw.randrange(4):
            case 0:
                replicas[node].block(named, "ann", draw.choice([None, 3600]))
                expected |= named
            case 1:
                replicas[node].unblock(named, "ann")
                expected -= named
            case 2:
                fetch(replicas, node, other)
            case 3:
                replicas[node].save()
                before, replicas[node] = replicas[node].blocks(), start(node)
                assert replicas[node].blocks() == before

    for taker, giver in ((1, 0), (2, 1), (1, 2), (0, 1)):
        fetch(replicas, taker, giver)
    assert [listed(replica) for replica in replicas] == [expected] * 3


def test_a_node_with_a_damaged_file_gets_the_list_from_a_peer(start, tmp_path):
    replicas = [start(0), start(1)]
    replicas[0].block(set(NETWORKS), "ann", None)
    fetch(replicas, 1, 0)
    (tmp_path / "0/blocks.sqlite").write_bytes(b"?" * 8192)

    replicas[0] = start(0)
    fetch(replicas, 0, 1)
    replicas[0].save()

    assert listed(start(0)) == set(NETWORKS)


def test_a_command_past_the_limit_changes_nothing(start, monkeypatch):
    monkeypatch.setattr(replica_module, "MAX_BLOCKED", 2)
    replica = start(0)
    replica.block(set(NETWORKS[:2]), "ann", None)
    with raises_kind(TOO_MANY_BLOCKS):
        replica.block(set(NETWORKS[1:3]), "ann", None)
    assert listed(replica) == set(NETWORKS[:2])


def test_an_ended_block_overrules_an_older_one_from_a_clock_that_is_ahead_until_it_is_forgotten():
    ledger = BlockLedger()
    ledger.merge(BlockChange(900, "b", "bob", FOR_GOOD, set(NETWORKS[:2])), 100)
    ledger.order(NETWORKS[:1], "a", "ann", until_ns=200, now_ns=100)
    assert (ledger.expire(199), ledger.blocked) == (200, set(NETWORKS[:2]))

    ledger.expire(200)
    ledger.merge(BlockChange(900, "b", "bob", FOR_GOOD, set(NETWORKS[:2])), 300)
    assert ledger.block_of(NETWORKS[0])[0] == NETWORKS[1]

    ledger.expire(1000 + REMEMBERED_NS)
    assert [change.by for change in ledger.changes.values()] == ["bob"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_list_is_read_as_people_save_it(tmp_path, encoding):
    lines = ["; Liste für heute", "", " 192.0.2.9/24 ; SBL1", '"2001:DB8::1",', "::ffff:192.0.2.7\t# bot"]
    (file := tmp_path / "list").write_bytes("\r\n".join(lines).encode(encoding))
    read = [network_text(pack_network(entry)) for entry in read_networks(file)]
    assert read == ["192.0.2.0/24", "2001:db8::1", "192.0.2.7"]


@pytest.mark.parametrize(
    "bad", ["192.0.2", "010.0.0.1", "192.0.2.0/33", "0.0.0.0/0", "bot.example", "::1 ::2", "::1;::2"]
)
def test_a_bad_line_is_named(tmp_path, bad):
    (file := tmp_path / "list").write_text(f"192.0.2.1\n{bad}\n")
    with pytest.raises(ConfigError) as raised:
        read_networks(file)
    assert [problem.line for problem in raised.value.problems] == [2]
