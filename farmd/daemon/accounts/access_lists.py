# SPDX-License-Identifier: Apache-2.0
"""Fetches the changes of accounts and the sign-outs that this node has missed."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any

from farmd.base.errors import FarmError, NotFound
from farmd.config.farm.values import FarmConfig
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.merged_list import COMPARE_S, MergedList
from farmd.model.cluster.nodes import NodeId

_ANSWER_S = 2.0
"""How long sessions and tokens wait, after farmd's start, for a node that is away."""


class AccessLists(Controller):
    """Compares the lists with all nodes at the start, with each node that comes back, and now and then with any."""

    name = "access"
    every_s = 2.0

    def __init__(
        self,
        config: FarmConfig,
        lists: Sequence[MergedList[Any]],
        guard: Authenticator,
        heard: Callable[[], Awaitable[Collection[NodeId]]],
    ) -> None:
        """`heard` returns the nodes that send heartbeats. `guard` judges no session or token before the first step."""
        super().__init__()
        self._others = {member.id: member.name for member in config.members if member != config.me}
        self._lists, self._guard, self._heard = lists, guard, heard
        self._compared: set[NodeId] = set()
        """The nodes whose lists have been fetched, and that have been heard ever since."""
        self._sampled_s = time.monotonic()
        guard.has_caught_up.clear()

    async def step(self) -> StepResult:
        """Fetch the lists of the nodes that are due."""
        try:
            await asyncio.gather(*map(self._compare, await self._due_nodes()))
        finally:
            self._guard.has_caught_up.set()
        return StepResult()

    async def _due_nodes(self) -> set[NodeId]:
        if not self._guard.has_caught_up.is_set():
            return set(self._others)
        heard = self._others.keys() & await self._heard()
        self._compared &= heard
        due = heard - self._compared
        # A change can get lost between two nodes that hear each other, and without an engine nobody is heard.
        if self._others and time.monotonic() - self._sampled_s > COMPARE_S:
            self._sampled_s = time.monotonic()
            due.add(random.choice(list(heard or self._others)))
        return due

    async def _compare(self, node: NodeId) -> None:
        fetches = (merged_list.fetch(self._others[node], _ANSWER_S) for merged_list in self._lists)
        for failure in await asyncio.gather(*fetches, return_exceptions=True):
            if failure is None or isinstance(failure, NotFound):  # A node of release 7227c079 has no sign-outs.
                continue
            if not isinstance(failure, FarmError | OSError):
                raise failure
            return
        self._compared.add(node)
