# SPDX-License-Identifier: Apache-2.0
"""What a server needs to join a cluster: token, certificates, the text of farm.toml, and being heard."""

from __future__ import annotations

import socket
import ssl
import time
from dataclasses import replace
from email.utils import formatdate
from ipaddress import ip_address, ip_interface
from unittest.mock import Mock

import pytest

from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.founding import (
    ADDRESS_RESERVED,
    API_PORT_SILENT,
    CLOCKS_DIFFER,
    JOIN_TIMED_OUT,
    NO_MEMBER_IN_FILE,
    PEER_CERTIFICATE_REJECTED,
    TOKEN_MISTYPED,
)
from farmd.base.findings.catalogue.host import JOIN_TCP_CLOSED, JOIN_UDP_CLOSED
from farmd.base.findings.catalogue.member_commands import ALREADY_A_MEMBER
from farmd.config.farm.values import Profile
from farmd.config.store_url import cluster_store_url
from farmd.control.joining import caller, certificates, echo, farm_text, founding
from farmd.control.joining.caller import RemoteServer
from farmd.control.joining.farm_text import NewMember
from farmd.control.joining.token import JoinToken, fingerprint
from farmd.control.revisions.files import ClusterFiles, shared
from farmd.daemon.changes.edits import rolled_back_files
from farmd.daemon.membership.join import newcomer
from farmd.model.cluster.nodes import Role
from tests.raising import assert_kind, raises_kind, raises_variant
from tests.unit.control.joining.ports import ports
from tests.unit.farms import parse

FIRST = NewMember("node1", 0, "192.0.2.11")
SECOND = NewMember("node2", 1, "192.0.2.12")
THIRD = NewMember("node3", 2, "192.0.2.13")
VIP = ip_address("192.0.2.100")


def test_a_token_survives_being_copied_by_hand() -> None:
    token = JoinToken.new("authority")

    assert JoinToken.parse(token.render().lower().replace("-", "")) == token
    assert token.authority == fingerprint("authority")
    assert token.secret.hex() not in repr(token)


@pytest.mark.parametrize("text", ["", "PIKH7", "1" * 40, "PIKH7-GYJ6U-4RN4Q-OPI4T-UOJRT-WYNYL-2TDBZ-LJV"])
def test_half_a_token_is_refused(text: str) -> None:
    with raises_kind(TOKEN_MISTYPED):
        JoinToken.parse(text)


def test_a_first_farm_toml_is_valid_and_says_what_was_asked() -> None:
    config = parse(farm_text.first("web", FIRST, VIP, ports("443"), None))

    assert (config.vips, config.rules[0].port, config.me.name) == ((VIP,), 443, "node1")
    assert config.profile is Profile.EXCLUSIVE


@pytest.mark.parametrize(
    ("given", "served"), [((), []), (("53", "53/UDP", "30000-30099"), ["53/tcp", "53/udp", "30000-30099/tcp"])]
)
def test_a_first_farm_toml_has_a_rule_for_each_port(given, served) -> None:
    config = parse(farm_text.first("web", FIRST, VIP, ports(*given), None))

    assert [rule.served_at for rule in config.rules] == [f"{VIP}:{one}" for one in served]


def test_two_servers_go_on_alone_if_there_is_a_gateway_to_ask_and_three_never_do() -> None:
    one = farm_text.first("web", FIRST, VIP, ports("80"), ip_address("192.0.2.1"))
    two = farm_text.with_member(one, SECOND)
    three = farm_text.with_member(two, THIRD)
    with_witness = farm_text.with_member(one, replace(SECOND, is_witness=True))
    without_gateway = farm_text.with_member(farm_text.first("web", FIRST, VIP, ports("80"), None), SECOND)

    profiles = [parse(text).profile for text in (two, three, with_witness, without_gateway)]
    assert profiles == [Profile.AVAILABLE, *[Profile.EXCLUSIVE] * 3]
    assert [member.role for member in parse(with_witness).members] == [Role.NODE, Role.WITNESS]
    assert [member.name for member in parse(three).members] == ["node1", "node2", "node3"]


