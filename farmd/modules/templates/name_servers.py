# SPDX-License-Identifier: Apache-2.0
"""Finds out, before a name server becomes a module, whether its clients would get answers at the VIP."""

from __future__ import annotations

from ipaddress import IPv4Address

from farmd.base.findings.catalogue.name_servers import ANSWERS_FROM_OTHER_ADDRESS, NOT_AT_VIP
from farmd.host.net.addresses import interface_of
from farmd.host.net.listeners import listeners
from farmd.model.network.rules import Address, Protocol
from farmd.modules.checks.dns import answering_address

_PORT = 53
_LIKE_A_VIP = IPv4Address("127.0.0.2")
"""This server has it, and does not send from it by itself. The real VIP may not be here yet."""
_SETTINGS = {
    "unbound": "set `interface-automatic: yes`, or add `interface: {vip}` and `ip-freebind: yes`",
    "nsd": "add `ip-address: {vip}` and `ip-freebind: yes`",
    "named": "add {vip} to `listen-on`",
    "bind9": "add {vip} to `listen-on`",
    "dnsmasq": "remove `bind-interfaces`, and add {vip} to any `listen-address`",
    "knot": "add {vip} to `listen`",
    "pdns": "add {vip} to `local-address`",
}


async def refuse_unusable(unit: str, vip: Address) -> None:
    """Raise BadRequest if the running name server `unit` would not answer from `vip`."""
    bound = [listener.address for listener in listeners(Protocol.UDP) if listener.port == _PORT]
    if not bound or vip in bound:
        return
    setting = _SETTINGS.get(unit.removesuffix(".service"), "let it listen on {vip} by name").format(vip=vip)
    is_vip_here = bool(interface_of(vip))
    if any(address.is_unspecified for address in bound):
        asked = vip if is_vip_here else _LIKE_A_VIP
        if await answering_address(asked, _PORT) not in (None, asked):
            raise ANSWERS_FROM_OTHER_ADDRESS.error(unit=unit, vip=vip, setting=setting)
    # BIND listens on each address by itself, as soon as the address is there.
    elif is_vip_here or all(address.is_loopback for address in bound):
        raise NOT_AT_VIP.error(unit=unit, vip=vip, setting=setting)
