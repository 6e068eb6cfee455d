# SPDX-License-Identifier: Apache-2.0
"""This node's part in a rolling operation: a lease, which keeps its clients away while the operation renews it."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, field, replace

from starlette.requests import Request

from farmd.base.clock import boot_id, boot_ns
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue import rolling
from farmd.base.findings.catalogue.api import OUT_OF_RANGE
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.base.findings.finding import Finding
from farmd.client import roll_path
from farmd.cluster.balancing.canary import judge_canary, without_statuses
from farmd.cluster.balancing.tallies import Votes
from farmd.config.farm.values import FarmConfig
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.proxied_turn import ProxiedTurn
from farmd.daemon.modules.requests import RollBody, ScriptBody, StageBody
from farmd.daemon.network.clients.balancing import LoadBalancing
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.daemon.network.clients.keepalive import KeptConnections
from farmd.daemon.policy.eligibility import MET, unmet
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.policy.rolling import canary_percent, concerned, group_state, on_all_nodes
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.daemon.runtime.weights import OwnWeights, WeightLimit
from farmd.model.answers import Operation
from farmd.model.rolling import ROLL_LEASE_S, CanaryData, RollData, RollStage
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.planned_restart import restart_unit, supervisors_of
from farmd.modules.supervisor import ModuleSupervisor

_ROLL = "roll"
"""The name of the condition, and of the limit of the weight."""
_ON_TRIAL = (RollStage.OUT, RollStage.CANARY)
"""The stages in which a failure is the operation's to mend, and counts against no module."""
_STEP_S = 0.5
_PEERS_S = 2.0
_LONGEST_TEXT = 200


@dataclass(frozen=True, slots=True)
class RollLease:
    """The hold that a rolling operation has on this node. An empty `ident` means that there is none."""

    ident: str = ""
    boot: str = ""
    until_ns: int = 0
    what: str = ""
    by: str = ""
    concerned: tuple[str, ...] = ()
    checked: tuple[str, ...] = ()
    stage: RollStage = RollStage.SERVING
    turn: str = ""
    keeps: tuple[str, ...] = ()
    percents: dict[str, int] = field(default_factory=dict)
    """By group, how much of its weight a canary takes."""


