# SPDX-License-Identifier: Apache-2.0
"""Reports that `client_limits` refuse clients on this node. Nothing else shows it: the application never sees them."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from dataclasses import dataclass

from farmd.base.findings.catalogue.limits import CLIENTS_LIMITED
from farmd.base.findings.finding import Finding
from farmd.base.phrases import counted
from farmd.cluster.filter.limits import KernelLimits
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.model.refusals import LimitedRules

RECENT_S = 300.0
_NAMED_CLIENTS = 3


@dataclass(frozen=True, slots=True)
class _Refusals:
    """The attempts that one limit has refused between two readings."""

    at_s: float
    attempts: int
    by_client: Counter[str]


class LimitRefusals(Controller):
    """Reads the filter's counts of refused attempts, and warns until they have stood still for `RECENT_S`."""

    name = "limit_refusals"
    every_s = 5.0

    def __init__(self, config: FarmConfig, kernel: KernelLimits, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._kernel = kernel
        self._limited = [limited for limited in config.limited_rules if not limited.limits.dry_run]
        self._totals: dict[LimitedRules, tuple[int, Counter[str]]] = {}
        self._recent = {limited: deque[_Refusals]() for limited in self._limited}

    async def step(self) -> StepResult:
        """Read each client limit's count of refusals, and warn of the limits that have refused clients lately."""
        now_s = asyncio.get_running_loop().time()
        findings = []
        for limited, recent in self._recent.items():
            if refusals := self._new_refusals(limited, now_s):
                recent.append(refusals)
            while recent and now_s - recent[0].at_s > RECENT_S:
                recent.popleft()
            if recent:
                findings.append(self._finding(limited))
        return StepResult(findings, again_s=None if self._limited else UNTIL_WOKEN)

    def _new_refusals(self, limited: LimitedRules, now_s: float) -> _Refusals | None:
        """Read the filter's counts for `limited`, and return the refusals since the last reading, or None if none.

        The first reading also returns None: the refusals before it have no time, and may be a dry run's. So does a
        reading after the counts were reset.
        """
        before = self._totals.get(limited)
        attempts = self._kernel.count_excess(limited)
        if before is not None and attempts == before[0]:  # Listing the clients costs far more.
            return None
        (data,) = self._kernel.read([limited])
        by_client = Counter({client["client"]: client["attempts"] for client in data["clients"]})
        self._totals[limited] = (attempts, by_client)
        if before is None or attempts < before[0]:
            return None
        return _Refusals(now_s, attempts - before[0], by_client - before[1])

    def _finding(self, limited: LimitedRules) -> Finding:
        """Return the warning that the limits of `limited` have refused clients lately, naming the worst clients."""
        recent = self._recent[limited]
        by_client = sum((refusals.by_client for refusals in recent), Counter[str]())
        group = next(rule.group for rule in self._config.rules if rule.index in limited.rules)
        owner = self._stating_module(limited.name)
        return CLIENTS_LIMITED(
            group=self._config.groups[group].name,
            server=self._config.me.name,
            limited=owner or limited.name,
            owner=owner,
            attempts=counted(sum(refusals.attempts for refusals in recent), "attempt"),
            clients=[client for client, _ in by_client.most_common(_NAMED_CLIENTS)],
        )

    def _stating_module(self, name: str) -> str:
        """Return the name of the module whose file sets the client limits of the module `name`.

        A proxy may inherit its limits from the application behind it. Returns "" if `name` is no module, but a rule of
        farm.toml.
        """
        for module in self._config.modules:
            if module.name == name:
                return module.proxy.module if module.proxy and "client_limits" not in module.stated_keys else name
        return ""
