# SPDX-License-Identifier: Apache-2.0
"""A template's database must answer at the VIP. This says who could reach it before, so that nobody else does later."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.findings.catalogue.reach import ALLOW_FROM_UNFIT
from farmd.config.edit import values_of
from farmd.config.module.reach import with_allow_from
from farmd.host.net import addresses
from farmd.host.net.routes import first_hop
from farmd.model.answers import PlanData
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import Address
from farmd.model.reach import ReachData, clients_text

_FAR_AWAY = {4: ip_address("203.0.113.255"), 6: ip_address("2001:db8:ffff::ffff")}
"""By IP version, an address to which only a default route leads. Nothing is sent there."""
_ARGV = re.compile(r"argv\[\]=(.*?) ; ")
_PING_S = 2.0


def with_reach(plan: PlanData, wanted: ReadyOptions) -> PlanData:
    """Return `plan` with the clients that `wanted` names, and a note on who will reach it. Raises BadRequest."""
    text = with_allow_from(plan["text"], wanted.allow_from)
    values, notes = values_of(text), plan["notes"]
    if values.get("floating") and "allow_from" in values:
        raise ALLOW_FROM_UNFIT.error(what="a floating VIP has all ports")
    if "allow_from" in values:
        clients = clients_text(ReachData(module="", ports=[], private=True, allow_from=values["allow_from"]))
        notes = [
            *notes,
            f"{clients} will reach it. To let further clients in, add --allow-from NETWORK, or later name them in "
            "`allow_from` with `farmctl module edit`",
        ]
    elif values.get("mode") == "mirror":
        notes = [*notes, "everybody who reaches the VIP will reach it. To choose its clients, add --allow-from NETWORK"]
    return plan | {"text": text, "notes": notes}


def former_clients(listening: Sequence[Address]) -> list[str] | None:
    """Return the networks that reach a port which listens at the addresses `listening`; None for everybody."""
    networks = []
    if any(address.is_unspecified for address in listening):
        return None
    for own, index in addresses.with_networks():
        if own.ip not in listening or own.ip.is_loopback or own.ip.is_link_local:
            continue
        way_out = first_hop(_FAR_AWAY[own.version])
        if own.ip.is_global or (way_out is not None and way_out.index == index):
            return None
        networks.append(str(own.network))
    return list(dict.fromkeys(networks))


def redis_command(exec_start: str, vip: Address, *, has_password: bool) -> str:
    """Return the unit's `exec_start`, as systemd shows it, with options that let Redis answer at `vip`; "" if unknown.

    CONFIG REWRITE copies these options into Redis' own file, where they outlast farmd and its guard. So they name only
    the VIP, which may be missing, and not all addresses.
    """
    argv = _ARGV.search(exec_start)
    if argv is None or not argv[1].partition(" ")[0].endswith(("/redis-server", "/valkey-server")):
        return ""
    command = f"{argv[1].replace('%', '%%')} --bind 127.0.0.1 -::1 -{vip}"
    return command if has_password else f"{command} --protected-mode no"


async def redis_has_password(address: Address, port: int) -> bool:
    """Return whether the Redis at `address` and `port` wants a login. Only a PONG proves that it does not."""
    with suppress(OSError, ValueError):
        async with asyncio.timeout(_PING_S):
            reader, writer = await asyncio.open_connection(str(address), port)
            try:
                writer.write(b"PING\r\n")
                return await reader.readline() != b"+PONG\r\n"
            finally:
                writer.close()
    return True