class RollingNode(Controller):
    """Holds at most one lease, also across a restart of farmd. `farmd.control.operations.rolling` is the other end."""

    name = "rolling"
    tolerates = (FarmError, OSError, RuntimeError)  # Out of descriptors or threads.

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        weights: OwnWeights,
        modules: ModuleManager,
        balancing: LoadBalancing | None,
        clients: ClientSockets,
        kept: KeptConnections | None,
        proxied: ProxiedTurn,
        nodes: ClusterNodes,
        emit: EmitEvent,
    ) -> None:
        super().__init__(emit)
        control = AccessRole.CONTROL
        self.routes = (
            ApiRoute("/v1/rolls/{roll}", "Roll", self._begin, "PUT", control, is_command=False),
            ApiRoute("/v1/rolls/{roll}", "Roll", self._get),
            ApiRoute("/v1/rolls/{roll}/renew", "Operation", self._renew, "POST", control, is_command=False),
            ApiRoute("/v1/rolls/{roll}/stage", "Operation", self._enter, "POST", control, is_command=False),
            ApiRoute("/v1/rolls/{roll}/end", "Operation", self._end, "POST", control, is_command=False),
            ApiRoute("/v1/rolls/{roll}/script", "Operation", self._start_script, "POST"),
            ApiRoute("/v1/rolls/{roll}/check-script", "Operation", self._check_script, "POST", is_command=False),
            ApiRoute("/v1/rolls/{roll}/measure", "Operation", self._measure, "POST", control, is_command=False),
            ApiRoute("/v1/rolls/{roll}/votes", "CanaryVotes", self._votes),
            ApiRoute("/v1/rolls/{roll}/canary", "Canary", self._judge),
            ApiRoute("/v1/units/{unit}/restart", "Operation", self._restart_unit, "POST", is_command=False),
        )
        self._config = config
        self._engine = engine
        self._eligibility = eligibility
        self._weights = weights
        self._modules = modules
        self._balancing = balancing
        self._kept = kept
        self._proxied = proxied
        self._clients = clients
        self._nodes = nodes
        self._script: asyncio.Task[str] | None = None
        self._withdrawn: set[int] = set()
        self._file = StateFile.of_type(RollLease, config.run_dir / "roll.json", RollLease())
        stored = self._file.read()
        self._lease = stored if stored.boot == boot_id() else RollLease()
        self._apply_lease()

    def holder(self) -> str:
        """Return the id of the rolling operation that holds this node; "" if none does."""
        return self._lease.ident

    async def step(self) -> StepResult:
        """End a rolling operation's hold on this node once its lease has expired, unless its script still runs.

        The node then takes its clients again.
        """
        lease = self._lease
        if lease.ident and boot_ns() >= lease.until_ns and not self._script_runs():
            if lease.until_ns:
                self._emit("roll.lapsed", f"the {lease.what} by {lease.by} has gone silent, and is given up")
            self._set_lease(RollLease())
        return StepResult(again_s=_STEP_S if self._lease.ident else None)

    async def show(self) -> ControllerStatus:
        """Report the rolling operation that holds this node, with a finding while the node is drained or a canary."""
        lease = self._lease
        rolls = [{"what": lease.what, "by": lease.by, "groups": list(self._concerned_groups())}] if lease.ident else []
        return ControllerStatus(rolls, [] if lease.stage is RollStage.SERVING else [self._finding()])

    # -- what follows from the lease --------------------------------------------------------------------------------

    def _set_lease(self, lease: RollLease) -> None:
        """Make `lease` the present hold of a rolling operation on this node: save it and put its stage into effect.

        An empty `RollLease` ends the hold. If it is another operation's than before, the canary's measurements are
        reset.
        """
        before = self._lease
        if (before.stage is RollStage.OUT) != (lease.stage is RollStage.OUT):
            self._log_step(has_begun=lease.stage is RollStage.OUT)
        if lease.ident != before.ident:
            self._script = None
            self._proxied.measure(())
            if self._balancing is not None:
                self._balancing.measure(())
        self._lease = lease
        self._file.try_write(lease)
        self._apply_lease()
        self.wake()

    def _apply_lease(self) -> None:
        """Put the present stage of the rolling operation into effect on this node.

        While the node drains or is out, the concerned groups get no clients here; a canary's weights are limited.
        Modules are told whether their failures are the operation's to mend.
        """
        lease = self._lease
        before = self._withdrawn
        is_away = lease.stage in (RollStage.DRAINING, RollStage.OUT)
        self._withdrawn = {
            group for name, group in self._concerned_groups().items() if is_away and name not in lease.keeps
        }
        for group in self._withdrawn:
            self._eligibility.tolerate(group, _ROLL, lease.stage is RollStage.DRAINING)
            self._eligibility.report(group, _ROLL, unmet(self._finding(), is_planned=True))
        for group in before - self._withdrawn:
            self._eligibility.report(group, _ROLL, MET)
            self._eligibility.skip_hold_down(group)
        if self._kept is not None:
            self._kept.set_rolled_groups(self._withdrawn if lease.stage is RollStage.DRAINING else set())
        for group in shared_groups(self._config):
            self._weights.limit(group, _ROLL, self._limit(group))
        for name, supervisor in self._modules.supervisors.items():
            supervisor.set_rolled(lease.stage in _ON_TRIAL and name in (*lease.concerned, *lease.checked))

    def _log_step(self, *, has_begun: bool) -> None:
        """Log for each concerned module that this node's step in a rolling operation `has_begun`, or else has ended.

        Also resets the load balancing's history of the concerned groups.

        The events tell the stories that what happens now is planned.
        """
        lease = self._lease
        kind = ModuleEventType.ROLL_REQUESTED if has_begun else ModuleEventType.ROLLED
        for name in lease.concerned:
            if name in self._modules.supervisors and name not in self._config.single:
                text = f"{name} {'has' if has_begun else 'has had'} its turn in the {lease.what}"
                self._emit(kind, text, {"module": name, "by": lease.by})
        if self._balancing is not None:
            self._balancing.forget(self._concerned_groups().values())

    def _concerned_groups(self) -> dict[str, int]:
        """Return the index, by name, of each group that the rolling operation concerns and whose
        clients nodes share.
        """
        config = self._config
        used = sorted({*config.proxied, *(rule.group for rule in config.rules)}.intersection(shared_groups(config)))
        return {name: group for group in used if (name := config.groups[group].name) in self._lease.concerned}

    def _is_all_proxied(self) -> bool:
        return bool(groups := set(self._concerned_groups().values())) and groups <= self._config.proxied.keys()

    def _vacated(self, now: Snapshot) -> list[int]:
        """Return the indexes of the groups that the rolling operation drains here, and whose new clients go elsewhere.

        `now` is the cluster's snapshot.
        """
        me = self._config.me.id
        return [group for group in self._withdrawn if not now.report.bitmaps[group].own and not now.serves(me, group)]

    def _limit(self, group: int) -> WeightLimit:
        """Return the limit on this node's weight in `group`: 100 % unless the node is a canary."""
        return WeightLimit(self._lease.percents.get(self._config.groups[group].name, 100), "it is a canary")

    def _weight(self, now: Snapshot, group: int) -> int:
        """Return this node's weight in `group` according to the snapshot `now`; 0 without a view."""
        return now.report.view.weights[group][self._config.me.id] if now.report.view else 0

    def _ceiling(self, now: Snapshot, group: int) -> int:
        """Return the weight that this node would have in `group` without its own limits."""
        return self._weights.ceiling(group, self._weight(now, group))

    def _finding(self) -> Finding:
        lease = self._lease
        return ROLL_UNDER_WAY(
            what=lease.what,
            by=lease.by,
            turn=lease.turn,
            server=self._config.me.name,
            groups=[self._config.groups[group].name for group in sorted(self._withdrawn)],
            is_draining=lease.stage is RollStage.DRAINING,
            is_out=lease.stage is RollStage.OUT,
            is_canary=lease.stage is RollStage.CANARY,
            lease_s=ROLL_LEASE_S,
        )

    def _script_runs(self) -> bool:
        return self._script is not None and not self._script.done()

    async def _snapshot(self) -> Snapshot:
        return Snapshot(self._config, await self._engine.report())

    # -- the API ----------------------------------------------------------------------------------------------------

    def _require_lease(self, request: Request) -> RollLease:
        """Return the lease of the rolling operation that `request` names. Raises FarmError if it does not hold this
        node.
        """
        if request.path_params["roll"] != self._lease.ident or not self._lease.until_ns:
            raise rolling.ROLL_LAPSED.error(me=self._config.me.name, lease_s=ROLL_LEASE_S)
        return self._lease

    async def _begin(self, request: Request, body: RollBody) -> RollData:
        """Take this node's lease for a rolling operation, unless another one has it.

        Its holder may call again to change what the operation concerns.
        """
        ident = str(request.path_params["roll"])
        if (other := self._lease).ident not in ("", ident):
            raise rolling.ROLL_BUSY.error(me=self._config.me.name, what=other.what, by=other.by, lease_s=ROLL_LEASE_S)
        paths = [str(path) for path in (body.path, *(body.paths or ())) if path]
        names = concerned(self._config, body.module, "").union(*(concerned(self._config, "", path) for path in paths))
        if body.whole_node:
            names = on_all_nodes(self._config)
        supervisors = self._modules.supervisors
        # New files may break a neighbour, too. One that fails already must not stand in the way.
        # An application's files are its own, and a neighbour's failure must not undo its release.
        may_harm = set(paths).difference(shared.path for shared in self._config.shared if shared.application)
        neighbours = {name for name in self._modules.serving_shared_files() if may_harm and supervisors[name].serving}
        checked = tuple(name for name in supervisors if name in names | neighbours)
        lease = other if other.ident else RollLease(ident, boot_id(), by=request.state.caller.name)
        what = body.what[:_LONGEST_TEXT]
        self._set_lease(
            replace(lease, until_ns=_deadline_ns(), what=what, concerned=tuple(sorted(names)), checked=checked)
        )
        return await self._get(request)

    async def _get(self, request: Request) -> RollData:
        """Return this node's stage, weights, remaining connections and script in a rolling operation."""
        now = await self._snapshot()
        lease = self._require_lease(request)
        groups = self._concerned_groups().values()
        connections: int | None = 0
        if lease.stage is RollStage.DRAINING and (vacated := self._vacated(now)):
            connections = await self._count_remaining(now, vacated)
        return RollData(
            stage=lease.stage,
            groups=[group_state(now, group) for group in groups],
            modules=list(lease.checked),
            is_drained=now.report.view is not None and self._config.me.id in now.report.view.drained,
            is_primary=any(
                supervisor.config.pair and supervisor.machine.runs for supervisor in self._modules.supervisors.values()
            ),
            is_weighed=all(
                self._weight(now, group) <= self._limit(group).of(self._ceiling(now, group)) for group in groups
            ),
            connections=connections,
            script_runs=self._script_runs(),
            script_failure=self._script.result() if self._script is not None and self._script.done() else None,
        )

    async def _count_remaining(self, now: Snapshot, groups: list[int]) -> int | None:
        """Return how many connections and proxied requests of `groups` this node still has in a rolling drain.

        `now` is the cluster's snapshot. Return None if connections cannot be counted, as behind an external load
        balancer.
        """
        requests = await self._proxied.waiting(now, groups)
        if not any(rule.group in groups for rule in self._config.rules):
            return requests
        return requests + await asyncio.to_thread(self._clients.count, groups) if self._config.filters else None

    async def _renew(self, request: Request, body: NoBody) -> Operation:
        """Renew a rolling operation's lease on this node."""
        self._set_lease(replace(self._require_lease(request), until_ns=_deadline_ns()))
        return Operation(accepted=True, text=f"the lease lasts for {ROLL_LEASE_S} s")

    async def _enter(self, request: Request, body: StageBody) -> Operation:
        """Put this node into a stage of a rolling operation: drain it, make it a canary, or let it serve again."""
        if body.stage not in tuple(RollStage):
            raise rolling.NO_SUCH_ROLL_STAGE.error(stage=repr(body.stage), known=RollStage)
        if not 0 <= (share := body.share_percent) < 100:
            raise OUT_OF_RANGE.error(name="share_percent", text=share, span="whole number from 0 to 99")
        now = await self._snapshot()
        groups = self._concerned_groups() if share else {}
        lease = replace(
            self._require_lease(request),
            stage=RollStage(body.stage),
            turn=body.turn[:_LONGEST_TEXT],
            keeps=tuple(map(str, body.keeps or ())),
            percents={
                name: canary_percent(now, group, self._ceiling(now, group), share) for name, group in groups.items()
            },
        )
        self._set_lease(lease)
        await self._eligibility.flush(now.report, *self._concerned_groups().values())
        if body.cuts:
            await asyncio.to_thread(self._clients.end_all, self._vacated(now))
            await asyncio.to_thread(self._proxied.end_all, self._vacated(now))
        return Operation(accepted=True, text=f"{self._config.me.name} is in the stage {body.stage}")

    async def _end(self, request: Request, body: NoBody) -> Operation:
        """End a rolling operation's lease on this node. A script that still runs keeps the clients
        away until it ends.
        """
        lease = self._require_lease(request)
        self._set_lease(replace(lease, until_ns=0) if self._script_runs() else RollLease())
        return Operation(accepted=True, text=f"the {lease.what} is over")

    async def _check_script(self, body: ScriptBody) -> Operation:
        """Refuse a script that a rolling operation could not run on this node. This needs no lease."""
        await self._modules.module(body.module)  # It raises if there is none.
        supervisor = self._modules.supervisors[body.module]
        if supervisor.config.has_one_owner:
            raise rolling.ROLL_NEEDS_ALL_NODES.error(module=body.module)
        folder = supervisor.config.scripts
        if not await asyncio.to_thread(_is_script, supervisor, body.script):
            raise rolling.NO_SUCH_SCRIPT.error(script=repr(body.script), folder=folder, me=self._config.me.name)
        return Operation(accepted=True, text=f"{body.module} is about to run its script {body.script}")

    async def _start_script(self, request: Request, body: ScriptBody) -> Operation:
        """Start one of a module's own scripts, once for each lease."""
        answer = await self._check_script(body)
        self._require_lease(request)
        if body.dry_run:
            return answer
        supervisor = self._modules.supervisors[body.module]
        if self._script is None:
            self._script = asyncio.create_task(_run_script(supervisor, body), name=f"script of {body.module}")
        return Operation(accepted=True, text=f"{body.module} runs its script {body.script}")

    async def _restart_unit(self, unit: str, body: NoBody) -> Operation:
        """Restart a module's service so that it loads new files, and answer when it has started again.

        `accepted` is false if its module does not run on this node. During this node's step in a rolling operation, the
        module joins those that the operation checks, whose failures use up no restarts.
        """
        if not (supervisors := supervisors_of(unit, self._modules.supervisors.values())):
            raise rolling.NO_MODULE_HAS_UNIT.error(unit=repr(unit), me=self._config.me.name)
        if (lease := self._lease).stage in _ON_TRIAL:
            names = (supervisor.config.name for supervisor in supervisors if supervisor.config.pair is None)
            self._set_lease(replace(lease, checked=tuple(dict.fromkeys((*lease.checked, *names)))))
        is_restarted = await restart_unit(unit, supervisors)
        return Operation(accepted=is_restarted, text=f"{unit} {'is restarted' if is_restarted else 'stays stopped'}")

    async def _measure(self, request: Request, body: NoBody) -> Operation:
        """Begin to measure how this node's clients fare, for a canary's verdict."""
        self._require_lease(request)
        groups = self._concerned_groups().values()
        if self._balancing is not None:
            self._balancing.measure(groups)
        elif not self._is_all_proxied():
            raise rolling.CANARY_UNMEASURED.error(me=self._config.me.name)
        self._proxied.measure(groups)
        return Operation(accepted=True, text="the traffic is measured")

    async def _votes(self, request: Request) -> dict[str, list[Votes]]:
        """Return, by group and symptom, how many of this node's measured clients have had it, of how many."""
        self._require_lease(request)
        if self._balancing is None or not self._balancing.trial:
            raise rolling.CANARY_UNMEASURED.error(me=self._config.me.name)
        return {self._config.groups[group].name: measured.votes() for group, measured in self._balancing.trial.items()}

    async def _judge(self, request: Request) -> CanaryData:
        """Return the canary's verdict from comparing this node's clients with those of the nodes that answer.

        The other nodes count later, so a fault that all have is not blamed on the canary.
        """
        self._require_lease(request)
        if self._is_all_proxied():
            return await self._proxied.judge(self._concerned_groups().values())
        own = await self._votes(request)
        answers = await self._nodes.call_all("GET", f"{roll_path(self._lease.ident)}/votes", within_s=_PEERS_S)
        peer_answers = (
            answer.data for node in self._nodes.others if not isinstance(answer := answers[node], FarmError)
        )
        peers = [
            {name: [Votes(*counts) for counts in by_group[name]] for name in by_group} for by_group in peer_answers
        ]
        own_requests, other_requests = await self._proxied.votes(self._concerned_groups().values())
        verdict = judge_canary(own | own_requests, [*peers, other_requests])
        trials = self._balancing.trial.items() if self._balancing else ()
        verdict["without_statuses"] = without_statuses(
            {self._config.groups[group].name: measured for group, measured in trials}
        )
        return verdict


def _is_script(supervisor: ModuleSupervisor, name: str) -> bool:
    """Return whether `name` is an executable file directly in the script folder of the module of `supervisor`."""
    path = supervisor.config.scripts / name
    return "/" not in name and os.path.isfile(path) and os.access(path, os.X_OK)


async def _run_script(supervisor: ModuleSupervisor, body: ScriptBody) -> str:
    """Run the module's script that `body` names, and return how it failed, or "".

    It runs outside the application's control group, so that it may restart the application.
    """
    arguments = list(map(str, body.arguments or ()))
    try:
        end = await supervisor.rolling_scripts.run(body.script, arguments, supervisor.config.guard.script_s)
        return end.failure
    except (FarmError, OSError, RuntimeError, ValueError) as error:
        return f"{body.script} cannot be run: {error}"


def _deadline_ns() -> int:
    """Return when a lease that is taken or renewed now ends, in CLOCK_BOOTTIME nanoseconds."""
    return boot_ns() + ROLL_LEASE_S * 10**9
