# SPDX-License-Identifier: Apache-2.0
"""What farmd reads in the three firewalls, and which rules it adds. tests/servers/test_firewall.py runs them."""

import json
import socket
import subprocess
from ipaddress import ip_address, ip_interface, ip_network
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.host import FIREWALL_FAILED
from farmd.host.firewall import cards, control, firewalld, needs, nftables, ufw
from farmd.host.firewall.openings import ANYONE, Opening, is_settled
from farmd.host.net import addresses
from farmd.interfaces.cli.cluster import firewall as cli
from tests.unit.namespaces import Namespace


def tcp(port: int, source: str = ANYONE[4], interface: str = "eth0") -> Opening:
    return Opening("tcp", port, port, source, interface, "")


def unsettled(openings, rules) -> list[Opening]:
    return [one for one in openings if not is_settled(one, rules)]


UFW = """\
Status: active
Default: deny (incoming), allow (outgoing), disabled (routed)

To                         Action      From
--                         ------      ----
22/tcp                     LIMIT IN    Anywhere
80,443/tcp (Nginx Full)    ALLOW IN    Anywhere
8000:8010/tcp              ALLOW IN    Anywhere
5432/tcp                   ALLOW IN    10.1.0.0/16                # applications
4807/tcp                   ALLOW IN    10.1.0.0/16
Anywhere                   ALLOW IN    10.9.0.0/24
25/tcp                     DENY IN     Anywhere
53/udp                     ALLOW IN    Anywhere
Anywhere on eth1           ALLOW IN    Anywhere
81/tcp on wg+              ALLOW IN    Anywhere
82/tcp (v6) on wg0         ALLOW IN    Anywhere (v6)
22/tcp (v6)                LIMIT IN    Anywhere (v6)
"""


def test_ufw_lacks_only_what_has_no_rule() -> None:
    settled = [tcp(22), tcp(443), tcp(8005), tcp(4807, "10.1.2.0/24"), tcp(4808, "10.9.0.7/32"), tcp(22, ANYONE[6])]
    closed = [tcp(25), tcp(53), tcp(81), tcp(4807, "10.2.0.0/24"), tcp(80, ANYONE[6])]
    assert unsettled([*settled, *closed], list(ufw.allowed(UFW, "eth0"))) == closed


def test_a_port_that_a_person_opened_for_some_clients_is_not_opened_for_all() -> None:
    assert unsettled([tcp(5432)], list(ufw.allowed(UFW, "eth0"))) == []


def test_a_rule_of_ufw_counts_only_on_its_card() -> None:
    wanted = [tcp(25, interface="eth1"), tcp(81, interface="wg0"), tcp(82, ANYONE[6], "wg0"), tcp(82, interface="wg0")]
    assert [is_settled(one, ufw.allowed(UFW, one.interface)) for one in wanted] == [True, True, True, False]
    assert ufw.Ufw().commands(tcp(25))[0][:5] == ["ufw", "allow", "in", "on", "eth0"]


ZONES = """\
internal (active)
  target: default
  interfaces: eth1
  sources: 10.5.0.0/16 ipset:office
  services:
  ports:
  rich rules:

public (default, active)
  target: default
  interfaces:
  sources:
  services: http
  ports: 8000-8010/tcp
  rich rules:
\trule family="ipv4" source address="10.1.0.0/16" port port="4807" protocol="tcp" accept
\trule family="ipv4" source NOT address="10.2.0.0/16" port port="4808" protocol="tcp" accept
\trule family="ipv4" source address="10.1.0.0/16" port port="25" protocol="tcp" reject

trusted
  target: ACCEPT
"""


def test_firewalld_gets_a_rule_in_the_zone_that_judges_the_packets() -> None:
    zones = firewalld.parse(ZONES)
    openings = (tcp(1, "10.5.1.0/24"), tcp(1, interface="eth1"), tcp(1))
    assert [firewalld.zone_for(one, zones, "public") for one in openings] == ["internal", "internal", "public"]


