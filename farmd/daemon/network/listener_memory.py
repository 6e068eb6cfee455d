# SPDX-License-Identifier: Apache-2.0
"""Remembers the rules for which a program has listened on this server, or should listen.

When the application is gone, the filter drops new clients of these rules instead of refusing them (`ebpf/guard.h`). It
must not do so for other rules: a port that NAT publishes never has a listener. The filter learns the rules by itself,
but forgets them at a reboot and when the rules change. So they are kept in the state folder, too, and farmd notices an
application that does not come up after a reboot. An application that has never run here is noticed because its port
refuses this server's own connections.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.files.durable import replace_file
from farmd.base.files.writer import PatientWriter
from farmd.model.rules import Protocol, Rule


class ListenerMemory:
    """Keeps the list of these rules in a file, and keeps the filter informed of it."""

    def __init__(self, folder: Path, rules: Sequence[Rule], set_listened: Callable[[int, bool], None]) -> None:
        """Tells the filter what the file says, by `Generations.set_listened`."""
        self._path = folder / "listened.json"
        self._disk = PatientWriter()
        self._rules = rules
        self._set_listened = set_listened
        self._known: set[str] = set()
        with suppress(OSError, ValueError, TypeError):  # Damaged, or not there yet: it is learnt again.
            self._known = set(json.loads(self._path.read_text()))
        for rule in self._rules:
            if _name(rule) in self._known:
                set_listened(rule.index, True)

    def see(self, silent: Collection[Rule]) -> None:
        """Note that every rule except those in `silent` has a listener now."""
        self._keep(self._known | {_name(rule) for rule in self._rules if rule not in silent})

    def miss(self, rules: Collection[Rule]) -> None:
        """Note that `rules` should have a listener: neither a socket nor NAT serves them on this node."""
        self._keep(self._known | {_name(rule) for rule in rules})

    def forget(self, rules: Collection[Rule]) -> None:
        """Forget `rules`: NAT now leads their clients to a service, so they need no listener."""
        led = {_name(rule) for rule in rules} & self._known
        for rule in self._rules:
            if _name(rule) in led:
                self._set_listened(rule.index, False)
        self._keep(self._known - led)

    def _keep(self, known: set[str]) -> None:
        if known == self._known:
            return
        for rule in self._rules:
            if _name(rule) in known - self._known:
                self._set_listened(rule.index, True)
        self._known = known
        with suppress(OSError):  # The filter still knows; the file matters only after a reboot.
            self._disk.do(lambda: replace_file(self._path, json.dumps(sorted(known)).encode()))


def _name(rule: Rule) -> str:
    """A key for `rule` that stays the same when rules are renumbered."""
    udp = "/udp" * (rule.protocol is Protocol.UDP)  # TCP has no suffix, as in older files.
    return f"{rule.vip} {rule.ports_text}{udp}"
