# SPDX-License-Identifier: Apache-2.0
"""Adds and removes the routes and routing rules of a module's owner, by `ip`, whose words they are written in."""

from __future__ import annotations

from farmd.base import programs
from farmd.config.module.values import ModuleRoute

_PROTOCOL = "246"
"""Marks them as farmd's, so that removing one never hits an equal one of the host. Linux assigns it to nobody."""
_RULE_PRIORITY = "16384"
"""Without a fixed priority, the kernel would add the same rule again each time."""
_TIMEOUT_S = 5.0


async def ensure(route: ModuleRoute) -> str:
    """Add `route` unless it is there, and return why that has failed, or "". Raises OSError if `ip` cannot be run."""
    # Unlike `replace`, `prepend` leaves the host's own route to that destination in place, for when the module goes.
    done = await programs.run_async(_command(route, "add" if route.is_rule else "prepend"), _TIMEOUT_S)
    return "" if "File exists" in done.errors else done.failure


async def remove(route: ModuleRoute) -> None:
    """Remove `route` if it is there. Raises OSError if `ip` cannot be run."""
    await programs.run_async(_command(route, "del"), _TIMEOUT_S)


def _command(route: ModuleRoute, verb: str) -> list[str]:
    words = route.ip.split()
    # In "via inet6 ADDRESS", an IPv4 route has an IPv6 gateway.
    is_ipv6 = "-6" in words or any(word.count(":") > 1 for word in route.ip.partition("via inet6")[0].split())
    start = ["rule", verb, "priority", _RULE_PRIORITY] if route.is_rule else ["route", verb]
    # Of two equal keywords the last counts, so the module's own words come last.
    return ["ip", "-6" if is_ipv6 else "-4", *start, "protocol", _PROTOCOL, *(word for word in words if word != "-6")]
