# SPDX-License-Identifier: Apache-2.0
"""Adding a VIP or ports: from a form's fields to the tables of farm.toml. farmd checks the result. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain, count

from farmd.base.findings.catalogue.console import TYPED_PORT_INVALID, TYPED_VIP_INVALID
from farmd.config.edit import Append, edit, values_of

_PORTS = re.compile(r"(any|[1-9][0-9]{0,4}(?:-[1-9][0-9]{0,4})?)(?:/(tcp|udp))?")


def with_ports(farm_toml: str, vip: str, ports: str, taken: Collection[str] = ()) -> str:
    """Return the text `farm_toml` with a rule added for each of `ports` on `vip`, and the VIP too if it is new.

    `ports` is a typed list such as `80, 53/udp`. New rules and groups avoid the names in `taken`. Raise FarmError if
    `vip` or `ports` is invalid.

    Ports join the group that the VIP has already. A new VIP gets a group of its own: while nothing listens on it, the
    clients of other VIPs must not be affected.
    """
    address = _canonical(vip.strip())
    if not address:
        raise TYPED_VIP_INVALID.error(text=vip.strip())
    wanted_ports = _parse_ports(ports)
    file = values_of(farm_toml)
    rules = file.get("rule", [])
    names = {*taken, *(table.get("name") for table in (*rules, *file.get("group", [])))}
    added = []
    if address not in {_canonical(table.get("address")) for table in file.get("vip", [])}:
        added.append(Append(("vip",), {"address": address}))
    group = next(
        (
            existing_rule.get("group", "default")
            for existing_rule in rules
            if _canonical(existing_rule.get("vip")) == address
        ),
        None,
    )
    if group is None:
        group = _unused_name("vip-" + re.sub(r"\W+", "-", address).strip("-"), names)
        added.append(Append(("group",), {"name": group}))
    for port, protocol in wanted_ports:
        names.add(name := _unused_name(f"{protocol}-{port}", names))
        value = int(port) if port.isdecimal() else port
        rule = {"name": name, "vip": address, "protocol": protocol, "port": value, "group": group}
        added.append(Append(("rule",), rule))
    return edit(farm_toml, *added)


def _parse_ports(text: str) -> Sequence[tuple[str, str]]:
    """Parse a list such as `80, 53/udp 8000-8099` into distinct (ports, protocol) pairs. Raise FarmError if invalid."""
    ports = []
    for word in text.lower().replace(",", " ").split() or [""]:
        if (match := _PORTS.fullmatch(word)) is None:
            raise TYPED_PORT_INVALID.error(text=word)
        ports.append((match[1], match[2] or "tcp"))
    return list(dict.fromkeys(ports))


def _canonical(text: object) -> str:
    """Return the IP address `text` in its canonical form, or "" if it is none.

    An address with a zone such as `%eth0` is refused, since a zone could hold any character.
    """
    with suppress(ValueError):
        return "" if "%" in str(text) else str(ip_address(str(text)))
    return ""


def _unused_name(name: str, taken: Collection[object]) -> str:
    """Return `name`, or if it is `taken`, the first of `name-2`, `name-3`, ... that is not."""
    return next(
        candidate for candidate in chain([name], (f"{name}-{number}" for number in count(2))) if candidate not in taken
    )
