# SPDX-License-Identifier: Apache-2.0
"""What farmd reads of a real kernel's connection tracking."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.host.net import conntrack, dumps
from farmd.model.network.rules import ClientConnection
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

VIP, OTHERS = ip_address("127.0.0.100"), 500
RULES = "table ip t { chain out { type nat hook output priority -100; tcp dport 80 dnat to 127.0.0.1:9080; }; }"


@pytest.fixture
def crowded() -> Iterator[tuple[Namespace, ClientConnection]]:
    """A host that tracks one connection that NAT passes on, and many datagrams to the same VIP."""
    with Namespace() as host:
        host.run(subprocess.run, ["nft", RULES], check=True)
        with (
            host.run(socket.create_server, ("127.0.0.1", 9080)),
            host.run(socket.create_connection, (str(VIP), 80)) as client,
            host.run(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as flood,
        ):
            for port in range(1000, 1000 + OTHERS):
                flood.sendto(b"", (str(VIP), port))
            address, port = client.getsockname()
            yield host, ClientConnection(ip_address(address), port, VIP, 80)


@pytest.mark.parametrize(("ipvs_tracks", "sent"), [("0", 1), ("1", 1 + OTHERS)])
def test_other_entries_cost_little(
    crowded: tuple[Namespace, ClientConnection],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    ipvs_tracks: str,
    sent: int,
) -> None:
    """The kernel leaves them out. It cannot tell them from those of IPVS; then farmd skips them without parsing."""
    host, connection = crowded
    entries: list[tuple[bytes, int, int]] = []

    def dump(protocol: int, kind: int, question: bytes) -> list[tuple[bytes, int, int]]:
        entries.extend(dumps.dump(protocol, kind, question))
        return entries

    (setting := tmp_path / "conntrack").write_text(f"{ipvs_tracks}\n")
    monkeypatch.setattr(conntrack, "_IPVS_TRACKS", setting)
    monkeypatch.setattr(conntrack, "dump", dump)
    monkeypatch.setattr(conntrack, "fields", parse := Mock(wraps=dumps.fields))
    assert host.run(conntrack.passed_on, [VIP]) == {connection: False}
    assert len(entries) == sent
    assert parse.call_count < 20


@pytest.mark.parametrize("is_offloaded", [True, False])
def test_an_entry_without_a_state_is_open_if_a_flowtable_has_it(
    crowded: tuple[Namespace, ClientConnection], monkeypatch: pytest.MonkeyPatch, is_offloaded: bool
) -> None:
    """Not every kernel has flowtables, so the test rewrites a real entry."""
    host, connection = crowded

    def dump(protocol: int, kind: int, question: bytes) -> Iterator[tuple[bytes, int, int]]:
        for data, start, end in dumps.dump(protocol, kind, question):
            fields = dumps.fields(data, start + 4, end)
            del fields[conntrack._STATE]
            fields[conntrack._STATUS] = (0x402E if is_offloaded else 0x2E).to_bytes(4, "big")
            entry = bytes(4) + b"".join(dumps.attribute(*field) for field in fields.items())
            yield entry, 0, len(entry)

    monkeypatch.setattr(conntrack, "dump", dump)
    assert host.run(conntrack.passed_on, [VIP]) == ({connection: False} if is_offloaded else {})


def test_only_the_side_that_began_forgets_a_connection(crowded: tuple[Namespace, ClientConnection]) -> None:
    host, connection = crowded
    assert not host.run(conntrack.forget_if_begun_here, connection)
    turned = ClientConnection(VIP, 80, connection.client, connection.client_port)
    assert host.run(conntrack.forget_if_begun_here, turned)
    assert not host.run(conntrack.passed_on, [VIP])


def test_an_empty_table_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conntrack, "dump", dump := Mock())
    with Namespace() as host:
        host.run(subprocess.run, ["nft", RULES], check=True)
        assert host.run(conntrack.passed_on, [VIP]) == {}
    dump.assert_not_called()
