# SPDX-License-Identifier: Apache-2.0
"""Applications that are gone: what the engine makes of the filter's alarms, and what outlives a reboot."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from farmd.cluster.engine.kernel import listener_guard
from farmd.cluster.engine.kernel.listener_guard import ListenerGuard
from farmd.cluster.filter.guard import KernelGuard
from farmd.cluster.protocol.values.commands import Event, GuardClients
from farmd.daemon.network.probes.listeners import ListenerMemory
from farmd.host.net.listeners import Listener
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.unit import farms

ONE = Rule(1, "one", farms.VIP4, Protocol.TCP, 80, Affinity.CLIENT_IP, 0)
MANY = Rule(2, "many", farms.VIP4, Protocol.TCP, 8000, Affinity.CLIENT_IP, 1, 8099)
UDP = Rule(3, "udp", farms.VIP4, Protocol.UDP, 443, Affinity.CLIENT_IP, 0)


class FakeGuard(KernelGuard):
    """The filter's half."""

    def __init__(self) -> None:
        self.told: set[int] = set()
        self.watched: tuple[set[int], set[int], set[int]] = (set(), set(), set())
        self.listened = {1, 2}
        self.reading, self.writing = os.pipe()

    def watch(self, rules: Collection[int], tell: Collection[int], hold: Collection[int]) -> None:
        self.watched = set(rules), set(tell), set(hold)

    def has_listened(self, rule: int) -> bool:
        return rule in self.listened

    def fileno(self) -> int:
        return self.reading

    def alarms(self) -> set[int]:
        os.read(self.reading, 100)
        return self.told

    async def alarm(self, *rules: int) -> None:
        """A new client has found nobody."""
        self.told = set(rules)
        os.write(self.writing, b"!")
        await asyncio.sleep(0.01)


@pytest.fixture
def filter_() -> Iterator[FakeGuard]:
    made = FakeGuard()
    yield made
    os.close(made.reading)
    os.close(made.writing)


def test_a_range_is_gone_when_none_of_its_ports_is_served(filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch) -> None:
    there = [Listener(Protocol.TCP, farms.VIP4, 8042)]
    monkeypatch.setattr(listener_guard, "is_served", lambda *service: any(one.takes(*service) for one in there))
    monkeypatch.setattr(listener_guard, "_RANGE_AGAIN_S", 0.05)
    said: list[tuple[int, Unavailability, int]] = []
    events: list[Event] = []

    async def work() -> None:
        guard = ListenerGuard(filter_, lambda *what: said.append(what), events.append)
        guard.set_rules((ONE, MANY), 3)
        guard.set_relievable_groups(GuardClients(frozenset((0, 1))))
        guard.start()
        assert filter_.watched == ({1, 2}, {1, 2}, {1})  # clients of an unused port are refused
        await filter_.alarm(2)
        assert (said, guard.missing) == ([], {})
        assert filter_.watched[1] <= {1, 2}
        there.clear()
        await asyncio.sleep(0.1)
        assert 2 in filter_.watched[1]  # it may raise an alarm again
        await filter_.alarm(2)
        assert said == [(1, Unavailability.NO_LISTENER, 1)]
        assert filter_.watched == ({1, 2}, {1}, {1, 2})
        there.append(Listener(Protocol.TCP, farms.VIP4, 8001))
        await asyncio.sleep(0.2)
        assert said[1:] == [(1, Unavailability.NO_LISTENER, 0)]
        guard.stop()

    asyncio.run(work())
    assert [event.type for event in events] == ["service.lost", "service.back"]


async def test_at_night_farmd_tells_of_a_dead_service(filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch) -> None:
    """No client comes who would have the filter look."""
    there = [Listener(Protocol.TCP, farms.VIP4, ONE.port)]
    monkeypatch.setattr(listener_guard, "is_served", lambda *service: any(one.takes(*service) for one in there))
    said: list[tuple[int, Unavailability, int]] = []

    guard = ListenerGuard(filter_, lambda *what: said.append(what), lambda _: None)
    guard.set_rules((ONE, MANY), 3)
    guard.start()
    guard.examine([1, 7])
    assert said == []  # It is back already.
    there.clear()
    guard.examine([1, 7])
    assert said == [(0, Unavailability.NO_LISTENER, 1)]
    guard.stop()


async def test_who_is_refused_and_who_waits(filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch) -> None:
    """For another node; or a moment for the application, which may be restarted everywhere at once."""
    there: set[int] = set()
    monkeypatch.setattr(listener_guard, "is_served", lambda _protocol, _vip, ports: ports[0] in there)
    monkeypatch.setattr(listener_guard, "_RESTART_NS", 300_000_000)
    two = replace(MANY, group=1, last_port=None)
    filter_.listened = {1, 2}
    answered: list[int] = []
    replayer: Any = SimpleNamespace(answer=lambda group, _: answered.append(group))

    guard = ListenerGuard(filter_, lambda *_: None, lambda _: None, replayer)
    guard.set_rules((ONE, two), 3)
    guard.start()
    assert filter_.watched[2] == {1, 2}
    await filter_.alarm(1, 2)
    assert filter_.watched[2] == {1, 2}
    there.add(two.port)
    await asyncio.sleep(0.6)
    assert answered == [1]
    assert filter_.watched[2] == {2}, "a refusal is honest"
    guard.set_relievable_groups(GuardClients(frozenset({0})))
    assert filter_.watched[2] == {1, 2}
    guard.stop()


