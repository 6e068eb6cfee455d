# SPDX-License-Identifier: Apache-2.0
"""The placement of a module whose clients all nodes share: what follows from its checks depends on the other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf

from farmd.base.net.tcp_probe import refusal
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import AllFail
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.policy.eligibility import MODULE
from farmd.daemon.policy.health import unserved
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.weights import OwnWeights, WeightLimit
from farmd.host.net.listeners import listeners
from farmd.model.cluster.nodes import MAX_WEIGHT, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import NO_RULE, Affinity, Protocol, Rule, with_listeners
from farmd.model.runtime.events import EventType
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.takeover.placement import Placement
from farmd.modules.turns import RestartTurns, Turn

_POLL_S = 0.5
_CONNECT_S = 0.5
_RECOVERY_S = 10.0
"""After its last slow request, an application has this long to work off its queue and to pass its checks again."""
_TOKEN_WEIGHT = MAX_WEIGHT // 100
"""The most that a limit of 1 % leaves of a weight."""


class AllNodes(Placement, Controller):
    """Keeps a fault that all nodes have from becoming an outage, and limits the weight as the checks ask."""

    name = "all nodes"
    wakes_on = (EventType.VIEW_STARTED, EventType.ENGINE_STARTED)

    def __init__(
        self,
        config: FarmConfig,
        supervisor: ModuleSupervisor,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        weights: OwnWeights,
        proxies: NodeProxies,
    ) -> None:
        super().__init__()
        self._config = config
        self._supervisor = supervisor
        self._engine = engine
        self._eligibility = eligibility
        self._weights = weights
        self._group = next(group.index for group in config.groups if group.name == supervisor.config.name)
        self._rules = [rule for rule in with_listeners(config.rules) if rule.group == self._group]
        for port in supervisor.config.proxied_ports:
            own_address = config.me.addresses[0]
            self._rules.append(Rule(NO_RULE, "", own_address, Protocol.TCP, port, Affinity.CLIENT_IP, self._group))
        self._proxies = proxies
        self._spreads = supervisor.config.when_all_fail is AllFail.KEEP and len(config.nodes) > 1
        self._turns = RestartTurns(config.me.id)
        self._turn = Turn.WAIT
        self._listens = True
        self._unwell: frozenset[NodeId] = frozenset()
        """The peers that last said that the module is not healthy there."""
        self._has_share = False
        self._noted: object = None
        self._silent_since_s = inf
        self._spared_until_s = -inf

    @property
    def is_usable(self) -> bool:
        """Whether the application may keep clients as a last resort when its checks fail on all nodes.

        That needs `when_all_fail = "keep"` and several nodes, and an application that listens and lacks no part.
        """
        return self._spreads and self._listens and not self._supervisor.checks.lacks_a_part()

    @property
    def is_dead(self) -> bool:
        """Whether the application does not even listen, in a module that otherwise serves on when all nodes fail."""
        return self._spreads and not self._listens

    @property
    def serves_unwell(self) -> bool:
        """Whether this node keeps its share of clients although the module's checks fail, because all nodes fail."""
        return self._has_share and self._eligibility.is_last_resort(self._group)

    async def before_start(self) -> None:
        """Prepare this node's proxy for the start of the application."""
        await self._proxies.before_start(self._supervisor.config.name)

    def note_health(self) -> None:
        """Tell `Eligibility` whether this node may keep clients despite the module's failing checks.

        Called before the engine hears that they fail. Wakes this controller if the module's health has changed.
        """
        supervisor = self._supervisor
        runs = supervisor.machine.serves
        is_healthy = supervisor.checks.verdict()[0]
        if is_healthy or not runs:
            self._listens = runs
        self._eligibility.tolerate(self._group, MODULE, self.is_usable and self._turn is not Turn.CLAIM)
        noted = (runs, is_healthy, supervisor.awaits_turn, supervisor.checks.lowest_percentage(), self._turn)
        if noted != self._noted:
            self._noted = noted
            self.wake()

    async def step(self) -> StepResult:
        """Compare the module's health here with the other nodes', to allow a restart and to limit this node's weight.

        Nodes restart a failing application one at a time. While the module is healthy, only events wake this
        controller.
        """
        supervisor = self._supervisor
        if self._is_unwell():
            began = supervisor.since
            listens = await is_listening(self._config, self._rules)
            if self._is_unwell() and supervisor.since == began:
                self._listens = listens
        await self._spare_slow_pages()
        report = await self._engine.report()
        snapshot = Snapshot(self._config, report)
        is_current = report.has_lease and self._engine.goes_by_our_config(report)
        if not is_current:
            self._decide_restart(frozenset(), frozenset(), is_well_elsewhere=False)
        elif report.started and (view := report.view):
            self._recheck(snapshot)
            serving = frozenset(member.id for member in snapshot.serving(self._group))
            out = view.unavailable[self._group] if view.unavailable else frozenset()
            self._decide_restart(serving, out, is_well_elsewhere=snapshot.others_serve(self._group))
            self._limit_weight(snapshot)
        if self._is_unwell() or supervisor.awaits_turn:
            supervisor.reconsider(has_turn=self._turn is Turn.RESTART)
        if self._turn is Turn.RESTART:
            self._turn = Turn.WAIT
        is_waiting = self._is_unwell() or supervisor.checks.lowest_percentage()[0] == 0
        return StepResult(again_s=_POLL_S if is_waiting or not is_current else None)

    def _is_unwell(self) -> bool:
        """Return whether the application runs here but fails its checks, in a module that serves on when all nodes
        fail.
        """
        return self._spreads and self._supervisor.machine.serves and not self._supervisor.serving

    async def _spare_slow_pages(self) -> None:
        """Put off a restart while the proxies' requests may keep all workers busy, at most for their `timeout`.

        A restart would cut those requests off, and the proxies would run them again on other nodes.
        """
        supervisor = self._supervisor
        if not (supervisor.config.proxied_ports and self._is_unwell() and supervisor.checks.times_out()):
            self._silent_since_s = inf
            return
        loop = asyncio.get_running_loop()
        self._silent_since_s = min(self._silent_since_s, loop.time())
        # Also before a restart is due: the check that makes it due may time out just after the last request has ended.
        if limit_s := await self._proxies.busy_limit_s(self._group, (await self._engine.report()).heard):
            self._spared_until_s = min(loop.time() + _RECOVERY_S, self._silent_since_s + limit_s)

    def _recheck(self, now: Snapshot) -> None:
        """Run the module's checks at once if the cluster's snapshot `now` shows a new failure or recovery on a peer.

        Does nothing unless the module serves on when all nodes fail.

        Otherwise the last node to fail, or the first to recover, would get all clients.
        """
        peers = now.report.heard - {self._config.me.id}
        unwell = frozenset(
            peer for peer in peers if now.report.unavailability(peer, self._group) is Unavailability.NOT_WELL
        )
        if self._spreads and unwell - self._unwell:
            self._supervisor.checks.recheck(passing=True)
        if self._spreads and self._unwell - unwell:
            self._supervisor.checks.recheck(passing=False)
        self._unwell = unwell

    def _decide_restart(self, serving: frozenset[NodeId], out: frozenset[NodeId], *, is_well_elsewhere: bool) -> None:
        """Decide whether this node may restart the application now, so that the nodes restart one at a time.

        The result is stored in `_turn`. `serving` are the nodes that have clients, and `out` those that the view marks
        unavailable. Unless the module `is_well_elsewhere`, an application that still answers is not restarted.
        """
        now_s = asyncio.get_running_loop().time()
        self._has_share = self._config.me.id in serving
        self._turns.record_view(now_s, serving, out)
        supervisor = self._supervisor
        # Bad answers on all nodes have a common cause, which a restart does not mend.
        is_due = supervisor.awaits_turn and (is_well_elsewhere or not supervisor.still_answers)
        is_due = is_due and now_s >= self._spared_until_s
        self._turn = self._turns.decide(now_s, is_due=is_due, hangs=supervisor.checks.times_out())

    def _limit_weight(self, now: Snapshot) -> None:
        """Limit this node's weight to the lowest percentage that one of the module's checks asks for.

        0 % counts as 1 % while the cluster's snapshot `now` shows that no other node would serve.
        """
        percent, check = self._supervisor.checks.lowest_percentage()
        limit = WeightLimit(percent or int(self._is_needed(now)), f"check {check} asks for {percent} %")
        self._weights.limit(self._group, "check", limit)

    def _is_needed(self, now: Snapshot) -> bool:
        """Return whether a check's limit of 0 % must count as 1 %, because no other node would serve.

        A node goes to 1 % first, and on to 0 only beside a node that has more. So the last one to get there stays.
        """
        view = now.report.view
        if view is None or view.weights[self._group][self._config.me.id] > _TOKEN_WEIGHT:
            return True
        able = {member.id for member in now.able(self._group)} - view.drained
        return all(view.weight(self._group, node) <= _TOKEN_WEIGHT for node in able)


async def is_listening(config: FarmConfig, rules: Sequence[Rule]) -> bool:
    """Return whether a socket on this node, or NAT, takes the clients of one of `rules`. Raises KernelError."""
    sockets = await asyncio.to_thread(listeners, *{rule.protocol for rule in rules})
    if len(unserved(config, rules, sockets)) < len(rules):
        return True
    tried = (
        refusal(config.local_address_for(str(rule.vip)), rule.port, _CONNECT_S)
        for rule in rules
        if rule.protocol is Protocol.TCP
    )
    return None in await asyncio.gather(*tried)
