# SPDX-License-Identifier: Apache-2.0
"""ufw(8). It keeps its rules by itself. New rules go last, so that a person's `deny` still comes first."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Sequence

from farmd.host.firewall.openings import (
    ALL_PORTS,
    ANYONE,
    Allowed,
    Opening,
    is_settled,
    names_interface,
    network_of,
    port_range,
    run,
)

_RULE = re.compile(r"(?m)^(\S.*?)\s+(?:ALLOW|LIMIT) IN\s+(\S+)")
_ON_CARD = re.compile(r"(.*) on ([^\s()]+)")
_PORTS = re.compile(r"(?:^|\s)(\d+(?:[,:]\d+)*)(?:/(tcp|udp))?(?=\s|$)")


def allowed(status: str, interface: str) -> Iterator[Allowed]:
    """Yield the traffic that is accepted on `interface`, according to the output `status` of `ufw status verbose`."""
    if re.search(r"(?m)^Default: allow \(incoming\)", status):
        yield Allowed()
    for target, origin in _RULE.findall(status):
        to, card = match.groups() if (match := _ON_CARD.fullmatch(target)) else (target, interface)
        if not names_interface(card, interface):
            continue
        address, _, protocol = origin.rpartition("/") if origin.endswith(("/tcp", "/udp")) else (origin, "", "")
        source = network_of(address) or network_of(ANYONE[6 if "(v6)" in to else 4])
        # An application's name stands in brackets behind its ports.
        if match := _PORTS.search(to.partition("(")[0]):
            yield from (Allowed(match[2] or "", port_range(ports), source) for ports in match[1].split(","))
        elif to.startswith("Anywhere"):
            yield Allowed(protocol, ALL_PORTS, source)


class Ufw:
    """Implements `Firewall`."""

    name = "ufw"

    @staticmethod
    def runs() -> bool:
        """Return whether ufw is installed and enabled.

        Its unit does not tell: that is active even if ufw is disabled.
        """
        return shutil.which("ufw") is not None and run(["ufw", "status"]).startswith("Status: active")

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """Return the `openings` that ufw's list of rules does not accept."""
        status = run(["ufw", "status", "verbose"])
        return [opening for opening in openings if not is_settled(opening, allowed(status, opening.interface))]

    def commands(self, opening: Opening) -> list[list[str]]:
        """Return the `ufw allow` command for `opening`, as a list of one command."""
        rule = ["proto", opening.protocol, "from", opening.source, "to", "any", "port", opening.ports(":")]
        card = ["in", "on", opening.interface] if opening.interface else []
        return [["ufw", "allow", *card, *rule, "comment", "farmd"]]

    def open(self, openings: Sequence[Opening]) -> str:
        """Run `ufw allow` for each of `openings`, and return an empty remark."""
        for opening in openings:
            run(*self.commands(opening))
        return ""
