# SPDX-License-Identifier: Apache-2.0
"""This server's part in the farm: makes its engine and its controllers, and wires them together.

A controller that only some configurations need is imported where it is made. Each change of the configuration starts
farmd again, and imports are most of a start and of its memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.calls import TakePauses
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.engine.settings.engine_config import TRAFFIC_WANTED, UNWRITTEN, VOTE_WANTED
from farmd.cluster.filter.control import Filter
from farmd.cluster.filter.lone_fence import LoneFence
from farmd.config import stacks
from farmd.config.farm.values import Delivery, FarmConfig, Profile
from farmd.daemon.api.health_server import HealthChecks
from farmd.daemon.api.ports import MonitoringPorts
from farmd.daemon.changes.reload import Reloader
from farmd.daemon.farm_backend import DaemonBackend
from farmd.daemon.membership.absence import AbsenceWatch
from farmd.daemon.membership.clones import CloneMonitor
from farmd.daemon.membership.drain_owners import DrainOwners
from farmd.daemon.membership.leave import Departure
from farmd.daemon.membership.lockout import Lockout
from farmd.daemon.membership.pause_history import PauseHistory
from farmd.daemon.membership.saved_weights import SavedWeights
from farmd.daemon.mirrors.registers import Registers, prepare_mirror_keys
from farmd.daemon.modules import routes as module_routes
from farmd.daemon.modules.add_and_remove.giving_back import ServicesGivenBack
from farmd.daemon.modules.everywhere import ModuleEverywhere
from farmd.daemon.modules.fence import ApplicationFence
from farmd.daemon.modules.file_agents.shared_paths import SharedPaths
from farmd.daemon.modules.file_agents.upload_agents import FormerUploadFolders
from farmd.daemon.modules.file_agents.upload_folders import UploadFolders
from farmd.daemon.modules.gaps import ModuleGaps
from farmd.daemon.modules.maintenance import ApplicationMaintenance
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.on_mirrors.move_holds import MoveHolds
from farmd.daemon.modules.preparing.applications import ApplicationUnits
from farmd.daemon.modules.preparing.libvirt_guests import LibvirtGuests
from farmd.daemon.modules.preparing.own_certificates import OwnCertificates
from farmd.daemon.modules.preparing.packages import NodePackages
from farmd.daemon.modules.preparing.secrets import ApplicationSecrets
from farmd.daemon.modules.proxied_turn import ProxiedTurn
from farmd.daemon.modules.rolling import RollingNode
from farmd.daemon.network.clients.balancing import LoadBalancing
from farmd.daemon.network.clients.blocking import ClientBlocks
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.daemon.network.clients.connections import SocketCensus
from farmd.daemon.network.clients.keepalive import KeptConnections
from farmd.daemon.network.clients.limit_refusals import LimitRefusals
from farmd.daemon.network.clients.orphans import OrphanedClients
from farmd.daemon.network.clients.traffic import TrafficMonitor
from farmd.daemon.network.fence import BalancerFence
from farmd.daemon.network.following import InterfaceFollower
from farmd.daemon.network.host import HostController
from farmd.daemon.network.owner_routes import OwnerRoutes
from farmd.daemon.network.private_ports import PrivatePorts
from farmd.daemon.network.probes.firewall import FirewallMonitor
from farmd.daemon.network.probes.link_load import LinkLoad
from farmd.daemon.network.probes.service_probes import ServiceProbes
from farmd.daemon.network.proxying.host_certificates import HostCertificates
from farmd.daemon.network.proxying.proxied_servers import ProxiedServers
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.network.proxying.proxy_blocks import ProxyBlocks
from farmd.daemon.network.reminders import VipReminders
from farmd.daemon.network.setup import write_ahead
from farmd.daemon.planned_work.comparisons import RegularComparisons
from farmd.daemon.planned_work.drills import Drills, TimedSwaps
from farmd.daemon.planned_work.new_standby import NewStandbys
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.planned_work.renewal import MirrorRenewal
from farmd.daemon.policy.health import ModuleHere
from farmd.daemon.reports.history import ConnectionHistory
from farmd.daemon.reports.notes import StatusNotes
from farmd.daemon.reports.stories import Stories
from farmd.daemon.reports.verdict import VerdictKeeper
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.daemon.runtime.context import DaemonLifetime, Ending
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.events import dated
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.tasks import NodeTasks
from farmd.daemon.runtime.weights import OwnWeights
from farmd.host.frames import reach
from farmd.host.net import listeners
from farmd.host.vips.early_bind import end_early_bind
from farmd.model.cluster.nodes import SILENT, NodeId, Role
from farmd.model.cluster.view import ConfigId, View
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.runtime.events import EventType

if TYPE_CHECKING:
    from farmd.daemon.membership.gateway import GatewayMonitor
    from farmd.daemon.membership.tiebreaker import TiebreakerController

_LEFT_S = 1.0
"""farmd answers for this long after its node has left, so that `farmctl node leave` learns it."""


class _NoStacks(Controller):
    """Gives the status its key for stacks, which the API never removes, without importing their code."""

    name = "stacks"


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
        private_ports: PrivatePorts,
    ) -> None:
        """Create this node's engine supervisor and controllers, and add them to `daemon`.

        `config` is that of `configs.current`, with the names of the interfaces filled in, and `facts` describes those
        interfaces. `filter_` is None on a node without a filter.
        """
        self._configs, self._config = configs, config
        self._daemon, self._hash_key = daemon, configs.current.ring.hash_key
        self._filter = filter_
        self._facts = facts
        self._private_ports = private_ports
        self._on_in_force: Callable[[], None] = lambda: None
        self._events, self._emit = daemon.events, daemon.emit
        self._last_census: asyncio.Task[None] | None = None
        emit, keys = daemon.emit, prepare_mirror_keys(config, configs.current.ring)
        end_early_bind(config.run_dir)
        fence = filter_ or self._add_lone_fence()
        registers = Registers(config, keys, daemon.launcher, emit) if Registers.are_needed(config) else None
        is_new = fence is not None and fence.fresh_maps
        self._engine = engine = EngineSupervisor(
            configs,
            reach.with_saved_virtual_mac(config),
            self._on_event,
            emit,
            daemon.launcher,
            maps_are_new=is_new,
            before_voter_set=None if registers is None else registers.before_voter_set,
        )
        self._eligibility = Eligibility(config, engine)
        daemon.add(self._eligibility)
        self._weights = OwnWeights(config, engine, self._eligibility)
        daemon.add(self._weights)
        self._census = SocketCensus(config, self._hash_key, engine, emit)
        self._host = self._add_serving_controllers(nodes) if config.me.role is Role.NODE else None
        balancing = None
        ledger = None
        keep_alive = None
        clients = ClientSockets(config, self._hash_key)
        daemon.add(proxies := NodeProxies(config, engine, nodes, emit))
        daemon.add(HostCertificates(config, engine, proxies, emit))
        if filter_ is not None:
            daemon.add(balancing := LoadBalancing(config, clients, engine, self._eligibility, self._weights, emit))
            daemon.add(keep_alive := KeptConnections(config, self._hash_key, clients, engine, balancing, emit))
            self._census.count_streams = keep_alive.count_streams
            daemon.add(traffic := TrafficMonitor(config, balancing, clients, proxies))
            ledger = traffic.ledger
            daemon.add(LimitRefusals(config, filter_.limits, emit))
        daemon.add(blocks := ClientBlocks(config, self._hash_key, nodes, clients, self.heard, self._interfaces))
        blocks.on_addresses = private_ports.note_addresses
        daemon.add(ProxiedServers(config, self._eligibility, emit))
        daemon.add(ProxyBlocks(config, blocks.replica))
        daemon.add(CloneMonitor(configs, emit))
        daemon.add(lockout := Lockout(config, engine, emit))
        gateway = None
        if config.profile is Profile.AVAILABLE and config.gateway is not None:
            from farmd.daemon.membership.gateway import GatewayMonitor

            gateway = GatewayMonitor(config.gateway, lambda: self._interfaces()[0], config, engine, lockout)
            daemon.add(gateway)
        self._modules = ModuleManager(
            config,
            engine,
            self._eligibility,
            self._weights,
            daemon,
            nodes,
            filter_,
            keys,
            proxies,
            private_ports.refuse_start,
        )
        self._modules.routes = module_routes.paths(self._modules, config, nodes)
        daemon.add(self._modules)
        daemon.add(ModuleGaps(config.run_dir, self._modules.supervisors))
        daemon.add(ApplicationMaintenance(config, engine, nodes, self._modules, proxies, emit))
        daemon.add(MoveHolds(config, engine, proxies))
        rolling = None
        daemon.add(self._modules.timers)
        if config.me.role is Role.NODE:
            proxied = ProxiedTurn(config, proxies, nodes)
            self._census.count_proxied = proxied.count_for_drain
            daemon.add(
                rolling := RollingNode(
                    config,
                    engine,
                    self._eligibility,
                    self._weights,
                    self._modules,
                    balancing,
                    clients,
                    keep_alive,
                    proxied,
                    nodes,
                    emit,
                )
            )
        supervisors, holder = self._modules.supervisors, rolling.holder if rolling else lambda: ""
        daemon.add(secrets := ApplicationSecrets(config, engine, self._eligibility, nodes, supervisors, holder, emit))
        daemon.add(OwnCertificates(config, secrets, self._eligibility, emit))
        daemon.add(ApplicationUnits(config, emit))
        daemon.add(tasks := NodeTasks(config.run_dir, daemon.launcher))
        daemon.add(packages := NodePackages(config, tasks, emit))
        self._modules.prerequisites.is_installing = lambda: packages.is_installing
        daemon.add(ModuleEverywhere(config, nodes))
        daemon.add(given_back := ServicesGivenBack(config, emit))
        given_back.prepare()
        if any(module.compose for module in config.modules) or stacks.names_here():
            from farmd.daemon.modules.preparing.stacks import ComposeStacks

            daemon.add(ComposeStacks(config, emit, private_ports.refuse_start))
        else:
            daemon.add(_NoStacks())
        daemon.add(LibvirtGuests(config, self._modules, emit))
        gate = self._modules.prerequisites.sync_gate
        daemon.add(SharedPaths(config, configs.current.ring, engine, self._eligibility, daemon, gate))
        daemon.add(UploadFolders(config, self._hash_key, engine, self._eligibility, nodes, emit))
        daemon.add(FormerUploadFolders(config.state_dir, config.uploads if config.me.role is Role.NODE else ()))
        if registers is not None:
            from farmd.daemon.mirrors.register_monitor import RegisterMonitor

            daemon.add(registers)
            daemon.add(RegisterMonitor(config, keys, engine.report, emit))
        if fence is not None:
            daemon.add(ApplicationFence(config, self._modules.supervisors.values(), fence.fence_applications))
        daemon.add(stories := Stories(config, daemon, nodes))
        daemon.add(Drills(nodes, emit, config.state_dir / "drills.json"))
        daemon.add(TimedSwaps(config, self._modules, nodes))
        if (mirrors := self._modules.mirrors) is not None:
            daemon.add(MirrorRenewal(config.me.name, mirrors, self._modules, nodes, emit))
            daemon.add(RegularComparisons(config.compare_every_s, config.state_dir, mirrors, stories.diagnose))
        daemon.add(StatusNotes(config, daemon.launcher))
        self.report = engine.report
        self.absences = AbsenceWatch(config, engine.report)
        daemon.add(self.absences)
        for operations in [controller for controller in daemon.controllers if isinstance(controller, Operations)]:
            daemon.add(
                NewStandbys(config, self._modules, self.absences, engine.report, operations, nodes, emit, stories.tell)
            )
        daemon.add(ConnectionHistory(config, engine.report))
        daemon.add(PauseHistory(config, lambda: engine.call(TakePauses())))
        self._votes: TiebreakerController | None = None
        if configs.current.engine_config.settings.tiebreaker and config.me.role is Role.NODE:
            from farmd.daemon.membership.tiebreaker import StoreChange, TiebreakerController

            change = StoreChange(configs, engine.report)
            self._votes = TiebreakerController(config, engine, lockout, change, self._modules.belong_elsewhere)
            daemon.add(self._votes)
        departure = self._make_departure(nodes, gateway)
        departure.finishes_job = lambda: any(own.is_stopping for own in supervisors.values() if own.config.application)
        lockout.leave = departure.leave_at_once
        daemon.add(SavedWeights(config, engine, configs.store, lambda: departure.is_wanted))
        self._checks = HealthChecks(config, engine.report, self._served_listeners, boot_ns, self._module_here)
        self._ports = MonitoringPorts(config, self._checks, emit)
        daemon.add(self._ports)
        daemon.add(drain_owners := DrainOwners(config, engine, nodes))
        self.backend = DaemonBackend(
            daemon,
            configs,
            config,
            engine,
            filter_,
            departure,
            nodes,
            drain_owners,
            self._modules.refuse_data_loss,
            balancing,
            ledger,
            blocks.replica,
        )
        daemon.add(keeper := VerdictKeeper(config, self.backend.own_status, nodes, stories))
        self.backend.with_cluster_verdict = keeper.add_cluster_verdict
        self.reloader = Reloader(configs, config, engine, self._write_filter)
        self._emit_start()

    def _make_departure(self, nodes: ClusterNodes, gateway: GatewayMonitor | None) -> Departure:
        missed = watch.unreachable if (watch := self._votes or gateway) else lambda: ""
        probe_store = self._votes.probe_store if self._votes else None
        return Departure(self._engine, self._config, self._emit, self._modules.movable, nodes, missed, probe_store)

    def _add_lone_fence(self) -> LoneFence | None:
        """Add the controller of the fence for a node without a filter, and return that fence; None on a witness.

        The fence is the kernel program that drops an old primary's replies.
        """
        if self._config.me.role is not Role.NODE:
            return None
        self._daemon.add(controller := BalancerFence(self._config))
        return controller.fence

    def _add_serving_controllers(self, nodes: ClusterNodes) -> HostController:
        """Add the controllers that only a node with clients needs, and not a witness. Return the `HostController`."""
        config, daemon, engine = self._config, self._daemon, self._engine
        host = HostController(config, self._hash_key, self._filter, self._facts, engine, self._listeners, daemon.emit)
        daemon.controllers.insert(0, host)  # Problems that clients feel are shown first.
        daemon.add(InterfaceFollower(self._configs.current.config, config.interfaces, daemon.start_again, daemon.emit))
        daemon.add(self._census)
        daemon.add(load := LinkLoad(config, engine, daemon.emit))
        probes = ServiceProbes(
            config,
            self._hash_key,
            engine,
            self._interfaces,
            self._served_listeners,
            self._note_cut_off,
            daemon.emit,
            load.is_full,
            self._eligibility,
        )
        daemon.add(probes)
        if self._filter is not None:
            daemon.add(OrphanedClients(config, self._hash_key, engine))
            if config.floating_vips or config.delivery is Delivery.DIRECTED:
                daemon.add(VipReminders(config, engine, self._interfaces, probes.lossy_nodes))
        daemon.add(OwnerRoutes(config, engine, daemon.emit))
        daemon.add(
            FirewallMonitor(config, engine, nodes, daemon.emit, host.served_by_nat, probes.is_probed, load.is_full)
        )
        if config.bgp:
            from farmd.daemon.network.bgp import BgpAnnouncer, BgpMonitor

            daemon.add(BgpAnnouncer(config, engine, self._served_listeners, daemon.emit, probes.lossy_nodes))
            daemon.add(BgpMonitor(config, daemon.emit))
        return host

    def _note_cut_off(self, causes: Mapping[str, Finding]) -> None:
        """Tell the module manager which modules clients cannot reach on this node, with the finding for each."""
        self._modules.note_cut_off(causes)

    def _interfaces(self) -> Sequence[InterfaceFacts]:
        """Return the current facts of the client interfaces: one may get another MAC address, or be recreated."""
        return self._facts if self._host is None else self._host.interfaces()

    def _emit_start(self) -> None:
        """Log what happened while no farmd ran, and where the filter is attached."""
        for event in self._configs.missed:
            if event["type"] != UNWRITTEN:
                self._on_event(event)
        for attachment in () if self._filter is None else self._filter.attachments:
            how = "reattached" if attachment.reattached else "attached"
            self._emit(
                "filter.attached", f"{how} to {attachment.interface} in {attachment.mode} mode: {attachment.reason}"
            )

    @property
    def is_leaving(self) -> bool:
        """Whether this node has begun to leave the farm."""
        return self._engine.leaving

    def stop_soon(self) -> None:
        """Fail the health URLs, so that load balancers send no clients here: farmd ends and is not
        restarted at once.
        """
        self._checks.stopping = True

    async def run(self) -> None:
        """Serve until cancelled, or until this node has left the farm."""
        self.backend.departure.resume()
        await self._engine.run()
        await asyncio.sleep(_LEFT_S)

    async def peers(self) -> Mapping[NodeId, int]:
        """Return the connection count of each node that sends heartbeats, by node id.

        If the engine does not answer, all configured nodes are returned with 0.
        """
        with suppress(FarmError):
            report, me = await self._engine.report(), self._config.me
            connections = {peer.id: peer.connections or 0 for peer in report.peers if peer.state not in SILENT}
            if me.id in connections and me.role is Role.NODE and self._engine.goes_by_our_config(report):
                with suppress(FarmError, OSError, RuntimeError):  # The engine's count may be seconds old.
                    connections[me.id] = (await self._census.take(report)).established
            return connections
        return {member.id: 0 for member in self._config.members}

    async def heard(self) -> Mapping[NodeId, ConfigId | None]:
        """Return the nodes that send heartbeats, each with the id of the configuration it loaded last, if known.

        Empty if the engine does not answer.
        """
        with suppress(FarmError):
            peers = (await self._engine.report()).peers
            return {peer.id: next(iter(peer.config_ids), None) for peer in peers if peer.state not in SILENT}
        return {}

    async def view(self) -> View | None:
        """Return the current view; None if the engine does not answer, or the view uses another configuration."""
        with suppress(FarmError):
            report = await self._engine.report()
            return report.view if self._engine.goes_by_our_config(report) else None
        return None

    def _write_filter(self, newest: KeyedConfig) -> None:
        """Guard the private ports of the configuration `newest` ahead of time, and write the filter's tables for it."""
        self._private_ports.follow(self._config, newest.config)
        if self._filter is not None:
            write_ahead(newest, self._filter, self._interfaces(), self._config)

    async def end(self, ending: Ending) -> None:
        """Wait for the last update of the filter with this node's sockets, then close the health and metrics ports.

        If `ending` is a reload, the socket of the health URLs is passed to the restarted daemon.
        """
        if self._last_census is not None:
            await self._last_census
        await self._ports.end(ending)

    def _module_here(self, name: str) -> ModuleHere | None:
        supervisor = self._modules.supervisors.get(name)
        return None if supervisor is None else ModuleHere(*supervisor.displayed_state, supervisor.serving)

    def _listeners(self) -> list[listeners.Listener]:
        return listeners.listeners(*{rule.protocol for rule in self._config.rules})

    def _served_listeners(self) -> list[listeners.Listener]:
        """Return this host's listening sockets, plus the ports that it serves by NAT."""
        return self._listeners() + ([] if self._host is None else self._host.served_by_nat())

    def _on_event(self, event: dict[str, Any]) -> None:
        """Append an `event` of the engine to the event log, which wakes the controllers that wait for it.

        Requests for a vote or for traffic only wake them, and are not logged. An event that puts a configuration in
        force may restart farmd.
        """
        if event["type"] in (VOTE_WANTED, TRAFFIC_WANTED):  # Not for people.
            self._daemon.notify(event["type"], {})
            return
        if "at" in event:  # It happened while no farmd listened.
            event = event | {"text": dated(event["text"], event["at"]), "data": event["data"] | {"at": event["at"]}}
        self._events.append(event["type"], event["text"], event["data"])
        if event["type"] == EventType.CONFIG_IN_FORCE:
            self._on_config_in_force(ConfigId(int(event["data"]["file"], 16)))

    def when_in_force(self, action: Callable[[], None]) -> None:
        """Run `action` as soon as the loaded farm.toml is in force, which may be now. It may run again later.

        It replaces the action of an earlier call.
        """
        self._on_in_force = action
        if self._configs.store.in_force() == self._configs.newest.id:
            action()

    def _on_config_in_force(self, config_id: ConfigId) -> None:
        """Record that a view has put the configuration `config_id` in force, and act on it.

        If farmd runs with that configuration, call the action of `when_in_force`. If it is the staged, newer one,
        restart farmd.
        """
        configs = self._configs
        if config_id in (configs.current.id, configs.newest.id):
            with suppress(OSError):  # If the disk refuses, that was already reported at the start.
                configs.store.put_in_force(config_id, configs.newest.id)
        if config_id == configs.newest.id == configs.current.id:
            self._on_in_force()
        elif config_id == configs.newest.id:
            if self._filter is not None:
                census = self._census.update_filter(configs.newest.config, configs.newest.ring.hash_key)
                self._last_census = asyncio.create_task(census, name="last census")
            self._daemon.start_again()