def test_firewalld_lacks_only_what_has_no_rule() -> None:
    zones, closed = firewalld.parse(ZONES), [tcp(25), tcp(4807, "10.2.0.0/24"), tcp(4808, "10.2.0.0/24")]
    rules = list(firewalld.allowed(zones["public"], {"http": ["80/tcp"]}.__getitem__))
    assert unsettled([tcp(80), tcp(8001), tcp(4807, "10.1.1.0/24"), *closed], rules) == closed
    assert unsettled(closed, list(firewalld.allowed(zones["trusted"], list))) == []


def test_firewalld_names_the_destination_where_cards_share_a_zone(monkeypatch) -> None:
    rule = 'rule family="ipv4" destination address="10.0.0.0/24" port port="5432" protocol="tcp" accept'
    zones = ZONES.replace("services: http", f"services:\n\t{rule}")
    monkeypatch.setattr(firewalld, "run", lambda argv: zones if "--list-all-zones" in argv else "public")
    monkeypatch.setattr(cards, "networks", lambda: {f"eth{n}": [ip_network(f"10.{n}.0.0/24")] for n in range(3)})
    firewall = firewalld.Firewalld()
    shared, alone, other = (tcp(5432, interface=f"eth{n}") for n in range(3))
    assert {words[-1] for words in firewall.commands(shared)} == {f"--add-rich-rule={rule}"}
    assert {words[-1] for words in firewall.commands(alone)} == {"--add-port=5432/tcp"}
    assert firewall.closed([shared, alone, other]) == [alone, other]


RULESET = """
table inet filter {
    set web { type inet_service; elements = { 80, 443 } }
    chain ours { tcp dport 4807 accept; }
    chain banned { drop; }
    chain input {
        type filter hook input priority filter; policy drop;
        ct state invalid drop
        ip saddr 10.66.0.0/16 jump banned
        iif lo accept
        iif lo tcp dport 25 accept
        tcp dport @web accept
        tcp dport 8000-8010 accept
        ip saddr { 10.1.0.0/16, 10.3.0.1 } jump ours
    }
}
table ip second { chain in { type filter hook input priority 10; tcp dport 80 accept; counter reject; }; }
table inet open { chain input { type filter hook input priority 20; tcp dport 23 drop; }; }
table ip filter { chain INPUT { type filter hook input priority 30; policy drop; }; }
"""


def chains_of(rules: str) -> list[nftables.InputChain]:
    """As nft itself reads them, in a network namespace of its own."""
    command = ["unshare", "--net", "sh", "-c", "nft -f - && nft --json list ruleset"]
    text = subprocess.run(command, input=rules, capture_output=True, text=True, check=True).stdout
    assert json.loads(text)
    return nftables.Ruleset(text).input_chains("eth0")


@pytest.mark.root
def test_nftables_gets_a_rule_in_each_chain_that_drops_by_default() -> None:
    first, second = chains_of(RULESET)
    closed = [tcp(25), tcp(4807, "10.2.0.0/24")]
    wanted = [tcp(443), tcp(8003), tcp(4807, "10.1.1.0/24"), tcp(4807, "10.3.0.1/32"), *closed]
    assert [one for one in wanted if first.lacks(one)] == closed
    assert [second.lacks(one) for one in (tcp(80), tcp(443), tcp(443, ANYONE[6]))] == [False, True, False]
    assert (first.rule(tcp(25)).split()[0], second.rule(tcp(25)).split()[0]) == ("add", "insert")


@pytest.mark.root
def test_the_file_of_rules_loads_even_if_its_chain_is_gone() -> None:
    rules = [(chain, chain.rule(tcp(25))) for chain in chains_of(RULESET)]
    text = nftables.with_rules("", rules)
    assert nftables.with_rules(text, rules) == text
    assert [chain.lacks(tcp(25)) for chain in chains_of(RULESET + text)] == [False, False]
    assert chains_of(text) == []


@pytest.fixture
def two_cards():
    """A server, and a neighbour on its private and on its public card."""
    with Namespace() as server, Namespace() as inner, Namespace() as outer:
        for card, other, net in (("private", inner, "192.0.2"), ("public", outer, "198.51.100")):
            server.wire(card, other, "eth0")
            server.ip(f"addr add {net}.11/24 dev {card}")
            other.ip(f"addr add {net}.50/24 dev eth0")
        server.ip("route add default via 198.51.100.50")
        yield server, inner, outer


