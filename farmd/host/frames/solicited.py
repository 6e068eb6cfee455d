# SPDX-License-Identifier: Apache-2.0
"""Hears Neighbour Solicitations for IPv6 VIPs on a real network.

They are sent to the VIP's solicited-node group (RFC 4291, 2.7.1). The kernel joins that group for its interface's own
addresses only, and the VIP is on lo: without a membership the NIC's multicast filter, and a switch that snoops MLD,
keep the solicitations away from the filter that would answer them.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from ipaddress import IPv6Address

from farmd.base.errors import reason
from farmd.base.findings.catalogue.interfaces import MULTICAST_NOT_JOINED
from farmd.host.frames.neighbour import solicited_group
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address


def join(vips: Sequence[Address], interfaces: Sequence[InterfaceFacts]) -> socket.socket | None:
    """Join the solicited-node groups of all IPv6 `vips` on `interfaces`, for as long as the returned socket lasts.

    None if there is no IPv6 VIP. Raises KernelError.
    """
    groups = sorted({solicited_group(vip) for vip in vips if isinstance(vip, IPv6Address)})
    if not groups:
        return None
    member = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    for facts in interfaces:
        for group in groups:
            try:
                request = group.packed + struct.pack("=I", facts.ifindex)
                member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
            except OSError as error:
                member.close()
                raise MULTICAST_NOT_JOINED.error(interface=facts.name, address=group, cause=reason(error)) from error
    return member
