# SPDX-License-Identifier: Apache-2.0
"""ufw(8). It keeps its rules by itself. New rules go last, so that a person's `deny` still comes first."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Sequence

from farmd.host.firewall.openings import ALL_PORTS, ANYONE, Allowed, Opening, network_of, port_range, run, unsettled

_RULE = re.compile(r"(?m)^(\S.*?)\s+(?:ALLOW|LIMIT) IN\s+(\S+)")
_PORTS = re.compile(r"(?:^|\s)(\d+(?:[,:]\d+)*)(?:/(tcp|udp))?(?=\s|$)")


def allowed(status: str) -> Iterator[Allowed]:
    """What `ufw status verbose` says is accepted."""
    if re.search(r"(?m)^Default: allow \(incoming\)", status):
        yield Allowed()
    for to, origin in _RULE.findall(status):
        address, _, protocol = origin.rpartition("/") if origin.endswith(("/tcp", "/udp")) else (origin, "", "")
        source = network_of(address) or network_of(ANYONE[6 if "(v6)" in to else 4])
        # An application's name stands in brackets behind its ports.
        if found := _PORTS.search(to.partition("(")[0]):
            yield from (Allowed(found[2] or "", port_range(ports), source) for ports in found[1].split(","))
        elif to.startswith("Anywhere") and " on " not in to:
            yield Allowed(protocol, ALL_PORTS, source)


class Ufw:
    """Implements `Firewall`."""

    name = "ufw"

    @staticmethod
    def runs() -> bool:
        """Whether it is this server's firewall. Its unit is active also while it is disabled."""
        return shutil.which("ufw") is not None and run(["ufw", "status"]).startswith("Status: active")

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """By its list of rules."""
        return unsettled(openings, list(allowed(run(["ufw", "status", "verbose"]))))

    def commands(self, opening: Opening) -> list[list[str]]:
        """One `ufw allow`."""
        rule = ["proto", opening.protocol, "from", opening.source, "to", "any", "port", opening.ports(":")]
        return [["ufw", "allow", *rule, "comment", "farmd"]]

    def open(self, openings: Sequence[Opening]) -> str:
        """Run the commands."""
        for opening in openings:
            run(*self.commands(opening))
        return ""
