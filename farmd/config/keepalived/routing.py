# SPDX-License-Identifier: Apache-2.0
"""Translates `virtual_routes` and `virtual_rules`. Their syntax is that of `ip`, but for a few words."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, pairwise

from farmd.config.keepalived.claims import Carried
from farmd.config.keepalived.statements import ConfStatement
from farmd.config.module.values import ModuleRoute

_FIRST_PREFERENCE = 16384
"""keepalived numbers the rules that have no preference from here downwards, through the whole file."""
_RENAMED = {"gw": "via", "default6": "default"}
_LEFT_OUT = ("no_track", "add", "prepend", "append", "protocol")


class VirtualRouting:
    """The routes and rules of one node's file."""

    def __init__(self, top: ConfStatement) -> None:
        """Number the routing rules in the parsed file `top` that have no preference, as keepalived does."""
        numbers = {is_v6: count(_FIRST_PREFERENCE, -1) for is_v6 in (False, True)}
        rules = (
            rule
            for statement in top.walk()
            if statement.keyword in ("static_rules", "virtual_rules")
            for rule in statement.block
        )
        self._preferences = {
            rule: next(numbers[_is_v6(rule)])
            for rule in rules
            if {"preference", "order", "priority"}.isdisjoint(rule.words)
        }

    def routes(self, instance: ConfStatement) -> Iterator[ModuleRoute]:
        """Yield the routes and routing rules of the VRRP `instance`, and mark their statements."""
        for block in instance.all("virtual_routes", "virtual_rules"):
            is_rule = block.keyword == "virtual_rules"
            for statement in (block, *block.block):
                statement.mark_claimed(Carried.RULE if is_rule else Carried.ROUTE)
            for entry in block.block:
                if {"or", "track_group"}.intersection(entry.words):
                    entry.mark_lost("write a [[route]] or [[routing_rule]] for it, in the words of `ip`")
                    continue
                if left_out := [word for word in entry.words if word in _LEFT_OUT]:
                    entry.mark_differing(
                        f"without `{left_out[0]}`: farmd adds it as its own, and puts it back if it is removed"
                    )
                words = ["-6"] * _is_v6(entry) + list(_ip_words(entry))
                if entry in self._preferences:
                    words += ["preference", str(self._preferences[entry])]
                yield ModuleRoute(" ".join(words), is_rule)


def routing_interfaces(instance: ConfStatement) -> Iterator[str]:
    """Yield the interfaces that keepalived tracks because a route or a rule names them."""
    for block in instance.all("virtual_routes", "virtual_rules"):
        for entry in block.block:
            if {"no_track", "nexthop"}.isdisjoint(entry.words):
                yield from (name for word, name in pairwise(entry.words) if word in ("dev", "oif", "iif"))


def _is_v6(entry: ConfStatement) -> bool:
    words = (word for before, word in pairwise(["", *entry.words]) if before not in ("dev", "oif", "iif"))
    return any(":" in word or word in ("inet6", "default6") for word in words)


def _ip_words(entry: ConfStatement) -> Iterator[str]:
    """Yield the words of the route or routing rule `entry` as `ip` takes them, without keepalived's own."""
    for before, word in pairwise(["", *entry.words]):
        if word not in (*_LEFT_OUT, "inet", "inet6") and before != "protocol":
            yield _RENAMED.get(word, word)
