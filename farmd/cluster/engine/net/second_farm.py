# SPDX-License-Identifier: Apache-2.0
"""Keeps a new server from serving beside the farm that it belongs to.

Its farm.toml may lack members, as when a template names only the hosts that it was run for. Then it would know of no
other node, be a majority of its own, and answer every client a second time. But the other nodes' farm.toml names it, so
their heartbeats come here. A server that has never served together with others first listens for such heartbeats for a
moment.
"""

from __future__ import annotations

import secrets
import select

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.engine import UNNAMED_MEMBER_SERVES
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.net.wire import Channel, Dropped
from farmd.cluster.protocol.values.messages import heartbeat_in
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import TIMINGS, FarmConfig
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import VoterSet

_NUMBERS = range(1 << 16)
_AT_ONCE = 64


def open_transport(config: FarmConfig, ring: KeyRing, voter_set: VoterSet | None, *, is_successor: bool) -> Transport:
    """Open the engine's sockets. A server that has never had peers first listens for a cluster that names it.

    `voter_set` is the one on this server's disk. A successor takes over from a running engine, and does not listen.

    Raises Refused if a node that `config` does not name serves, and sends heartbeats to this server.
    """
    transport = Transport(config)
    if not is_successor and (voter_set is None or voter_set.voters == {config.me.id}):
        _refuse_second_farm(config, ring, transport)
    return transport


def _refuse_second_farm(config: FarmConfig, ring: KeyRing, transport: Transport) -> None:
    """Listen for two leases, and raise Refused if a serving node that `config` does not name sends heartbeats."""
    named = {member.id for member in config.members}
    channel = Channel(ring, config.farm, config.me.id, BootId(secrets.randbits(64)), frozenset(map(NodeId, _NUMBERS)))
    # The other farm has a timing of its own, which may be slower than ours.
    end_ns = boot_ns() + 2 * max(config.timing.lease_ns, TIMINGS["fast"].lease_ns)
    while (left_ns := end_ns - boot_ns()) > 0:
        arrivals = select.poll()
        for sock in (*transport.sockets, *filter(None, map(transport.twin, transport.sockets))):
            arrivals.register(sock, select.POLLIN)
        arrivals.poll(left_ns / 1e6)
        for sock in transport.sockets:
            for _, datagram, source in transport.receive(sock, _AT_ONCE):
                opened = channel.open(datagram, boot_ns())
                if isinstance(opened, Dropped):
                    if opened.reply is not None:
                        transport.reply(sock, source, opened.reply)
                elif opened.sender in named:
                    return  # A member that our farm.toml names: we join its farm.
                elif (heartbeat := heartbeat_in(opened.message)) is not None and heartbeat.leased:
                    raise UNNAMED_MEMBER_SERVES.error(path=config.path, number=opened.sender, address=source[0])
