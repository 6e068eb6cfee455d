# SPDX-License-Identifier: Apache-2.0
"""Clients reach a VIP by the service interface only, where the filter is."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from ipaddress import ip_address

import pytest

from farmd.host.vips import other_interfaces
from tests.unit import farms
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root


def test_a_vip_is_not_reached_by_another_network() -> None:
    with Namespace() as server, Namespace() as client:
        for number in (0, 1):
            server.wire(f"eth{number}", client, f"eth{number}")
            server.ip(f"address add 10.77.{number}.11/24 dev eth{number}")
            client.ip(f"address add 10.77.{number}.99/24 dev eth{number}")
        server.ip("address add 10.77.0.100/32 dev lo")
        me = replace(farms.config().me, addresses=(ip_address("10.77.0.11"), ip_address("10.77.1.11")))
        config = replace(farms.config(), me=me)

        def answers(way: str) -> bool:
            client.ip(f"route replace 10.77.0.100/32 via {way}")
            return client.run(subprocess.run, ["ping", "-c1", "-W1", "10.77.0.100"]).returncode == 0

        assert answers("10.77.1.11")
        assert server.run(other_interfaces.close, config) == ""
        assert not answers("10.77.1.11")
        assert answers("10.77.0.11")
        assert server.run(other_interfaces.close, config) == ""
        assert server.run(other_interfaces.open_again) == ""
        assert answers("10.77.1.11")
