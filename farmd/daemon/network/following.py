# SPDX-License-Identifier: Apache-2.0
"""Follows this server's address when it moves to another interface, such as a bridge or a bond."""

from __future__ import annotations

from collections.abc import Callable

from farmd.base.phrases import listed
from farmd.base.waiting import readable
from farmd.config.farm.values import ClusterConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.host.net import interfaces
from farmd.host.vips import watch
from farmd.model.runtime.events import EventType


class InterfaceFollower(Controller):
    """Restarts farmd when its address moves to another interface, which moves filter, fence and sockets.

    The engine serves on meanwhile.
    """

    name = "interface follower"
    every_s = 1.0

    def __init__(
        self, written: ClusterConfig, used: tuple[str, ...], start_again: Callable[[], None], emit: EmitEvent
    ) -> None:
        """Remember `used`, the interfaces for clients that this farmd has started with.

        `written` is the configuration with only the interfaces that farm.toml names, if any. `start_again` restarts
        farmd.
        """
        super().__init__(emit)
        self._written, self._used, self._start_again = written, used, start_again
        self._seen = used

    async def step(self) -> StepResult:
        """Restart farmd if two steps in a row have found the same new client interfaces.

        A network manager makes such a change in several moves, so one step is not enough.

        While there is nothing to follow, a step lasts until the kernel reports a change of links or addresses.
        """
        before, self._seen = self._seen, self._used
        with watch.subscribe() as news:
            self._seen = interfaces.for_clients(self._written)  # Raises while no interface has the address.
            while self._seen == self._used and not watch.drain_changes(news):
                await readable(news)
        if not before == self._seen != self._used:
            return StepResult()
        self._emit(
            EventType.HOST_MENDED, f"clients now come by {listed(self._seen)}, not {listed(self._used)}: farmd follows"
        )
        self._start_again()
        return StepResult(again_s=UNTIL_WOKEN)
