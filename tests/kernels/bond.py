# SPDX-License-Identifier: Apache-2.0
"""A node's card becomes a port of a bond. For the guest of `tests.kernels.run`: not every kernel has bonds."""

from contextlib import closing
from dataclasses import replace

from farmd.cluster.filter.control import Filter
from farmd.cluster.filter.proof import Proofs
from farmd.host.net import ethtool, interfaces
from tests.packet.rig import CLIENT4, KEY, NODE4, VIP4, Rig
from tests.support.packet.guests import connection, is_served, talks


def test_filter_and_fence_follow_a_card_into_a_bond() -> None:
    with Rig("bond") as rig, closing(rig.run(Proofs)) as proofs:
        for command in (
            *("link add bond7 type bond mode active-backup", "link set eth0 down", "link set eth0 master bond7"),
            *("link set bond7 up", f"addr add {NODE4}/24 dev bond7", f"addr add {VIP4}/32 dev lo scope host"),
        ):
            rig.node.ip(command)
        # As farmd does. Else the node asks for the client's MAC in the VIP's name, and the filter drops the answer.
        rig.node.shell("sysctl net.ipv4.conf.all.arp_ignore=3 net.ipv4.conf.all.arp_announce=2")
        rig.client.ip(f"addr add {CLIENT4}/24 dev eth0")

        config = replace(rig.config, interfaces=rig.run(interfaces.for_clients, rig.config))
        (bond,) = rig.run(interfaces.facts, config.interfaces)
        rig.run(Filter.attach, config, KEY, [bond]).close()

        assert (bond.name, rig.mode(), rig.mode(bond.ifindex)) == ("bond7", None, "tc")
        assert rig.run(ethtool.has_lro, bond.name)
        assert not bond.has_lro, "its card has none"
        with connection(rig, rig.client, VIP4) as (server, client):
            assert talks(server, client)
        assert not rig.run(proofs.bypasses_fence, bond.name, bond.mac)
        rig.run(proofs.ask_own_filter, bond.name, bond.mac)
        assert rig.run(proofs.read_stamps) == {bond.name: True}
        rig.hold_lease(-1)
        assert not is_served(rig, rig.client, VIP4)