@pytest.mark.root
@pytest.mark.parametrize(
    ("rule", "is_closed"),
    [
        ('iifname { "lo", "private" } accept', False),
        ('iifname "priv*" counter accept', False),
        ('iif != "public" accept', False),
        ('iifname vmap { "private" : jump trusted, "other" : drop }', False),
        ("iifname vmap @cards", False),
        ('iifname "other" tcp dport 5432 accept', True),
        ('iifname "private" ct state established accept', True),
        ('iifname "private" drop', True),
    ],
)
def test_nftables_opens_nothing_on_the_public_card(two_cards, rule, is_closed, tmp_path, monkeypatch) -> None:
    server, inner, outer = two_cards
    monkeypatch.setattr(control, "find", nftables.Nftables)
    monkeypatch.setattr(nftables, "RULES", tmp_path / "rules.nft")
    monkeypatch.setattr(nftables, "_boot_file", lambda: None)
    rules = f"""table inet filter {{
        map cards {{ type ifname : verdict; elements = {{ "private" : accept }}; }}
        chain trusted {{ accept; }}
        chain input {{ type filter hook input priority 0; {rule}; reject; }}
    }}"""
    server.run(subprocess.run, ["nft", "-f", "-"], input=rules, text=True, check=True)
    wanted = [tcp(5432, interface="private")]
    assert server.run(control.examine, wanted, opens=True)["opened"] is is_closed
    assert server.run(control.examine, wanted)["closed"] == []
    with server.run(socket.create_server, ("", 5432)):
        inner.run(socket.create_connection, ("192.0.2.11", 5432), 10).close()
        with pytest.raises(ConnectionRefusedError):
            outer.run(socket.create_connection, ("198.51.100.11", 5432), 10)


@pytest.mark.root
def test_clients_come_by_the_card_of_their_vip_and_others_by_their_route(two_cards) -> None:
    server, _, _ = two_cards
    nodes = [Mock(addresses=[ip_address(f"192.0.2.{last}")]) for last in (11, 12)]
    config = Mock(interfaces=("private", "public"), me=nodes[0], nodes=nodes, members=nodes)

    def ways(function, *arguments) -> set[tuple[str, str]]:
        return {(one.interface, one.source) for one in server.run(function, *arguments)}

    service = (needs.for_clients, config, "tcp", range(80, 81), 4)
    assert ways(*service, ip_address("192.0.2.100")) == {("private", ANYONE[4])}
    assert ways(*service, ip_address("198.51.100.100")) == {("public", ANYONE[4]), ("private", "192.0.2.12/32")}
    assert ways(*service, ip_address("203.0.113.1")) == {("public", ANYONE[4]), ("private", ANYONE[4])}
    joining = ways(needs.to_join, ip_address("192.0.2.11"), [ip_network("203.0.113.7")], 4804)
    assert joining == {("private", "192.0.2.0/24"), ("public", "203.0.113.7/32")}


def test_the_clusters_ports_are_for_the_own_network_and_for_members_outside_of_it(monkeypatch) -> None:
    monkeypatch.setattr(addresses, "with_networks", lambda: [(ip_interface("10.1.1.5/24"), 2)])
    monkeypatch.setattr(cards, "of_source", lambda *_: ["eth0"])
    found = needs.to_join(ip_address("10.1.1.5"), [ip_network("10.1.1.6"), ip_network("10.7.0.1")], 4804)
    assert {(one.source, one.first) for one in found} == {
        (source, port) for source in ("10.1.1.0/24", "10.7.0.1/32") for port in (4804, 4807, 4808, 4809)
    }


@pytest.mark.parametrize(("yes", "calls"), [(False, [False]), (True, [True])])
def test_a_script_opens_ports_only_with_yes_and_is_never_asked(yes, calls, monkeypatch, capsys) -> None:
    monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: False))
    examine = Mock(return_value={"firewall": "ufw", "closed": ["TCP 80"], "remark": ""})
    broken = Mock(side_effect=FIREWALL_FAILED.error(program="ufw", why="it is broken"))
    assert cli.offer_to_open({"node1": examine, "node2": broken}, yes=yes) is yes
    assert [call.args[0] for call in examine.call_args_list] == calls
    said = capsys.readouterr().err
    assert ("TCP 80" in said, "it is broken" in said, "they stay closed" in said) == (True, True, not yes)
