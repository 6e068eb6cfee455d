# SPDX-License-Identifier: Apache-2.0
"""What a request blocks, what it leaves out, and when it changes nothing."""

import random
from dataclasses import replace
from ipaddress import IPv4Network, ip_network

import pytest

from farmd.base.findings.catalogue import blocking as catalogue
from farmd.cluster.blocking.command import BlockBody, carry_out, checked
from farmd.cluster.blocking.replica import BlockReplica
from farmd.cluster.blocking.screening import SparedNetworks
from farmd.config.farm.values import Delivery
from farmd.config.module.values import ModuleConfig, ProxySettings
from farmd.model.network.networks import network_text, pack_network
from farmd.model.refusals import ConnectionLimits, SparedKind
from tests.raising import raises_kind, raises_variant
from tests.unit import farms

BOT = "203.0.113.7"
HUNDRED = [f"198.18.0.{number}" for number in range(100)]


class Node:
    """A node behind the CDN 192.0.2.0/25, whose office is 192.0.2.128/25. Its delivery has no filter."""

    def __init__(self, folder):
        proxy = ModuleConfig("proxy", folder, proxy=ProxySettings("shop", 8000, trusted_proxies=("192.0.2.0/25",)))
        self.config = replace(
            farms.config(),
            state_dir=folder,
            delivery=Delivery.EXTERNAL,
            modules=(proxy,),
            client_limits=(("web", ConnectionLimits(connections=9, exempt=("192.0.2.128/25",))),),
        )
        self.replica = BlockReplica(self.config)

    def ask(self, *networks, by="ann", **fields):
        return carry_out(checked(BlockBody(list(networks), **fields), by, self.config, self.replica), self.replica)

    def refuses(self, client):
        return self.replica.block_of(pack_network(client)) is not None

    def entries(self):
        return sorted(network for block in self.replica.blocks() for network in block["networks"])


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_no_jail_bans_a_trusted_proxy_and_a_person_who_blocks_one_is_warned(node):
    with raises_kind(catalogue.JAIL_BANS_PROXY):
        node.ask("192.0.2.9", jail="nginx")
    assert node.entries() == []
    assert "trusted" not in node.ask(BOT, jail="nginx")["text"]
    assert "trusted proxy at 192.0.2.9" in node.ask("192.0.2.9")["text"]
    assert "trusted proxy at 192.0.2.0/25" in node.ask("192.0.2.0/24")["text"]
    assert node.refuses("192.0.2.9")


def test_a_file_blocks_none_of_the_sites_own_networks_and_each_is_named(node):
    node.replica.own_networks = frozenset({pack_network("198.51.100.0/28")})
    peer = Node(node.config.state_dir)
    peer.replica.own_networks = frozenset({pack_network("2001:db8:1::/64")})
    node.replica.merge("node2", peer.replica.page_after(0))
    spared = {
        "0.0.0.0/8": "reserved",
        "10.0.0.0/8": "private",
        "192.0.2.9": "trusted-proxy",
        "192.0.2.200": "exempt",
        "192.168.7.0/24": "private",
        "198.51.100.0/24": "nodes",
        "224.0.0.0/3": "reserved",
        "2001:db8:1::9": "nodes",
        "fd00::/8": "private",
    }

    result = node.ask("10.1.2.3", file_entries=[*spared, BOT])

    assert {overlap["entry"]: overlap["reason"] for overlap in result["left_out"]} == spared
    rest = ["198.51.100.128/25", "198.51.100.16/28", "198.51.100.32/27", "198.51.100.64/26"]
    assert node.entries() == ["10.1.2.3", *rest, BOT]
    node.ask(file_entries=[*spared, BOT, "10.1.2.3"], remove=True)
    assert node.entries() == []


@pytest.mark.parametrize("seed", range(5))
def test_what_remains_of_entries_is_all_of_their_addresses_but_the_spared_ones(seed):
    draw = random.Random(seed)

    def networks(count, widest):
        return {
            IPv4Network((0xC6120000 + draw.randrange(1024), draw.randint(widest, 32)), strict=False)
            for _ in range(count)
        }

    entries, own = networks(12, 23), networks(8, 25)
    spared = SparedNetworks({pack_network(str(network)): SparedKind.NODES for network in own})
    packed = {pack_network(str(network)) for network in entries}

    overlaps = spared.overlaps(packed)
    remaining = packed - {overlap.entry for overlap in overlaps} | spared.remainders(overlaps)

    addresses = {address for entry in entries for address in entry} - {address for net in own for address in net}
    assert {address for network in remaining for address in ip_network(network_text(network))} == addresses