def test_what_people_wrote_stays_and_what_is_one_servers_own_does_not_travel() -> None:
    text = (
        farm_text.first("web", FIRST, VIP, ports("80"), None) + '\n# ours\n[node]\ninterfaces = ["eth7"]\n\n[metrics]\n'
    )

    assert "# ours" in farm_text.with_member(text, SECOND)
    assert "eth7" not in shared(text)
    assert "[metrics]" in shared(text)


def test_a_servers_certificate_is_its_authoritys_and_for_its_address() -> None:
    from cryptography import x509

    authority, key = certificates.make_authority("web")
    server = x509.load_pem_x509_certificate(certificates.make_server(authority, key, "node1", "192.0.2.11")[0].encode())

    server.verify_directly_issued_by(x509.load_pem_x509_certificate(authority.encode()))
    names = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.IPAddress) == [ip_address("192.0.2.11")]


def test_who_answers_is_heard_and_who_does_not_is_refused(monkeypatch) -> None:
    here = "127.0.0.1"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free, socket.socket() as api:
        free.bind((here, 0))
        api.bind((here, 0))
        ports = free.getsockname()[1], api.getsockname()[1]

        with raises_kind(JOIN_TCP_CLOSED, port=ports[1]):
            echo.check(here, here, *ports, b"nonce")
        api.listen()
        with raises_kind(JOIN_UDP_CLOSED, port=ports[0], size=1400), monkeypatch.context() as hurried:
            hurried.setattr(echo, "_TRIES", 1)
            echo.check(here, here, *ports, b"nonce")
    with echo.answering(here, *ports):
        echo.check(here, here, *ports, b"nonce")


def test_a_join_that_was_cut_short_can_be_done_again_and_nobody_else_takes_the_name() -> None:
    one = farm_text.first("web", FIRST, VIP, ports("80"), None)
    config = parse(farm_text.with_member(farm_text.with_member(one, SECOND), THIRD))

    assert newcomer(config, replace(SECOND, number=0), None) == SECOND
    assert newcomer(config, NewMember("node4", 0, "192.0.2.14"), None).number == 3
    for name, address in (("node2", "192.0.2.14"), ("node4", "192.0.2.12")):
        with raises_kind(ALREADY_A_MEMBER):
            newcomer(config, NewMember(name, 0, address), None)


@pytest.mark.parametrize("off_s", [-90_000, 4000])
def test_differing_clocks_are_reported_before_a_certificate_fails(monkeypatch: pytest.MonkeyPatch, off_s: int) -> None:
    date = formatdate(time.time() + off_s, usegmt=True)
    monkeypatch.setattr(caller, "ask_authority", lambda *_: ("authority", date))
    with raises_kind(CLOCKS_DIFFER, address="192.0.2.11"):
        caller.authority_of("192.0.2.11", JoinToken.new("authority"))


def test_without_its_last_table_the_file_is_as_it_will_be_read_back() -> None:
    """Else it comes back from the disk as an edit that nobody made, and bars each other change."""
    one = farm_text.first("web", FIRST, VIP, ports("80"), ip_address("192.0.2.1"))
    left = farm_text.without_member(farm_text.with_member(farm_text.with_member(one, SECOND), THIRD), "node3")
    assert shared(left) == left


def test_servers_come_and_go_and_comments_stay() -> None:
    one = farm_text.first("web", FIRST, VIP, ports("80"), ip_address("192.0.2.1"))
    three = farm_text.with_member(farm_text.with_member(one, SECOND), THIRD) + "\n# ours\n[metrics]\n"

    two = farm_text.without_member(three, "node3")
    moved = farm_text.with_address(two, "node2", "192.0.2.99")

    assert [member.name for member in parse(two).members] == ["node1", "node2"]
    voting = three.replace("[farm]\n", '[farm]\nvoters = ["node1", "node2", "node3"]\n')
    assert parse(farm_text.without_member(voting, "node3")).voters == {0, 1}
    assert parse(two).profile is Profile.AVAILABLE
    assert "# ours\n[metrics]" in two
    assert [str(member.addresses[0]) for member in parse(moved).members] == ["192.0.2.11", "192.0.2.99"]
    with raises_kind(NO_MEMBER_IN_FILE, name="node3"):
        farm_text.without_member(two, "node3")


