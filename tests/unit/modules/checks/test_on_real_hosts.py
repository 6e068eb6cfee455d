# SPDX-License-Identifier: Apache-2.0
"""Checks on a host with a VIP: they harm no service, and no setting of the kernel fools them."""

import asyncio
import socket
from ipaddress import ip_address

import pytest

from farmd.base.net import sysctl
from farmd.modules.checks.address import AddressCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import TcpCheck
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
VIP = "192.0.2.100"


def test_a_service_never_sees_a_plain_check() -> None:
    with Namespace() as host:
        host.ip(f"address add {VIP}/32 dev lo scope host")
        with host.run(socket.create_server, (VIP, 3307)) as listening:
            assert "accepts" in host.run(asyncio.run, TcpCheck(VIP, 3307).poll())
            listening.setblocking(False)
            with pytest.raises(BlockingIOError):
                listening.accept()


@pytest.mark.parametrize("address", [ip_address(VIP), ip_address("fd01::100")])
def test_nonlocal_bind_gives_a_server_no_address(address) -> None:
    with Namespace() as host:
        host.run(sysctl.write, f"ipv{address.version}/ip_nonlocal_bind", 1)
        with pytest.raises(CheckFailed):
            host.run(asyncio.run, AddressCheck(address).poll())

        host.ip(f"address add {address} dev lo")
        assert host.run(asyncio.run, AddressCheck(address).poll())