@pytest.mark.parametrize("wide", ["198.51.100.0/2", "64.0.0.0/7", "2001:db8::/3", "2001:db8::1/12"])
def test_a_very_wide_entry_of_a_file_needs_consent_and_still_spares_the_site(node, wide):
    with raises_kind(catalogue.VERY_WIDE_BLOCK, entries=wide):
        node.ask(file_entries=[BOT, "64.0.0.0/8", "2a00::/16", wide])
    assert node.entries() == []

    node.ask(file_entries=[wide], force=True)
    assert (node.refuses(wide.partition("/")[0]), node.refuses("192.168.0.9")) == (True, False)


def test_a_very_wide_network_that_a_person_types_needs_consent_only_if_it_looks_mistyped(node):
    with raises_kind(catalogue.VERY_WIDE_BLOCK):
        node.ask("198.51.100.0/2")
    assert node.ask("192.0.0.0/2")["text"].startswith("192.0.0.0/2 is blocked. ")


def test_a_list_replaces_its_earlier_version_and_leaves_other_sources_alone(node):
    node.ask(HUNDRED[0])
    node.ask(file_entries=HUNDRED[1:2], name="other")
    node.ask(file_entries=HUNDRED, name="drop")

    result = node.ask(file_entries=[*HUNDRED[3:], BOT], name="drop")

    assert (result["count"], result["dropped"], result["total"]) == (98, 3, 100)
    assert [node.refuses(client) for client in (*HUNDRED[:4], BOT)] == [True, True, False, True, True]
    assert node.ask(name="drop", remove=True)["count"] == 98
    assert node.entries() == HUNDRED[:2]


@pytest.mark.parametrize(
    ("download", "refusal"),
    [
        ({"file_entries": []}, catalogue.LIST_EMPTY),
        ({"file_entries": [], "force": True}, catalogue.LIST_EMPTY),
        ({"file_entries": ["127.0.0.1"]}, catalogue.LIST_EMPTY),
        ({"file_entries": HUNDRED[:49]}, catalogue.LIST_SHRINKS),
        ({"file_entries": [*HUNDRED[:99], "198.18.0.9"], "lacks_line_end": True}, catalogue.LIST_LACKS_LINE_END),
    ],
)
def test_an_empty_or_cut_off_download_changes_nothing(node, download, refusal):
    node.ask(file_entries=HUNDRED, name="drop")
    before = node.replica.blocks()
    with raises_variant(refusal, name="drop"):
        node.ask(name="drop", **download)
    assert node.replica.blocks() == before


def test_a_list_whose_publisher_never_ends_the_last_line_is_followed_also_after_a_restart(node, tmp_path):
    node.ask(file_entries=HUNDRED, name="cdn", lacks_line_end=True)
    node.replica.save()
    assert Node(tmp_path).ask(file_entries=HUNDRED[:90], name="cdn", lacks_line_end=True)["dropped"] == 10


def test_a_list_may_shrink_with_consent(node):
    node.ask(file_entries=HUNDRED, name="drop")
    assert node.ask(file_entries=HUNDRED[:2], name="drop", force=True)["total"] == 2


def test_a_jails_unban_names_the_sources_that_remain_and_a_persons_removal_ends_all(node):
    node.ask(BOT, jail="recidive", for_seconds=604800)
    node.ask(BOT, jail="web", for_seconds=30)
    node.ask(file_entries=[BOT], name="drop")

    text = node.ask(BOT, jail="web", remove=True)["text"]

    assert text == f"{BOT} is still blocked, by the list drop and by the jail recidive on node1"
    assert (node.ask(BOT, remove=True, by="bob")["text"], node.refuses(BOT)) == (f"{BOT} is unblocked", False)


def test_an_allowed_client_passes_whatever_comes_later_until_that_is_ended(node):
    node.ask(file_entries=["203.0.113.0/24"], name="drop")
    assert f"`farmctl block --allow {BOT}`" in node.ask(BOT, remove=True)["text"]

    node.ask(BOT, allow=True)
    node.ask(file_entries=["203.0.113.0/24", BOT], name="drop")
    node.ask(BOT, remove=True)
    assert "passes" in node.ask(BOT, jail="web")["text"]
    assert (node.refuses(BOT), node.refuses("203.0.113.8")) == (False, True)

    assert "still blocked" in node.ask(BOT, allow=True, remove=True)["text"]
    assert node.refuses(BOT)


@pytest.mark.parametrize(
    "fields", [{"jail": ""}, {"jail": "a\nb"}, {"name": "drop"}, {"jail": "web", "allow": True}, {"jail": "x" * 101}]
)
def test_a_request_with_an_unclear_source_changes_nothing(node, fields):
    with raises_kind(catalogue.BLOCK_USAGE):
        node.ask(BOT, **fields)
    assert node.entries() == []