def test_an_older_file_keeps_the_servers_of_now() -> None:
    one = farm_text.first("web", FIRST, VIP, ports("80"), None)
    older = farm_text.with_member(one, SECOND).replace("port = 80", "port = 81")
    now = farm_text.with_member(farm_text.with_address(one, "node1", "192.0.2.99"), THIRD)
    weighed = older.replace('name = "node2"', 'name = "node2"\nweight = 50')

    back = parse(rolled_back_files(1, ClusterFiles(older, {}), ClusterFiles(now, {}))[0].farm_toml)

    assert [rule.port for rule in back.rules] == [81]
    assert back.members == parse(now).members
    assert farm_text.with_servers_of(weighed, older) == weighed


def test_clusters_that_use_one_store_never_meet_there() -> None:
    """They may even have the same name."""
    store = "https://s3.example/votes"
    first, second = cluster_store_url(store, ""), cluster_store_url(f"{store}/", "")
    assert first != second
    assert first.startswith(f"{store}/farmd-")
    assert cluster_store_url(store, first) == cluster_store_url(first, first) == first
    assert cluster_store_url(store, store) == store, "by an earlier version"
    assert cluster_store_url(store, f"{store}2") != f"{store}2"
    with pytest.raises(BadRequest):
        cluster_store_url("https://s3.example", "")


def test_the_tiebreaker_makes_two_servers_exclusive() -> None:
    one = farm_text.first("web", FIRST, VIP, ports("80"), ip_address("192.0.2.1"))
    two = farm_text.with_tiebreaker(farm_text.with_member(one, SECOND), "etcd://192.0.2.5:2379")

    assert parse(two).profile is Profile.EXCLUSIVE
    assert parse(two).tiebreaker == "etcd://192.0.2.5:2379"
    again = farm_text.with_tiebreaker(farm_text.with_tiebreaker(two, "file:/shared"), "")
    assert parse(again).profile is Profile.AVAILABLE
    assert parse(again).tiebreaker == ""


def test_a_certificate_is_renewed_for_another_address_another_authority_and_before_its_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    authority, key = certificates.make_authority("web")
    other, _ = certificates.make_authority("web")
    mine, _ = certificates.make_server(authority, key, "node1", "192.0.2.11")

    assert certificates.is_good(mine, authority, "192.0.2.11")
    assert not certificates.is_good(mine, authority, "192.0.2.12")
    assert not certificates.is_good(mine, other, "192.0.2.11")
    monkeypatch.setattr(certificates, "RENEWED_DAYS", 4000)
    assert not certificates.is_good(mine, authority, "192.0.2.11")


@pytest.mark.parametrize("vip", ["10.77.0.0", "10.77.0.255"])
def test_an_address_that_means_a_whole_network_is_no_vip(vip: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(founding, "_interfaces", lambda: [ip_interface("10.77.0.11/24")])
    assert founding.address_beside(ip_address("10.77.0.100")) == ip_address("10.77.0.11")
    with raises_kind(ADDRESS_RESERVED, address=vip) as caught:
        founding.address_beside(ip_address(vip))
    assert "10.77.0.0/24" in caught.value.values["cause"]


def test_a_certificate_for_another_address_is_not_called_a_closed_port() -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_message = "IP address mismatch"
    assert_kind(caller.unreachable("192.0.2.21", error), PEER_CERTIFICATE_REJECTED, cause="IP address mismatch")
    assert_kind(caller.unreachable("192.0.2.21", ConnectionRefusedError()), API_PORT_SILENT, address="192.0.2.21")


def test_a_server_that_does_not_answer_a_join_is_named(monkeypatch):
    monkeypatch.setattr(RemoteServer, "_exchange", Mock(side_effect=TimeoutError))
    with raises_variant(JOIN_TIMED_OUT, address="192.0.2.1"):
        RemoteServer("192.0.2.1", certificates.make_authority("web")[0]).meet("secret")
