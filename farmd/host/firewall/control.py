# SPDX-License-Identifier: Apache-2.0
"""Finds this server's firewall, and opens ports in it. Needs all rights of root, so farmd runs it as a program."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Sequence
from dataclasses import astuple
from typing import TypedDict, cast

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.host import FIREWALL_FAILED
from farmd.host import systemd
from farmd.host.firewall.firewalld import Firewalld
from farmd.host.firewall.nftables import Nftables
from farmd.host.firewall.openings import Firewall, Opening
from farmd.host.firewall.ufw import Ufw


class FirewallData(TypedDict):
    """What this server's firewall lacks, or lacked until now."""

    firewall: str
    """`firewalld`, `ufw` or `nftables`; "" if none of them drops anything."""
    closed: list[str]
    commands: list[str]
    """The commands that open what is `closed`."""
    opened: bool
    remark: str


def find() -> Firewall | None:
    """Return this server's active firewall, or None. Raises FarmError.

    firewalld and ufw write rules for nftables, so they are asked first.
    """
    if Firewalld.runs():
        return Firewalld()
    if Ufw.runs():
        return Ufw()
    return plain if (plain := Nftables()).runs() else None


def examine(openings: Sequence[Opening], *, opens: bool = False) -> FirewallData:
    """Return this server's firewall, those of `openings` that it has no rule for, and the commands that add them.

    With `opens`, also run those commands. Needs root. Raises FarmError.
    """
    firewall = find()
    closed = firewall.closed(openings) if firewall else []
    data = FirewallData(firewall=firewall.name if firewall else "", closed=[], commands=[], opened=False, remark="")
    if firewall and closed:
        data["closed"] = list(dict.fromkeys(map(str, closed)))
        data["commands"] = list(
            dict.fromkeys(shlex.join(command) for opening in closed for command in firewall.commands(opening))
        )
        if opens:
            data["remark"], data["opened"] = firewall.open(closed), True
    return data


async def ask(openings: Sequence[Opening], *, opens: bool) -> FirewallData:
    """Return which of `openings` the firewall has no rule for, and with `opens` add those rules.

    Runs `examine` in a program outside farmd's sandbox. Raises FarmError.
    """
    words = [sys.executable, "-P", "-m", __name__, json.dumps([opens, [astuple(opening) for opening in openings]])]
    step = "Run `farmctl node firewall --open` on that node"
    end = await systemd.run_unconfined(words, "farmd looks at the firewall", step)
    if end.failure:
        raise FIREWALL_FAILED.error(program="the firewall", why=end.failure)
    return cast(FirewallData, json.loads(end.output))


def main() -> None:
    """Run `examine` for the JSON argument that `ask` passes, and print the result as JSON."""
    opens, openings = json.loads(sys.argv[1])
    try:
        json.dump(examine([Opening(*fields) for fields in openings], opens=opens), sys.stdout)
    except FarmError as error:
        sys.exit(f"{error.subject}: {error.cause}")


if __name__ == "__main__":
    main()
