# SPDX-License-Identifier: Apache-2.0
"""This server's part in the farm: its engine, its filter, its health URLs, its sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.engine.settings.engine_config import UNWRITTEN, VOTE_WANTED
from farmd.cluster.engine.settings.fingerprint import check_change, fingerprint
from farmd.cluster.protocol.values.commands import EventType
from farmd.config.farm.values import Delivery, FarmConfig, Profile
from farmd.daemon.admin.drills import DrillDesk
from farmd.daemon.admin.history import ConnectionHistory
from farmd.daemon.admin.stories import StoryDesk
from farmd.daemon.admin.timed_switchover import TimedSwaps
from farmd.daemon.api.health_server import HealthChecks, HealthServer, drop_inherited
from farmd.daemon.changes.cluster_rules import check_numbers
from farmd.daemon.changes.host_rules import check_node_table, host_faults, new_faults, taken_vips
from farmd.daemon.changes.rules import check_reload
from farmd.daemon.changes.warnings import warnings, weights_warning
from farmd.daemon.farm_backend import DaemonBackend
from farmd.daemon.membership.clones import CloneWatch
from farmd.daemon.membership.gateway import GatewayWatch
from farmd.daemon.membership.leave import Departure
from farmd.daemon.membership.lockout import Lockout
from farmd.daemon.membership.saved_weights import OrderKeeper
from farmd.daemon.membership.store_change import StoreChange
from farmd.daemon.membership.third_vote import VoteKeeper
from farmd.daemon.mirrors.register_monitor import RegisterWatch
from farmd.daemon.mirrors.registers import Registers, keys_of
from farmd.daemon.modules import routes as module_routes
from farmd.daemon.modules.fence import ApplicationFence
from farmd.daemon.modules.manager import ModuleHost
from farmd.daemon.network.balancer_fence import BalancerFence
from farmd.daemon.network.fence_watch import FenceWatch
from farmd.daemon.network.firewall import PortWatch
from farmd.daemon.network.host import HostKeeper
from farmd.daemon.network.setup import write_ahead
from farmd.daemon.network.socket_census import SocketCensus
from farmd.daemon.policy.health import ModuleHere
from farmd.daemon.policy.preflight import (
    refuse_busy_witness,
    refuse_dark_restart,
    refuse_dark_weights,
    refuse_renumbered,
)
from farmd.daemon.runtime.configs import ConfigUndo, LocalConfigs
from farmd.daemon.runtime.context import DaemonLifetime, Ending
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.events import dated
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.filter.control import Filter
from farmd.filter.lone_fence import LoneFence
from farmd.findings.catalogue.changes import CHANGE_RESETS_CONNECTIONS, KEY_NOT_SHARED, MEMBER_DROPPED
from farmd.findings.catalogue.network import (
    HEALTH_URLS_UNAVAILABLE,
    HEALTH_URLS_UNAVAILABLE_TO_BALANCER,
    METRICS_UNAVAILABLE,
)
from farmd.findings.finding import Finding, parts_of
from farmd.host.frames import reach
from farmd.host.net import listeners
from farmd.model.interfaces import InterfaceFacts
from farmd.model.nodes import SILENT, NodeId, Role
from farmd.model.view import ConfigId, View

if TYPE_CHECKING:
    from farmd.metrics.server import MetricsServer


_LEFT_S = 1.0
"""farmd answers for this long after its node has left, so that `farmctl leave` learns it."""
_RETRY_S = 2.0
"""Pause before farmd tries again to listen for health URLs or metrics."""


class LocalFarm:
    """One node of the farm, from after its set-up to its end."""

    def __init__(
        self,
        configs: LocalConfigs,
        config: FarmConfig,
        filter_: Filter | None,
        facts: Sequence[InterfaceFacts],
        daemon: DaemonLifetime,
        nodes: ClusterNodes,
    ) -> None:
        """`config` is that of `configs.current`, with the names of the interfaces filled in."""
        self._configs, self._config = configs, config
        self._daemon, self._hash_key = daemon, configs.current.ring.hash_key
        self._filter = filter_
        self._interfaces: Callable[[], Sequence[InterfaceFacts]] = lambda: facts
        """The interfaces as they are now: one may get another MAC address, or be made again."""
        self._findings: list[Finding] = []
        self._on_in_force: Callable[[], None] = lambda: None
        self._events, self._tell, self._staging = daemon.events, daemon.tell, asyncio.Lock()
        fence = filter_ or self._lone_fence()
        is_new = fence is not None and fence.fresh_maps
        self._engine = EngineSupervisor(
            configs, reach.recall(config), self._on_event, self._tell, daemon.launcher, maps_are_new=is_new
        )
        self._census = SocketCensus(config, self._hash_key, self._engine, daemon.tell)
        self._telling_filter: asyncio.Task[None] | None = None
        if config.me.role is Role.NODE:
            self._add_serving_parts(facts, nodes)
        daemon.add(CloneWatch(configs, daemon.tell))
        daemon.add(lockout := Lockout(config, self._engine, daemon.tell))
        gateway = None
        if config.profile is Profile.AVAILABLE and config.gateway is not None:
            gateway = GatewayWatch(config.gateway, lambda: self._interfaces()[0], config, self._engine, lockout)
            daemon.add(gateway)
        keys = keys_of(config, configs.current.ring)
        self._modules = ModuleHost(config, self._engine, daemon, nodes, filter_, keys)
        self._modules.endpoints = module_routes.paths(self._modules)
        daemon.add(self._modules)
        if Registers.are_here(config):
            registers = Registers(config, keys, daemon.launcher, daemon.tell)
            self._engine.before_roll = registers.before_roll
            daemon.add(registers)
            daemon.add(RegisterWatch(config, keys, self._engine.report, daemon.tell))
        if fence is not None:
            daemon.add(ApplicationFence(config, self._modules.keepers.values(), fence.fence_applications))
            if config.has_database:
                daemon.add(FenceWatch(config, daemon.tell))
        self._add_desks(nodes)
        daemon.add(ConnectionHistory(config, self._engine.report))
        self._orders = OrderKeeper(config, self._engine, configs.store, lambda: self.backend.departure.is_wanted)
        daemon.add(self._orders)
        self._votes: VoteKeeper | None = None
        if configs.current.engine_config.settings.third_vote and config.me.role is Role.NODE:
            change = StoreChange(configs, self._engine.report)
            self._votes = VoteKeeper(config, self._engine, lockout, change, self._modules.belong_elsewhere)
            daemon.add(self._votes)
        departure = self._departure(nodes, gateway)
        self.backend = DaemonBackend(daemon, configs, config, self._engine, filter_, self._findings, departure, nodes)
        self._health: HealthServer | None = None
        self._metrics: MetricsServer | None = None
        self._tell_start()

    def _departure(self, nodes: ClusterNodes, gateway: GatewayWatch | None) -> Departure:
        missed = watch.unreachable if (watch := self._votes or gateway) else lambda: ""
        refuses_writes = self._votes.refuses_writes if self._votes else None
        return Departure(self._engine, self._config, self._tell, self._modules.movable, nodes, missed, refuses_writes)

    def _lone_fence(self) -> LoneFence | None:
        if self._config.me.role is not Role.NODE:
            return None
        self._daemon.add(part := BalancerFence(self._config))
        return part.fence

    def _add_serving_parts(self, facts: Sequence[InterfaceFacts], nodes: ClusterNodes) -> None:
        """The parts that a witness does not have, because it serves no clients."""
        config, daemon = self._config, self._daemon
        keeper = HostKeeper(config, self._hash_key, self._filter, facts, self._engine, self._listeners, daemon.tell)
        keeper.follow = None if self._configs.current.config.interfaces else daemon.start_again
        self._interfaces = keeper.interfaces
        daemon.parts.insert(0, keeper)  # Problems that clients feel are shown first.
        daemon.add(self._census)
        daemon.add(PortWatch(config, self._engine, nodes, daemon.tell, keeper.served_by_nat))

    def _add_desks(self, nodes: ClusterNodes) -> None:
        """The parts that tell of failovers, and that rehearse them."""
        config, daemon = self._config, self._daemon
        daemon.add(StoryDesk(config, daemon, nodes))
        daemon.add(DrillDesk(nodes, daemon.tell, config.state_dir / "drills.json"))
        daemon.add(TimedSwaps(config, self._modules, nodes))

    def _tell_start(self) -> None:
        """Tell what happened while no farmd ran, and where the filter is attached."""
        for event in self._configs.missed:
            if event["type"] != UNWRITTEN:
                self._on_event(event)
        for one in () if self._filter is None else self._filter.attachments:
            how = "reattached" if one.reattached else "attached"
            self._tell("filter.attached", f"{how} to {one.interface} in {one.mode} mode: {one.reason}")

    @property
    def is_leaving(self) -> bool:
        """Whether this node has begun to leave the farm."""
        return self._engine.leaving

    def stop_soon(self) -> None:
        """farmd ends and is not restarted at once: tell balancers to send no clients here."""
        if self._health is not None:
            self._health.stop_soon()

    async def run(self) -> None:
        """Serve until cancelled, or until this node has left the farm."""
        self.backend.departure.resume()
        await self._open_ports()
        retries = asyncio.create_task(self._retry_ports(), name="ports")
        try:
            await self._engine.run()
            await asyncio.sleep(_LEFT_S)
        finally:
            retries.cancel()
            if self._metrics is not None:
                await self._metrics.stop()

    async def peers(self) -> Mapping[NodeId, int]:
        """The members that are not silent, and their connections. All members if the engine does not answer."""
        with suppress(FarmError):
            report, me = await self._engine.report(), self._config.me
            there = {peer.id: peer.connections or 0 for peer in report.peers if peer.state not in SILENT}
            if me.id in there and me.role is Role.NODE and self._engine.goes_by_our_config(report):
                with suppress(FarmError, OSError, RuntimeError):  # The engine's count may be seconds old.
                    there[me.id] = (await self._census.take(report)).established
            return there
        return {member.id: 0 for member in self._config.members}

    async def heard(self) -> Mapping[NodeId, ConfigId | None]:
        """See `HeardNodes`. Empty if the engine does not answer."""
        with suppress(FarmError):
            peers = (await self._engine.report()).peers
            return {peer.id: next(iter(peer.config_ids), None) for peer in peers if peer.state not in SILENT}
        return {}

    async def is_change_due(self) -> bool:
        """Whether a view is about to put our new farm.toml in force: the farm serves, and all live members have it."""
        if self._configs.waits:
            with suppress(FarmError):
                report, newest = await self._engine.report(), self._configs.newest.id
                there = [peer for peer in report.peers if peer.state not in SILENT]
                serves = report.has_lease or any(peer.leased for peer in there)
                return serves and all(peer.config_ids[:1] == (newest,) for peer in there)
        return False

    def warnings(self, edited: FarmConfig, view: View | None) -> str:
        """What `farmctl apply` would warn of for the configuration `edited`."""
        return warnings(self._config, edited) + weights_warning(self._config, edited, view)

    async def view(self) -> View | None:
        """The view; None if the engine does not answer, or if the view uses another configuration than this farmd."""
        with suppress(FarmError):
            report = await self._engine.report()
            return report.view if self._engine.goes_by_our_config(report) else None
        return None

    def edit_faults(self, edited: FarmConfig) -> list[FarmError]:
        """The faults that `edited` adds on this host and its network, as `apply` finds them. Call it in a thread."""
        now = self._config
        with suppress(FarmError):
            check_node_table(edited, now)  # If this fails, `check` says why, with the line in farm.toml.
            return [*new_faults(host_faults(edited, now), host_faults(now, now))] or [*taken_vips(edited, now)]
        return []

    def check(self, newest: KeyedConfig, there: Mapping[NodeId, int], view: View | None = None) -> None:
        """Refused if the farm cannot change to `newest`, neither by a view nor by a restart.

        `there` and `view` are given if the files were edited on this server. Such an edit must not reset this node's
        connections, or leave a group unserved. It must not drop a live member, unless `newest` was accepted earlier.
        `there` has the members that are not silent, and their connections.
        """
        check_change(self._config, newest.config)
        if there:
            check_node_table(newest.config, self._config)
            check_numbers(self._config, newest.config)
            refuse_dark_weights(self._config, newest.config, view)
            refuse_busy_witness(self._config, newest.config, there, view)
            check_reload(self._config, self._configs.newest.config, newest.config, is_alone=len(there) == 1)
        if len(there) > 1 and not newest.ring.speaks_with(self._configs.newest.ring):
            raise KEY_NOT_SHARED.error(key_file=newest.config.key_file)
        if needs_engine := fingerprint(newest.config) != fingerprint(self._config):
            refuse_dark_restart(self._config, [self._config.me.name], there)
        if needs_engine and there.get(self._config.me.id):
            raise CHANGE_RESETS_CONNECTIONS.error(path=newest.config.path)
        stay = {member.id for member in newest.config.members}
        gone = [member.name for member in self._config.members if member.id in there and member.id not in stay]
        if gone and newest.id != self._configs.newest.id:
            refuse_renumbered(gone, newest.config, "that ends its connections", "use `farmctl apply`")
            raise MEMBER_DROPPED.error(path=newest.config.path, gone=gone)

    async def stage(self, newest: KeyedConfig) -> bool:
        """Have a changed farm.toml ready for the view that puts it in force; farmd starts again only then.

        False if farmd has to start again now.
        """
        configs = self._configs
        if not configs.takes(newest):
            return False
        try:
            async with self._staging:
                if await self._engine.withdraw() != configs.current.id:
                    return False
                await asyncio.to_thread(self._write, newest)
                configs.undo = await asyncio.to_thread(ConfigUndo.read, newest.config)
                configs.newest = newest
                await self._engine.offer()
        except (FarmError, OSError, RuntimeError):
            return False
        return True

    def _write(self, newest: KeyedConfig) -> None:
        self._configs.store.keep(newest)
        if self._filter is not None:
            write_ahead(newest, self._filter, self._interfaces(), self._config)

    async def end(self, ending: Ending) -> None:
        """Let the census finish. Close the health URLs, or leave their socket to the program that a reload starts."""
        if self._telling_filter is not None:
            await self._telling_filter
        if self._health is None:
            return
        if ending is Ending.RELOAD:
            await self._health.hand_over()
        else:
            await self._health.close()

    async def _open_ports(self) -> None:
        """Serve health URLs and metrics if farm.toml asks for them. If that fails, the node still serves clients."""
        is_vital = self._config.delivery is Delivery.EXTERNAL
        health = HEALTH_URLS_UNAVAILABLE_TO_BALANCER if is_vital else HEALTH_URLS_UNAVAILABLE
        findings = []
        for kind, serve in ((health, self._serve_health), (METRICS_UNAVAILABLE, self._serve_metrics)):
            try:
                await serve()
            except FarmError as error:
                findings.append(kind(**parts_of(error)))
                if findings[-1] not in self._findings:
                    self._tell(kind.events[0], str(error))
        self._findings[:] = findings  # The backend shows this very list.

    async def _retry_ports(self) -> None:
        while self._findings:
            await asyncio.sleep(_RETRY_S)
            await self._open_ports()

    async def _serve_metrics(self) -> None:
        if self._config.metrics is not None and self._metrics is None:
            from farmd.metrics.serve import serve  # Slow to import, and only some farms want metrics.

            self._metrics = await serve(self._config)

    async def _serve_health(self) -> None:
        if self._config.health is None:
            drop_inherited()
        elif self._health is None:
            checks = HealthChecks(self._config, self._engine.report, self._served, boot_ns, self._module_here)
            server = HealthServer(checks, self._config.health)
            await server.start()
            self._health = server

    def _module_here(self, name: str) -> ModuleHere | None:
        keeper = self._modules.keepers.get(name)
        return None if keeper is None else ModuleHere(*keeper.standing, keeper.serving)

    def _listeners(self) -> list[listeners.Listener]:
        return listeners.listeners(*{rule.protocol for rule in self._config.rules})

    def _served(self) -> list[listeners.Listener]:
        keepers = (part for part in self._daemon.parts if isinstance(part, HostKeeper))
        return self._listeners() + [one for keeper in keepers for one in keeper.served_by_nat()]

    def _on_event(self, event: dict[str, Any]) -> None:
        if event["type"] == VOTE_WANTED:
            if self._votes is not None:
                self._votes.look()
            return
        if event["type"] == "view.started":
            self._census.wake()
            self._modules.farm_changed()
            self._orders.wake()
        elif event["type"] == EventType.SHARE_DOUBTED:
            self._modules.shares.wake()
        elif event["type"] == EventType.LEASE_LOST:
            self._census.lease_lost(int(event["data"]["epoch"]))
        elif event["type"] == EventType.LEASE_REGAINED:
            self._census.lease_regained(int(event["data"]["epoch"]))
        if "at" in event:  # It happened while no farmd listened.
            event = event | {"text": dated(event["text"], event["at"]), "data": event["data"] | {"at": event["at"]}}
        self._events.append(event["type"], event["text"], event["data"])
        if event["type"] == EventType.CONFIG_IN_FORCE:
            self._in_force(ConfigId(int(event["data"]["file"], 16)))

    def when_in_force(self, action: Callable[[], None]) -> None:
        """Run `action` as soon as the loaded farm.toml is in force, which may be now. It may run again later."""
        self._on_in_force = action
        if self._configs.store.in_force() == self._configs.newest.id:
            action()

    def _in_force(self, config_id: ConfigId) -> None:
        """A view says which configuration the farm uses. If that is our new farm.toml, start again with it."""
        configs = self._configs
        if config_id in (configs.current.id, configs.newest.id):
            with suppress(OSError):  # If the disk refuses, that was already reported at the start.
                configs.store.put_in_force(config_id, configs.newest.id)
        if config_id == configs.newest.id == configs.current.id:
            self._on_in_force()
        elif config_id == configs.newest.id:
            if self._filter is not None:
                telling = self._census.tell_filter(configs.newest.config, configs.newest.ring.hash_key)
                self._telling_filter = asyncio.create_task(telling, name="last census")
            self._daemon.start_again()
