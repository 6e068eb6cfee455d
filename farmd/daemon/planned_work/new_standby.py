# SPDX-License-Identifier: Apache-2.0
"""Gives each mirror whose primary is this node a new standby when it needs one, and says what that waits for.

`farmd.daemon.policy.new_standby` decides, and `farmd.control.operations.module_changes.new_standby` does the work.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import spares as findings
from farmd.base.findings.catalogue.module_commands import NOT_A_MIRROR_MODULE
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json
from farmd.base.phrases import duration
from farmd.client import module_path
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.values import ModuleConfig
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.standby_readiness import spares
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.policy import new_standby as policy
from farmd.daemon.policy.new_standby import Decision, FailedAttempt, Hold, MirrorFacts, Proof
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.new_standby import BY_ITSELF, NEW_STANDBY, SpareLack, SpareNeeds, StandbyOrder
from farmd.model.operations import IN_LINE, OperationPhase, OperationRecord
from farmd.model.runtime.callers import AccessRole
from farmd.modules.takeover.colocation import followed_by

_SETTLE_S = 3.0
"""A failover goes first, and a standby that is back at once needs no survey."""
_SURVEY_S, _MEASURE_S = 15.0, 300.0
"""Seconds for which the lacks of the spares, and the size of the data, are taken as they were."""
_HELD = {
    Hold.OFF: findings.NEW_STANDBY_HELD,
    Hold.DOUBT: findings.HELD_BY_DOUBT,
    Hold.STOPPED: findings.HELD_BY_STOP,
    Hold.LAYOUT: findings.HELD_BY_LAYOUT,
    Hold.PACKAGE: findings.HELD_BY_PACKAGE,
    Hold.DRAIN: findings.HELD_BY_DRAIN,
}
_OUTDATED = (findings.NEW_STANDBY_NOT_DUE, findings.NEW_STANDBY_HELD, findings.NO_SPARE)
"""These refusals only say that things have changed since the survey."""


class Absent(Protocol):
    """Knows who is gone."""

    @property
    def gone_s(self) -> Mapping[str, float]:
        """For how many seconds each absent member has been gone."""


@dataclass(slots=True)
class _Search:
    """What is known of the spares for one mirror, and since when."""

    lacks: dict[str, list[SpareLack]]
    needs: SpareNeeds
    surveyed_s: float
    measured_s: float
    refusal: FarmError | None = None
    """Why the operation could not begin after this survey."""


class NewStandbys(Controller):
    """Looks for spares, begins the operation, and answers whether this node could be a spare."""

    name = "spares"
    every_s = 2.0

    def __init__(
        self,
        config: FarmConfig,
        modules: ModuleManager,
        absent: Absent,
        report: Callable[[], Awaitable[EngineReport]],
        operations: Operations,
        nodes: ClusterNodes,
        emit: EmitEvent,
        tell: Callable[[str], Awaitable[None]],
    ) -> None:
        """`tell` sends a sentence to the people who are notified."""
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/spares/{module}", "Spare", self._examine, "POST", AccessRole.ADMIN, is_command=False),
            ApiRoute("/v1/new-standbys", "Operation", self._check, "POST", AccessRole.ADMIN, is_command=False),
        )
        self._config, self._modules, self._absent, self._report = config, modules, absent, report
        self._operations, self._nodes, self._tell = operations, nodes, tell
        self._me = config.me.name
        self._mirrored = {module.name: module for module in config.modules if module.pair}
        self._own = [module for module in self._mirrored.values() if module.name in modules.supervisors]
        self._searches: dict[str, _Search] = {}
        self._failed_s: dict[str, float] = {}
        """When this farmd has first seen each failed operation, by ident. The record's time is a wall clock's."""
        self._made_good: set[str] = set()
        """The failed operations after which a standby has passed all the same."""

    async def step(self) -> StepResult:
        """Decide for each mirror, and begin what is due."""
        if not self._own or self._modules.mirrors is None:
            return StepResult(again_s=UNTIL_WOKEN)
        open_findings: list[Finding] = []
        for module in self._own:
            open_findings += await self._tend(module)
        return StepResult(open_findings)

    async def _tend(self, module: ModuleConfig) -> list[Finding]:
        """Begin the operation for `module` if it is due, and return what the status says of its next standby."""
        record = self._operations.book.find(f"{NEW_STANDBY}:{module.name}")
        is_under_way = record is not None and record.is_pending and record.leader == self._me
        failed = self._failed_attempt(record)
        gone_s = self._absent.gone_s.get(self._modules.pair(module.name).peer, 0.0)
        is_quiet = gone_s < _SETTLE_S and failed is None
        facts = None if is_under_way or is_quiet else await self._facts(module, failed)
        if facts and record and facts.proof is Proof.PASSED:
            self._made_good.add(record.ident)
        if facts is None or not facts.needs_standby:
            self._searches.pop(module.name, None)
            return []
        try:
            search = await self._search(module, facts)
        except FarmError as error:
            return [findings.HELD_BY_ERROR(module=module.name, me=self._me, cause=error.cause)]
        decision = policy.decide(facts, [node for node, lacks in search.lacks.items() if not lacks])
        if decision.order and decision.is_due and search.refusal is None:
            try:
                await self._begin(decision.order)
                return []
            except FarmError as error:
                search.refusal = error
        return self._findings(facts, decision, search, record.failure if record else "")

    async def _begin(self, order: StandbyOrder) -> None:
        await self._operations.begin(NEW_STANDBY, order, BY_ITSELF)
        if order.node != order.standby:
            why = "has not passed" if order.standby in order.tried else "is gone"
            text = f"{order.module} gets a new standby on {order.node}, because {order.standby} {why}"
            self._emit("standby.moves", text, {"module": order.module, "from": order.standby, "to": order.node})
            if order.node not in order.tried:
                await self._tell(text)

    def _failed_attempt(self, record: OperationRecord | None) -> FailedAttempt | None:
        """Return the attempt of `record` if it has failed. One that has only left the line was no attempt."""
        if record is None or record.phase is not OperationPhase.FAILED or record.ident in self._made_good:
            return None
        order = from_json(StandbyOrder, record.order)
        if record.step == IN_LINE and not record.request:
            if not order.tried:
                return None
            order = replace(order, node=order.tried[-1], tried=order.tried[:-1])  # The attempt before it counts.
        ago_s = time.monotonic() - self._failed_s.setdefault(record.ident, time.monotonic())
        return FailedAttempt(order, ago_s, is_aborted=bool(record.request))

    async def _facts(self, module: ModuleConfig, failed: FailedAttempt | None) -> MirrorFacts:
        """Collect what the decision about `module` goes by. Raises FarmError if the engine does not answer."""
        pair, view = self._modules.pair(module.name), (await self._report()).view
        assert self._modules.mirrors is not None
        facts = MirrorFacts(
            module.name,
            pair.peer,
            await self._modules.mirrors.status(module.name),
            self._config.heal_after_s,
            gone_s=self._absent.gone_s.get(pair.peer),
            drained=[member.name for member in self._config.members if view and member.id in view.drained],
            runs=pair.runs,
            is_layout_due=pair.change.data()["is_due"],
            is_package=module.source != MODULE_FILE,
            failed=failed,
        )
        if pair.is_primary and facts.gone_s is None:
            with suppress(FarmError, KeyError):
                trial = (await self._nodes.call(pair.peer, "GET", module_path(module.name))).data["trial"]
                replica = (await self._nodes.call(pair.peer, "GET", f"/v1/mirrors/{module.name}")).data
                return replace(facts, proof=policy.proof_of(trial, replica))
        return facts

    async def _search(self, module: ModuleConfig, facts: MirrorFacts) -> _Search:
        """Return what each candidate lacks for `module`, and ask them anew if that is due. Raises FarmError."""
        known, now_s = self._searches.get(module.name), time.monotonic()
        if known and now_s < known.surveyed_s + _SURVEY_S:
            return known
        if known and now_s < known.measured_s + _MEASURE_S:
            needs, measured_s = known.needs, known.measured_s
        else:
            needs, measured_s = await self._measure(module, facts), now_s
        candidates = await self._candidates(module)
        asked = (spares.lacks_of(self._config, self._nodes, module, node, needs) for node in candidates)
        lacks = dict(zip((node.name for node in candidates), await asyncio.gather(*asked), strict=True))
        self._searches[module.name] = _Search(lacks, needs, time.monotonic(), measured_s)
        return self._searches[module.name]

    async def _measure(self, module: ModuleConfig, facts: MirrorFacts) -> SpareNeeds:
        return await spares.measure_needs(module, list(facts.replica.get("copies", {}).values()))

    async def _candidates(self, module: ModuleConfig) -> list[Member]:
        """Return the nodes of the view that have no replica of `module`, the best first.

        Best is one that has a module which runs with this one, and then one that has few replicas.
        """
        view = (await self._report()).view
        followed = {name: followed_by(other, self._config.modules) for name, other in self._mirrored.items()}

        def rank(node: Member) -> tuple[bool, int]:
            there = [name for name, other in self._mirrored.items() if other.is_on(node.name)]
            has_partner = any(followed[name] == module.name or followed[module.name] == name for name in there)
            return not has_partner, len(there)

        present = [node for node in self._config.nodes if view and node.id in view.members]
        return sorted((node for node in present if not module.is_on(node.name)), key=rank)

    def _findings(self, facts: MirrorFacts, decision: Decision, search: _Search, failure: str) -> list[Finding]:
        """Return what the status says of a mirror that waits. `failure` is that of its last operation."""
        about = {"module": facts.module, "standby": facts.standby, "me": self._me}
        order, earlier = decision.order, facts.earlier
        if order is None:
            unfit = [_unfit(facts.module, node, lacks) for node, lacks in search.lacks.items()]
            return unfit or [findings.NO_SPARE(**about)]
        wait = duration(max(1, math.ceil(decision.wait_s)))
        if decision.hold is not None:
            return [_HELD[decision.hold](**about, spare=order.node, drained=facts.drained)]
        if search.refusal is not None and not any(kind.matches(search.refusal) for kind in _OUTDATED):
            return [findings.NEW_STANDBY_FAILED(**about, node=order.node, cause=search.refusal.cause)]
        if earlier is not None and not earlier.is_aborted:
            return [
                findings.NEW_STANDBY_FAILED(
                    **about, node=earlier.order.node, cause=failure, spare=order.node, wait=wait
                )
            ]
        return [findings.NEW_STANDBY_PLANNED(**about, spare=order.node, wait=wait)]

    # -- the API ----------------------------------------------------------------------------------------------------

    async def _examine(self, module: str, body: SpareNeeds) -> spares.SpareData:
        """Return what this node lacks to become the standby of a module."""
        if module not in self._mirrored:
            raise NOT_A_MIRROR_MODULE.error(module=module)
        return await spares.examine_spare(self._config, self._mirrored[module], body)

    async def _check(self, body: StandbyOrder) -> Operation:
        """Check that a module's standby may move by itself now, and that the named node is fit. Changes nothing."""
        about = {"module": body.module, "me": self._me}
        module = next((own for own in self._own if own.name == body.module), None)
        if module is None:
            raise findings.NEW_STANDBY_NOT_DUE.error(**about)
        facts = await self._require_due(module, body)
        if body.node != body.standby:
            spare = next((node for node in await self._candidates(module) if node.name == body.node), None)
            if spare is None:
                raise findings.NEW_STANDBY_NOT_DUE.error(**about)
            needs = await self._measure(module, facts)
            if lacks := await spares.lacks_of(self._config, self._nodes, module, spare, needs):
                raise _as_error(_unfit(module.name, spare.name, lacks))
            await self._require_due(module, body)  # The survey may have taken long.
        return Operation(accepted=True, text=f"{body.node} may become the standby of {body.module}")

    async def _require_due(self, module: ModuleConfig, order: StandbyOrder) -> MirrorFacts:
        """Return the facts of `module`. Raises Refused if `order` is not to run now."""
        facts = await self._facts(module, None)
        about = {"module": module.name, "standby": order.standby, "spare": order.node, "me": self._me}
        if not policy.is_still_wanted(facts, order):
            raise findings.NEW_STANDBY_NOT_DUE.error(**about)
        if hold := policy.hold_of(facts):
            raise _as_error(_HELD[hold](**about, drained=facts.drained))
        return facts


def _unfit(module: str, node: str, lacks: Sequence[SpareLack]) -> Finding:
    return findings.SPARE_UNFIT(
        module=module,
        node=node,
        reasons=[lack["reason"] for lack in lacks],
        cause="; ".join(lack["cause"] for lack in lacks),
        step=". ".join(lack["step"].rstrip(".") for lack in lacks),
    )


def _as_error(finding: Finding) -> FarmError:
    return finding.variant(about="the new standby").as_error()
