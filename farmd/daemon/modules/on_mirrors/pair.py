# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror` on one of its two nodes: gives the takeover machine facts, and carries out its commands."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from farmd.base.errors import DaemonUnreachable, FarmError, Refused
from farmd.base.findings.catalogue.directories import IMAGE_NOT_FILLED, NO_ROOM_TO_COPY
from farmd.base.findings.catalogue.footprint import STANDBY_LACKS_FILES
from farmd.base.findings.catalogue.module_commands import (
    MIRROR_UNREACHABLE,
    SWITCHOVER_NOT_IN_SYNC,
    SWITCHOVER_NOT_PRIMARY,
    SWITCHOVER_STANDBY_AWAY,
    SWITCHOVER_STANDBY_DRAINED,
    SWITCHOVER_STANDBY_STOPPED,
)
from farmd.base.findings.catalogue.modules import STANDBY_STOPPED
from farmd.base.findings.catalogue.shortage import NODE_RUN_OUT
from farmd.base.findings.catalogue.updates import APPLICATION_UPDATING
from farmd.base.findings.finding import Finding, event_of
from farmd.base.net.codec import to_json
from farmd.base.phrases import counted
from farmd.client import module_path
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.control import Filter
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import MirrorConfig, load
from farmd.config.module.values import guests_on
from farmd.daemon.mirrors.manager import Mirrors, MirrorsModule
from farmd.daemon.mirrors.promotion import Promotion, weigh_promotion
from farmd.daemon.modules.add_and_remove.plan import no_failover_warning
from farmd.daemon.modules.on_mirrors.layout import MirrorChange
from farmd.daemon.modules.on_mirrors.mirror_starter import MIRROR_STARTS, MirrorStarter
from farmd.daemon.modules.on_mirrors.move_holds import MoveAnnouncer
from farmd.daemon.modules.on_mirrors.pair_clients import PairClients
from farmd.daemon.modules.on_mirrors.replica import (
    BLANK,
    REPLACED,
    beside_serving_peer,
    promote_command,
    refusal_seen,
    replica_seen_from,
    without_register,
)
from farmd.daemon.modules.on_mirrors.restart_policies import RestartPolicyRemover
from farmd.daemon.modules.on_mirrors.syncing import CommitWatch
from farmd.daemon.modules.on_mirrors.updating import ApplicationUpdate
from farmd.daemon.modules.requests import (
    CommandBody,
)
from farmd.daemon.modules.services import ApplicationCheckpoint, StraySweep
from farmd.daemon.modules.standby_readiness.footprint import FootprintMonitor
from farmd.daemon.modules.standby_readiness.readiness import PairReadiness
from farmd.daemon.network.probes.firewall import firewall_problem
from farmd.daemon.policy.eligibility import MET, MODULE, Condition, unmet
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import Controller, StepResult, keep_running
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders
from farmd.mirror.connection.agent_calls import NO_OPTIONS, VerbOptions
from farmd.mirror.datapath.guard_mounts import backing, replica_path
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.modules.machine import ModuleState, Readiness, WaitReason
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.takeover.colocation import Colocation, FollowedSeen, followed_by
from farmd.modules.takeover.pair import (
    AllowApplication,
    AskForHandover,
    DirectMirror,
    MirrorVerb,
    PairSeen,
    PairState,
    ReplicaRole,
    ReplicaSeen,
    ReportPair,
    TakeoverMachine,
    can_hand_over,
)
from farmd.modules.takeover.placement import Placement
from farmd.status.stories.book import FORMER_OWNERS, UNSERVED_MS

_SOON_S = 0.03
"""Seconds between steps while this node waits for its clients: no event says when the filter accepts them."""
_RETRY_ALONE_S = 10.0
"""When the other node has been gone for this long, this node starts a module again that it had given up."""
_ASK_S = 1.5
"""A question to the other node's farmd ends after this long: a takeover may be due."""
_MANUAL = '{peer} was primary last, and the module has takeover = "manual"'
_UPDATED = WaitReason("its package is being updated")
_NOT_ENDED = WaitReason("farmd could not make sure yet that its application has ended on this node")
_OPTIONS = {
    MirrorVerb.PROMOTE: VerbOptions(by_itself=True),
    # The application has ended: another process with open files there must not keep the module from serving.
    **dict.fromkeys((MirrorVerb.SWAP, MirrorVerb.DEMOTE), VerbOptions(force=True, lossless=True)),
}