async def test_who_is_served_by_nat_now_is_not_missed_any_more(
    filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_guard, "is_served", lambda *_: False)
    said: list[tuple[int, Unavailability, int]] = []

    guard = ListenerGuard(filter_, lambda *what: said.append(what), lambda _: None)
    guard.set_rules((ONE,), 3)
    guard.start()
    await filter_.alarm(1)
    await asyncio.sleep(0.15)
    assert said == [(0, Unavailability.NO_LISTENER, 1)]
    filter_.listened.clear()  # farmd has connected to it, though nobody listens
    await asyncio.sleep(0.15)
    assert said[1:] == [(0, Unavailability.NO_LISTENER, 0)]
    guard.stop()


async def test_who_is_missing_stays_so_under_another_number(
    filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another module has come first, and one that was missing is gone."""
    monkeypatch.setattr(listener_guard, "is_served", lambda *_: False)
    said: list[tuple[int, Unavailability, int]] = []
    new = replace(ONE, name="new", port=81), replace(ONE, index=2, group=1), replace(UDP, group=2)

    guard = ListenerGuard(filter_, lambda *what: said.append(what), lambda _: None)
    guard.set_rules((ONE, MANY), 3)
    guard.start()
    await filter_.alarm(1, 2)
    since_ns = guard.missing[1]
    said.clear()
    assert guard.listened(new) == {2}
    guard.set_rules(new, 3)
    assert guard.missing == {2: since_ns}
    assert said == [
        (0, Unavailability.NO_LISTENER, 0),
        (1, Unavailability.NO_LISTENER, 1),
        (2, Unavailability.NO_LISTENER, 0),
    ]
    assert filter_.watched[1] == {1, 3}
    said.clear()
    guard.set_rules((replace(ONE, group=2),), 3)
    assert (1, Unavailability.NO_LISTENER, 0) in said, "a group that has no rules any more"
    guard.stop()


async def test_a_udp_service_is_missed_too(filter_: FakeGuard, monkeypatch: pytest.MonkeyPatch) -> None:
    """A listener on the same TCP port does not serve it."""
    there = [Listener(Protocol.TCP, farms.VIP4, 443)]
    monkeypatch.setattr(listener_guard, "is_served", lambda *service: any(one.takes(*service) for one in there))
    filter_.listened = {3}
    said: list[int] = []

    guard = ListenerGuard(filter_, lambda group, why, count: said.append(count), lambda _: None)
    guard.set_rules((UDP,), 3)
    guard.start()
    await filter_.alarm(3)
    await asyncio.sleep(0.15)
    assert said == [1]
    there.append(Listener(Protocol.UDP, farms.VIP4, 443))
    await asyncio.sleep(0.15)
    assert said == [1, 0]
    guard.stop()


def test_what_listened_is_known_after_a_reboot_and_under_another_number(tmp_path: Path) -> None:
    memory: dict[int, bool] = {}
    first = ListenerMemory(tmp_path, (ONE, MANY, UDP), memory.__setitem__)
    assert memory == {}
    first.see((MANY,))
    assert memory == {1: True, 3: True}

    memory = {}
    again = ListenerMemory(tmp_path, (replace(MANY, index=1), replace(ONE, index=5)), memory.__setitem__)
    assert memory == {5: True}
    again.forget([replace(ONE, index=5)])
    assert memory == {5: False}
    memory = {}
    ListenerMemory(tmp_path, (ONE, MANY, UDP, replace(UDP, protocol=Protocol.TCP, index=4)), memory.__setitem__)
    assert memory == {3: True}


@pytest.mark.parametrize("text", ["", "{", "7", '[["a"]]'])
def test_a_damaged_file_is_learnt_again(tmp_path: Path, text: str) -> None:
    (tmp_path / "listened.json").write_text(text)
    memory: dict[int, bool] = {}
    made = ListenerMemory(tmp_path, (ONE,), memory.__setitem__)
    made.see(())
    assert memory == {1: True}
    memory = {}
    ListenerMemory(tmp_path, (ONE,), memory.__setitem__)
    assert memory == {1: True}


def test_an_unanswered_rule_weighs_as_a_missing_one_and_keeps_that_under_a_new_index(filter_: FakeGuard) -> None:
    said: dict[int, int] = {}
    guard = ListenerGuard(filter_, lambda group, _, count: said.update({group: count}), lambda _: None)
    guard.set_rules((ONE, UDP), 1)

    guard.set_unanswered([ONE.index, UDP.index, 99])
    assert said == {0: 2}
    guard.set_rules((replace(UDP, index=1),), 1)
    assert (said, guard.unanswered) == ({0: 1}, {1})
    guard.set_unanswered([])
    assert said == {0: 0}


@pytest.mark.parametrize(("port", "group", "watched"), [(21, 1, {1}), (21, 0, {1, 2}), (80, 1, {1, 2})])
def test_the_passive_ports_of_ftp_are_not_watched(filter_: FakeGuard, port: int, group: int, watched: set[int]) -> None:
    ListenerGuard(filter_, lambda *_: None, lambda _: None).set_rules((replace(ONE, port=port, group=group), MANY), 2)

    assert filter_.watched[0] == watched
