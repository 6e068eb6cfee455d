# SPDX-License-Identifier: Apache-2.0
"""The filter accepts the probe that farmd waits for in any bucket, and nothing else."""

from ipaddress import ip_address

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from farmd.base.clock import boot_ns
from farmd.cluster.filter.sessions import PROBE_PORTS, admitting, sessions_since
from farmd.model.network.rules import ClientConnection, Protocol
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, NODE_MAC, VIP4, VIP6, Rig

pytestmark = pytest.mark.root


@pytest.mark.parametrize(("protocol", "port"), [(Protocol.TCP, 80), (Protocol.UDP, 53)])
@pytest.mark.parametrize(("ip", "client", "vip"), [(IP, CLIENT4, VIP4), (IPv6, CLIENT6, VIP6)])
def test_a_probe_passes_in_any_bucket_but_only_under_the_lease(rig: Rig, ip, client, vip, protocol, port) -> None:
    def reason(source=client, source_port=PROBE_PORTS[7]):
        head = (TCP if protocol is Protocol.TCP else UDP)(sport=source_port, dport=port)
        return rig.classify(
            bytes(Ether(dst=NODE_MAC, src=CLIENT_MAC) / ip(src=source, dst=vip) / head / bytes(12))
        ).reason

    rig.state("none")
    ends = ClientConnection(ip_address(client), PROBE_PORTS[7], ip_address(vip), port)
    with admitting(rig.pin_dir, [(protocol, ends)], boot_ns()):
        assert reason() == "accept-own"
        assert reason(source_port=PROBE_PORTS[8]) == reason(str(ends.client + 1)) == "drop-not-owner"
        assert sessions_since(rig.pin_dir, 0) == []  # A drain does not wait for it.
        rig.control.renew(0)
        assert reason() == "drop-lease-over"
        rig.hold_lease()
    assert reason() == "drop-not-owner"