class PrimaryStandby(Controller, Placement):
    """Connects three things: the module's supervisor, which runs the application, its mirror, and the farm's view."""

    name = "mirror module"
    every_s = 0.5
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_REGAINED)
    """A takeover needs both, and the lease may come after the view."""
    tolerates = ()  # `ModuleManager` shows every failure, and tries again.

    def __init__(
        self,
        config: FarmConfig,
        supervisor: ModuleSupervisor,
        mirror: MirrorConfig,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        mirrors: Mirrors,
        nodes: ClusterNodes,
        emit: EmitWithCause,
        filter_: Filter | None,
    ) -> None:
        """Create the takeover machine and the helpers of one mirror module.

        `filter_` records which clients have connections to the other node.
        """
        super().__init__()
        self._config, self._mirror, self._nodes, self._filter = config, mirror, nodes, filter_
        self._supervisor, self._engine, self._mirrors, self._emit_about = supervisor, engine, mirrors, emit
        self._eligibility = eligibility
        pair = supervisor.config.pair
        assert pair is not None
        self._peer = next(node for node in config.nodes if node.name in pair.nodes and node.id != config.me.id)
        self._machine = TakeoverMachine(
            self._peer.name,
            manual=None
            if pair.by_itself
            else WaitReason(_MANUAL.format(peer=self._peer.name), f"Run {promote_command(mirror.name)} on this node"),
            peer_is_default=pair.default_primary == self._peer.name
            and not followed_by(supervisor.config, config.modules),
            only_person=without_register(self._peer.name, mirror),
            is_fenced=config.filters,
        )
        self.clients = PairClients(config, supervisor.config.name, self._peer.name, nodes, filter_, self.is_standby)
        names = config.me.name, self._peer.name
        neighbours = guests_on(config.modules, self._peer.name)
        self.footprint = FootprintMonitor(supervisor, nodes, names, lambda: can_hand_over(self._seen), emit, neighbours)
        self._policies = RestartPolicyRemover(supervisor, config.me.name, lambda: self.is_primary, emit)
        self.update = ApplicationUpdate(supervisor, mirrors.folder(mirror.name), emit)
        self._checkpoint = ApplicationCheckpoint(supervisor.config.services, self.wake)
        self._announcer = MoveAnnouncer(config, engine, nodes, self.wake)
        self._shall_leave = False
        """Whether a switchover was requested, and waits until the application has written its data to the disk."""
        self._is_leaving = False
        """Whether a drain or a switchover is about to move the module."""
        self.has_job: Callable[[], bool] = lambda: False
        """Says whether the job of one of the module's timers runs here. It would lose its files in a move."""
        self.stale_release: Callable[[], Finding | None] = lambda: None
        """Says why this node may lack the newest release. Older code must not meet the data that this has migrated."""
        self._group = next((group.index for group in config.groups if group.name == supervisor.config.name), None)
        self._strays = StraySweep(supervisor)
        self.change = MirrorChange(mirror, mirrors, supervisor, nodes, self._peer.name, emit, self.wake)
        self._starter = MirrorStarter(mirror, mirrors, supervisor, self._checkpoint, self.change, emit)
        self.readiness = PairReadiness(
            supervisor.config,
            mirrors,
            nodes,
            self.peer,
            emit,
            lambda: self._seen.replica.role,
            lambda: self.change.not_yet_mirrored,
        )
        self.commits = CommitWatch(supervisor.config, lambda: self.is_primary and self.is_serving, emit)
        self._alone_since_s = time.monotonic()
        self._followed: PrimaryStandby | None = None
        self._followers: list[PrimaryStandby] = []
        self._unanswered_requests = 0
        self._peer_said = Unavailability.NONE
        self._led_s: float | None = None
        """When this farmd last saw a primary, on either node."""
        self._has_said_packing = False
        self._is_restoring = False
        self.peer_has_clients = False
        """Whether the view gave the module's clients to the other node at the last poll."""
        self._peer_is_first = False
        """Whether this replica is new, and the other node has said that its files become the initial data."""
        self._seen = PairSeen(
            ReplicaSeen(ReplicaRole.AWAY), in_view=False, peer_in_view=False, wanted=False, runs=False
        )
        supervisor.subscribe(self.wake)
        mirrors.subscribe(mirror.name, MirrorsModule(pair.nodes, self.wake, self._is_stopped, self._starter.explains))

    @property
    def wait_reason(self) -> WaitReason:
        """The reason why the module does not run on this node."""
        if self.colocation and self.colocation.waits_for:
            return WaitReason(self.colocation.waits_for)
        if self.is_primary and (stale := self.stale_release()):
            return WaitReason(stale.text, stale.remedy)
        return self._machine.wait_reason

    def follow(self, name: str, followed: PrimaryStandby | None) -> None:
        """Keep this module on the node that is primary of the mirror module `name`.

        `followed` is that module's placement on this node. If it is None, because that module runs only on other nodes,
        nothing is done.
        """
        if followed is not None:
            self.colocation = Colocation(self._supervisor.config.name, name)
            self._followed = followed
            followed._followers.append(self)

    def as_followed(self) -> FollowedSeen:
        """Return where this module runs, for the modules that follow it."""
        return FollowedSeen(self._supervisor.machine.runs, self.is_serving, self.peer if self.is_standby() else "")

    def _moves_with(self) -> PrimaryStandby | None:
        """Return the placement of the module that this module follows, if a switchover would move both; else None.

        That needs both to be primary here with the same standby, and this module to be started and to fail over by
        itself.
        """
        followed = self._followed
        pair = self._supervisor.config.pair
        if followed is None or pair is None or not pair.by_itself or followed.peer != self.peer:
            return None
        return followed if followed.is_primary and self.is_primary and self._seen.wanted else None

    def displayed_state(self, state: ModuleState, readiness: Readiness) -> tuple[ModuleState, Readiness]:
        """Return the module's state and readiness on this node as users see them, given the supervisor's."""
        return self._machine.displayed_state(state, readiness)

    def is_updated(self) -> bool:
        """Return whether a package manager updates the application now."""
        return self.update.is_under_way()

    async def has_rival(self) -> bool:
        """Return whether the other node is primary, too. Only a mirror without a shared register allows that."""
        return self._mirror.arbiter == "operator" and await self.readiness.has_rival()

    def _is_stopped(self) -> bool:
        return not self._seen.wanted and self._peer_said is Unavailability.NOT_WELL

    @property
    def peer(self) -> str:
        """The name of the module's other node."""
        return self._peer.name

    @property
    def first_on(self) -> str:
        """The node whose files become the initial data; "" if the mirror has begun, or nobody was named."""
        if self._supervisor.first_mark.exists():
            return self._config.me.name
        return self._peer.name if self._peer_is_first else ""

    @property
    def can_move(self) -> bool:
        """Whether the module runs here, and would move to the other node if this node were drained."""
        pair = self._supervisor.config.pair
        return self.is_primary and can_hand_over(self._seen) and pair is not None and pair.by_itself

    def findings(self) -> Iterator[Finding]:
        """Yield the problems that would keep the other node from taking the module over, even if all is fine here."""
        yield from self.change.findings()
        if self.readiness.finding is not None:
            yield self.readiness.finding
        if self.commits.finding is not None:
            yield self.commits.finding
        yield from self.footprint.findings
        yield from self._policies.findings
        if self.update.manager_pid:
            yield APPLICATION_UPDATING(module=self._supervisor.config.name, pid=self.update.manager_pid)
        if self._seen.replica.role is ReplicaRole.PRIMARY and not self._seen.peer_wanted:
            yield self.readiness.unwilling_peer(self._peer_said, is_paused=self._supervisor.is_paused)
        name, pair = self._supervisor.config.name, self._supervisor.config.pair
        if pair is not None and pair.by_itself and (manual := no_failover_warning(self._config, name, pair.nodes)):
            yield manual

    @property
    def is_primary(self) -> bool:
        """Whether this node's replica is the primary, which programs use."""
        return self._seen.replica.role is ReplicaRole.PRIMARY

    @property
    def is_sole_owner(self) -> bool:
        """Whether this node has a lease, is the primary, and is not about to hand over."""
        return self.is_primary and self._seen.in_view and not self._is_leaving

    @property
    def is_for_peer(self) -> bool:
        """Whether this node must leave the module to its silent peer. See `TakeoverMachine.is_for_peer`."""
        return self._machine.is_for_peer(self._seen)

    def is_standby(self) -> bool:
        """Return whether this node is the standby, and the other node the primary."""
        return self._machine.state is PairState.SECOND

    def is_primary_unconfirmed(self, state: ModuleState) -> bool:
        """Return whether the supervisor's `state` says PRIM only because the application runs.

        A starting farmd adopts a running application before it has asked the mirror. And an application that has
        lost its files needs some time to end. The other node may be primary during both.
        """
        return state is ModuleState.PRIM and self._machine.state in (PairState.WAIT, PairState.SECOND)

    @property
    def is_serving(self) -> bool:
        """Whether the application runs here, and is healthy."""
        return bool(self._supervisor.serving)

    @property
    def runs(self) -> bool:
        """Whether the application runs here, or is being started or stopped here."""
        return self._supervisor.machine.runs

    @property
    def first_replica(self) -> Path:
        """The path at which root can read this node's replica of the mirror's first directory."""
        return replica_path(self._mirrors.folder(self._mirror.name), self._mirror.directories[0])

    async def backing_directory(self) -> str:
        """Return the path at which the files of the mirror's first directory really lie, below its mounts."""
        folder = self._mirrors.folder(self._mirror.name)
        return await asyncio.to_thread(lambda: str(backing(folder, load(folder).directories[0])))

    async def before_start(self) -> None:
        """Prepare the application's start: give its files this node's owner ids, and end old NAT connections.

        Raises FarmError, which fails the start.
        """
        pair = self._supervisor.config.pair
        owner = self._supervisor.workload.data_owner
        if pair is not None and (owner or pair.user_ids or pair.group_ids):
            mirrored = (await asyncio.to_thread(load, self._mirrors.folder(self._mirror.name))).paths
            words = ("assign", owner) if owner else ("give", json.dumps([pair.user_ids, pair.group_ids]))
            await datafolders.ask(*words, *map(str, mirrored))
        await self.clients.before_start()

    async def run(self) -> None:
        """Take steps until cancelled. Cancelling stops neither the application nor the mirror."""
        if (
            self._supervisor.machine.runs
            and self._replica_of(await self._mirrors.status(self._mirror.name)).role in REPLACED
        ):
            self._supervisor.allow(False, at_once=True)  # The application has lost its files. A step may come too late.
        with suppress(FarmError, OSError):  # The starter reports what is wrong.
            await self._mirrors.update(self._mirror)
        helpers: list[Controller] = [self.readiness, self.footprint, self._policies, self.commits]
        if self._filter is not None:
            helpers.append(self.clients)
        helper_tasks = [
            asyncio.create_task(keep_running(helper, self._emit_failure), name=helper.name) for helper in helpers
        ]
        try:
            await super().run()
        finally:
            for task in helper_tasks:
                task.cancel()

    def _emit_failure(self, kind: str, text: str, data: Mapping[str, object] | None = None) -> None:
        self._emit_about("module.helper_failed", f"has a fault: {text}", "", data)

    async def step(self) -> StepResult:
        """Run the takeover machine once. After a command to the mirror, the next step follows at once."""
        return StepResult(again_s=0 if await self._run_machine() else _SOON_S if self._expects_clients() else None)

    def _expects_clients(self) -> bool:
        """Return whether this node serves as the primary, but its filter does not accept the module's clients yet."""
        lacks_them = self._group is not None and self.clients.are_here is False
        return self.is_primary and self._seen.in_view and bool(self._supervisor.serving) and lacks_them

    async def was_held(self, within_s: float) -> bool:
        """Return whether the mirror has made the application's writes wait within the last `within_s` seconds.

        The agent is asked anew, because a freeze may have begun since the last step. False if it does not answer. See
        `WasHeld`.
        """
        with suppress(FarmError, OSError):
            held_s_ago = (await self._mirrors.status(self._mirror.name)).get("held_s_ago")
            return held_s_ago is not None and held_s_ago <= within_s
        return False

    async def swap(self) -> None:
        """Begin to hand the module over to the other node. Raises Refused if that node is not ready for it."""
        (await self.prepare_swap())()

    async def prepare_swap(self) -> Callable[[], None]:
        """Return the function that begins a switchover. Raises Refused if the other node is not ready for it.

        Modules that follow each other move together, whichever of them was named.
        """
        is_planned = self._seen.in_view and self._seen.peer_in_view  # Else the peer asks for each module by itself.
        if is_planned and (followed := self._moves_with()):
            return await followed.prepare_swap()
        await asyncio.gather(*(pair._check_swap() for pair in (self._with_followers() if is_planned else [self])))
        return self._leave

    def _leave(self) -> None:
        self._shall_leave = True
        self.wake()

    def moving_together(self) -> list[str]:
        """Return the names of the mirror modules that a switchover of this module moves, itself included, in start
        order.
        """
        if followed := self._moves_with():
            return followed.moving_together()
        return [pair._supervisor.config.name for pair in self._with_followers()]

    def _with_followers(self) -> Iterator[PrimaryStandby]:
        """Yield this module and, recursively, the modules that would follow its switchover."""
        yield self
        for follower in self._followers:
            if follower._moves_with():
                yield from follower._with_followers()

    async def _check_swap(self) -> None:
        """Raise Refused unless this node is the primary, and the standby is in sync and able to
        take the module over.
        """
        replica = self._replica_of(await self._mirrors.status(self._mirror.name))
        module, peer = self._supervisor.config.name, self._peer.name
        if replica.role is not ReplicaRole.PRIMARY:
            raise SWITCHOVER_NOT_PRIMARY.error(module=module, me=self._config.me.name, peer=peer)
        # After a boot, a replica may be in sync before its node is in the cluster.
        if not replica.connected or (self._seen.in_view and not self._seen.peer_in_view):
            raise SWITCHOVER_STANDBY_AWAY.error(module=module, peer=peer)
        if not replica.in_sync:
            raise SWITCHOVER_NOT_IN_SYNC.error(module=module, peer=peer)
        if self._seen.peer_drained:
            raise SWITCHOVER_STANDBY_DRAINED.error(module=module, peer=peer)
        if not self._seen.peer_wanted:
            raise SWITCHOVER_STANDBY_STOPPED.error(module=module, peer=peer)
        if self._seen.in_view and self._seen.peer_in_view:  # Else the peer itself asks, and cannot wait for a check.
            checks = self._refuse_unfit_peer(), self.commits.refuse_loss(), self._refuse_missing_files()
            # All end first, so that the refusal does not depend on which one is quickest.
            for refusal in filter(None, await asyncio.gather(*checks, return_exceptions=True)):
                raise refusal

    async def _refuse_unfit_peer(self) -> None:
        firewall = await firewall_problem(self._config, self._supervisor.config, self._peer)
        await self.readiness.refuse_unfit_peer(firewall)

    async def _refuse_missing_files(self) -> None:
        for finding in await self.footprint.errors():
            action = f"switchover of {self._supervisor.config.name}"
            raise STANDBY_LACKS_FILES.error(action=action, cause=finding.text, remedy=finding.remedy)

    def hand_over(self) -> bool:
        """Begin to hand the module over to the other node because a failover rule says so, and return True.

        Return False and do nothing if the module cannot move now, or follows another module that stays here.
        """
        if can_begin := self.can_move and not self._moves_with():  # A follower would come straight back.
            self._machine.hand_over()
            self.wake()
        return can_begin

    async def weigh_promotion(self, options: VerbOptions) -> Promotion:
        """Return what an administrator's promotion with at least `options` would cost. Raises FarmError."""
        if self._mirror.arbiter == "operator" and await self.readiness.is_peer_no_primary():
            options = replace(options, is_peer_off=True)
        return await weigh_promotion(partial(self._ask_to_promote, self._mirrors.check), options)

    async def promote(self, options: VerbOptions) -> None:
        """Make this node the module's primary, with the `options` that a person has accepted. Raises FarmError."""
        await self._ask_to_promote(self._mirrors.command, options)
        self.wake()

    async def _ask_to_promote(
        self, ask: Callable[[str, str, VerbOptions], Awaitable[object]], options: VerbOptions
    ) -> None:
        """Have the agent check a promotion or carry it out, as `ask` does."""
        try:
            status = await self._mirrors.wait_until_started(self._mirror.name)
            are_new = status.get("generation") == status.get("peer", {}).get("generation") == BLANK
            if options.accept == "first" and are_new:  # The register may remember a removed module of this name.
                options = replace(options, accept="stale")
            await ask(self._mirror.name, MirrorVerb.PROMOTE, options)
        except DaemonUnreachable as error:
            raise MIRROR_UNREACHABLE.error(module=self._supervisor.config.name, cause=error.cause) from error

    async def _run_machine(self) -> bool:
        """Give the state machine that decides on takeovers the present facts, and carry out its commands.

        Return whether a command changed the mirror's role, or tried to, so that the next step should follow at once.
        """
        commands = self._machine.poll(time.monotonic(), self._after_checkpoint(await self._observe()))
        stays = self.is_serving and self._machine.state is not PairState.HANDING
        self._announcer.follow(is_leaving=self._is_leaving, is_primary=self.is_primary, stays=stays)
        self._supervisor.set_others_can_run(can=can_hand_over(self._seen))
        for command in commands:
            match command:
                case AllowApplication(allowed, at_once):
                    is_updated = self.update.manager_pid and not self._supervisor.machine.runs
                    is_early = self.colocation and self.colocation.waits_for
                    is_stale = not self._supervisor.machine.runs and self.stale_release()
                    is_held = is_updated or is_early or is_stale or self.change.holds_application or self._is_restoring
                    self._supervisor.allow(allowed and not is_held, at_once=at_once)
                    if at_once:
                        await self.clients.discard_replies()
                case ReportPair(kind, _, cause, refused) as news:
                    data = None if refused is None else {"verb": refused.name.lower()}
                    self._emit_about(
                        kind, news.text, cause, self._takeover_data() if kind == ModuleEventType.TAKES_OVER else data
                    )
                case DirectMirror(verb):
                    await self._command_mirror(verb)
                case AskForHandover(if_idle=True):
                    with suppress(FarmError):
                        await self._mirrors.command(self._mirror.name, "ask-if-idle")
                case AskForHandover():
                    await self._ask_for_handover()
        return any(isinstance(command, DirectMirror) for command in commands)

    def _takeover_data(self) -> dict[str, object]:
        """Return the data of a takeover's event: the former owner, and the time since a primary was last seen.

        The story needs that time, because a primary without farmd ends without an event.
        """
        gap = {} if self._led_s is None else {UNSERVED_MS: round(1000 * (time.monotonic() - self._led_s))}
        return {FORMER_OWNERS: [self._peer.name], **gap}

    def _after_checkpoint(self, seen: PairSeen) -> PairSeen:
        """Return the facts `seen` for the takeover machine, with a drain hidden until the application is ready to move.

        A drain or a requested switchover waits for the jobs of timers, and then for a checkpoint, in which the
        application writes its memory to the disk, and last for the proxies to hold the requests that need it.
        Afterwards the switchover is passed to the takeover machine, or logged as refused if the peer no longer wants
        the module.
        """
        self._is_leaving = self._shall_leave or (seen.drained and self.can_move)
        if not (self._shall_leave or seen.drained):
            self._checkpoint.forget()
        elif seen.runs and can_hand_over(seen) and (seen.has_job or not self._is_ready_to_move()):
            return replace(seen, drained=False)
        elif self._shall_leave:
            self._shall_leave = False
            if seen.peer_wanted and not seen.peer_drained:
                self._machine.hand_over()
            else:
                why = f"{self._peer.name} was drained, or the module was stopped there, before the handover"
                self._emit_about(ModuleEventType.REFUSED, f"cannot hand over: {why}", why, {"verb": "swap"})
        return seen

    def _is_ready_to_move(self) -> bool:
        if not self._checkpoint.is_over():
            return False
        moving = [pair._supervisor.config.name for pair in self._with_followers()]
        return not self._is_leaving or self._announcer.is_over(moving)

    async def _ask_for_handover(self) -> None:
        """Ask farmd on the other node to end the application and hand the module over.

        After two requests without an answer, ask that node's agent to hand over by force: the application loses its
        files, as when its server is cut off.
        """
        self._unanswered_requests += 1
        try:
            path, cause = (
                f"{module_path(self._supervisor.config.name)}/swap",
                f"{self._peer.name} was not in the cluster",
            )
            await self._nodes.call(self._peer.name, "POST", path, to_json(CommandBody(cause)), within_s=_ASK_S)
            self._unanswered_requests = 0
        except Refused:
            self._unanswered_requests = 0  # farmd runs there; the machine will ask again.
        except FarmError:
            if self._unanswered_requests > 1:
                with suppress(FarmError):
                    await self._mirrors.command(self._mirror.name, "ask")

    async def _command_mirror(self, verb: MirrorVerb) -> None:
        """Send `verb` to the mirror's agent, and tell the takeover machine whether it was refused."""
        refusal = None
        data: dict[str, object] = {"verb": verb.name.lower()}
        try:
            await self._mirrors.command(self._mirror.name, verb, _OPTIONS.get(verb, NO_OPTIONS))
        except FarmError as error:
            refusal = refusal_seen(error, self._seen.replica, self.peer if self.peer_has_clients else "", self._mirror)
            if refusal.why == error.cause:  # Otherwise farmd knows better than the mirror.
                data |= event_of(error) | {"why": error.cause}
        for news in self._machine.answered(time.monotonic(), refusal):
            if isinstance(news, ReportPair):
                self._emit_about(news.kind, news.text, "", data)

    async def _observe(self) -> PairSeen:
        """Collect the takeover machine's facts from the engine, the supervisor and the mirror, and return them.

        On the way it wakes waiting clients, starts the mirror if needed, and retries a failed application on a lone
        node.
        """
        in_view, peer_in_view, peer_wanted, drained = False, False, True, frozenset[NodeId]()
        has_clients = peer_has_clients = False
        await self.update.follow()
        with suppress(FarmError):
            report = await self._engine.report()
            view = report.view
            in_view = view is not None and report.started and report.has_lease
            peer_in_view = view is not None and self._peer.id in view.members
            drained = drained if view is None else view.drained
            if in_view and peer_in_view and self._group is not None and self._engine.goes_by_our_config(report):
                peer_has_clients = Snapshot(self._config, report).others_serve(self._group)
            peer_wanted = await self._exchange_wanted(report)
            if self._group is not None and self._group < len(report.bitmaps):
                has_clients = bool(report.bitmaps[self._group].own)
        if count := await self.clients.follow(are_here=has_clients, has_lease=in_view, has_peer=peer_in_view):
            self._emit_about("module.clients_woken", f"asks {counted(count, 'waiting client')} to connect again")
        machine = self._supervisor.machine
        if peer_in_view or not in_view:
            self._alone_since_s = time.monotonic()
        elif machine.gave_up and time.monotonic() - self._alone_since_s >= _RETRY_ALONE_S:
            self._supervisor.command("start")  # Restarts did not help before, but no other node is left.
        replica, drains = await self._tend_mirror(), (self._config.me.id in drained, self._peer.id in drained)
        self.peer_has_clients = peer_has_clients
        if peer_has_clients:
            replica = beside_serving_peer(replica, self._peer.name, self._mirror)
        if self.update.manager_pid and not replica.wait_reason:
            replica = replace(replica, wait_reason=_UPDATED)
        if replica.peer_serves or replica.role is ReplicaRole.PRIMARY:
            self._led_s = time.monotonic()
        peer_wanted = peer_wanted and not replica.runs_there
        seen = PairSeen(replica, in_view, peer_in_view, machine.wanted, machine.runs, *drains, peer_wanted)
        seen = replace(seen, lacking=self.shortage.lacking, fails_for_lack=self._fails_for_lack())
        seen = replace(seen, has_job=self.has_job())
        self._seen = replace(seen, is_cut_off=self.cut_off is not None, follows=self._follows_to_peer(seen))
        return self._seen

    def _fails_for_lack(self) -> bool:
        """Return whether the application does not serve, and a lasting shortage keeps farmd from restarting it.

        A shortage alone moves nothing: Redis, for one, serves new clients without a new process.
        """
        return self.shortage.is_lasting and self._supervisor.serving is False and not self._supervisor.is_paused

    def _follows_to_peer(self, seen: PairSeen) -> str:
        """Return the name of the module that this module follows, if this one should move to the peer for it; else "".

        Also updates the colocation's state from the facts `seen`.
        """
        if self.colocation is None or self._followed is None:
            return ""
        is_chosen = seen.replica.role is ReplicaRole.PRIMARY and seen.wanted
        self.colocation.poll(time.monotonic(), self._followed.as_followed(), is_chosen=is_chosen, runs=seen.runs)
        return self.colocation.followed if self.colocation.goes_to == self.peer else ""

    async def _exchange_wanted(self, report: EngineReport) -> bool:
        """Announce in heartbeats whether this node would run the module, and return whether the peer would.

        The peer's answer comes from the engine's `report`. Returns True if it is unknown.
        """
        group = self._group
        if group is None or not self._engine.goes_by_our_config(report):
            return True
        self._eligibility.report(group, MODULE, self._condition())
        await self._eligibility.flush(report, group)
        is_heard = report.view is not None and self._peer.id in report.view.members
        self._peer_said = report.unavailability(self._peer.id, group) if is_heard else Unavailability.NONE
        return self._peer_said < Unavailability.NOT_WELL

    def _condition(self) -> Condition:
        """Return the condition that says whether this node would run the module.

        A standby would, and so would a primary that restarts it.
        """
        name = self._supervisor.config.name
        if self.update.manager_pid and not self.is_primary:
            return unmet(APPLICATION_UPDATING(module=name, pid=self.update.manager_pid), is_planned=True)
        if not self.is_primary and (stale := self.stale_release()):
            return unmet(stale, is_planned=True)
        if self.cut_off and not self.is_primary:  # A primary keeps what clients it has, until it has handed over.
            return unmet(self.cut_off)
        if self.shortage.lacking and not self.is_primary:
            return unmet(NODE_RUN_OUT(lacking=self.shortage.lacking), is_planned=True)
        return MET if self._supervisor.machine.wanted else unmet(STANDBY_STOPPED(module=name), is_planned=True)

    def _replica_of(self, status: AgentStatus) -> ReplicaSeen:
        """Convert the agent's `status` to the replica's state as the takeover machine sees it."""
        is_consistent = not (status.get("split") or status.get("half_synced"))
        return replica_seen_from(status, (is_consistent and status.get("trouble")) or status["why"])

    async def _tend_mirror(self) -> ReplicaSeen:
        """Look after the module's mirror for one step, and return its replica's state for the takeover machine.

        Starts the mirror if it does not run, applies a due change of its directories, stops an application that must
        not run here, and promotes a new mirror whose initial data are this node's files.
        """
        status = await self._mirrors.status(self._mirror.name)
        self._is_restoring = bool(status.get("restoring"))
        if await self.change.tend(status):
            self.wake()
            return ReplicaSeen(ReplicaRole.AWAY, wait_reason=MIRROR_STARTS)
        if status["role"] == "stopped":
            if not self._supervisor.machine.runs:  # Else the application has lost its files, and must end first.
                await self._starter.start()
            return ReplicaSeen(ReplicaRole.AWAY, wait_reason=self._starter.wait_reason)
        seen, is_barred = self._replica_of(status), bool(status.get("barred"))
        # Barred: the agent takes no connection, as after somebody has unmounted a guard mount.
        with suppress(FarmError):  # The application may then run in the backing directory.
            await self._strays.poll(is_forbidden=is_barred or seen.role in REPLACED, at_once=is_barred)
            if status.get("old_application") and not (self._supervisor.machine.runs or self._strays.may_run):
                await self._mirrors.command(self._mirror.name, "application-ended")
        if seen.role is ReplicaRole.IDLE and self._strays.may_run:  # It would open the files of the next mount.
            seen = replace(seen, wait_reason=seen.wait_reason or _NOT_ENDED)
        if not (is_new := status.get("generation", BLANK) == BLANK):
            with suppress(OSError):  # A mark left over would promote this replica after `resync --give-up`.
                self._supervisor.first_mark.unlink(missing_ok=True)
        elif seen.role is ReplicaRole.IDLE and self._supervisor.first_mark.exists():
            return ReplicaSeen(
                ReplicaRole.AWAY, wait_reason=await self._promote_first(is_image=bool(status.get("image_bytes")))
            )
        self._peer_is_first = is_new and seen.role is ReplicaRole.IDLE and seen.connected and await self._ask_if_first()
        if self._peer_is_first:  # The advice to choose the initial data would be wrong: somebody has chosen.
            advice = f"Wait for that; `farmctl --node {self._peer.name} status` says how it goes"
            return replace(
                seen, wait_reason=WaitReason(f"the files of {self._peer.name} become the initial data", advice)
            )
        return seen

    async def _ask_if_first(self) -> bool:
        """Return whether the other node is about to make its files the initial data.

        If it does not answer, its last answer holds.
        """
        with suppress(FarmError):
            answer = await self._nodes.call(
                self._peer.name, "GET", module_path(self._supervisor.config.name), within_s=_ASK_S
            )
            return bool(answer.data.get("first_on") == self._peer.name)
        return self._peer_is_first

    async def _promote_first(self, *, is_image: bool) -> WaitReason:
        """Promote this node's new replica, so that its files become the initial data, as `module add` has asked.

        Return the reason that the module shows for waiting meanwhile, which includes any failure. If the mirror
        `is_image`, the first call only returns a reason, because copying the files into the image takes long.
        """
        if is_image and not self._has_said_packing:  # The promotion takes long, so first let the status say why.
            self._has_said_packing = True
            self.wake()
            return WaitReason("its files are copied into the image")
        try:
            # The person has agreed to the plan of `module add`, which has found no primary on the other node.
            await self.promote(VerbOptions("first", force=True, is_peer_off=True))
        except FarmError as error:
            give_up = f"{error.next_step}. To give up, run `farmctl module remove {self._supervisor.config.name}`"
            why = f"its files here cannot be the initial data yet: {error.cause}"
            is_of_image = IMAGE_NOT_FILLED.matches(error) or NO_ROOM_TO_COPY.matches(error)
            return WaitReason(why, give_up if is_of_image else "")
        self._supervisor.first_mark.unlink(missing_ok=True)
        return WaitReason("its files here become the initial data")
