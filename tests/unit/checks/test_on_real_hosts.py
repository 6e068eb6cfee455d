# SPDX-License-Identifier: Apache-2.0
"""Checks on a host with a VIP: they harm no service, and no setting of the kernel fools them."""

import asyncio
import socket
from ipaddress import ip_address

import pytest

from farmd.base.net import sysctl
from farmd.checks.address import AddressCheck
from farmd.checks.probe import CheckFailed
from farmd.checks.tcp import TcpCheck
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
VIP, MYSQL = "192.0.2.100", b"\x5a\0\0\0\x0a5.5.5-10.11.6-MariaDB\0"


def sources(checking: Namespace, serving: Namespace, greeting: bytes) -> list[str]:
    """From where a server that greets so sees three looks."""

    async def run(listening) -> list[str]:
        seen = asyncio.Queue()

        def greet(_, writer):
            seen.put_nowait(writer.get_extra_info("peername")[0])
            writer.write(greeting)
            writer.close()

        async with await asyncio.start_server(greet, sock=listening):
            check = TcpCheck(VIP, 3307)
            return [await check.look() and await seen.get() for _ in range(3)]

    return checking.run(asyncio.run, run(serving.run(socket.create_server, (VIP, 3307))))


@pytest.mark.parametrize(("greeting", "later"), [(MYSQL, "127.0.0.1"), (b"220 mail\r\n", VIP), (b"", VIP)])
def test_a_plain_check_comes_from_loopback_once_mysql_has_greeted(greeting, later, monkeypatch) -> None:
    monkeypatch.setattr("farmd.checks.tcp._BRIEF_S", 5)
    with Namespace() as host:
        host.ip(f"address add {VIP}/32 dev lo scope host")

        assert sources(host, host, greeting) == [VIP, later, later]


def test_a_mysql_on_another_server_is_still_reached() -> None:
    with Namespace() as host, Namespace() as other:
        host.wire("eth0", other, "eth0")
        host.ip("address add 192.0.2.1/24 dev eth0")
        other.ip(f"address add {VIP}/24 dev eth0")

        assert sources(host, other, MYSQL) == ["192.0.2.1"] * 3


@pytest.mark.parametrize("address", [ip_address(VIP), ip_address("fd01::100")])
def test_nonlocal_bind_gives_a_server_no_address(address) -> None:
    with Namespace() as host:
        host.run(sysctl.write, f"ipv{address.version}/ip_nonlocal_bind", 1)
        with pytest.raises(CheckFailed):
            host.run(asyncio.run, AddressCheck(address).look())

        host.ip(f"address add {address} dev lo")
        assert host.run(asyncio.run, AddressCheck(address).look())
