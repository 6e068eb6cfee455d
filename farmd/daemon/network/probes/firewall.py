# SPDX-License-Identifier: Apache-2.0
"""Checks whether the firewall of another node lets clients in.

This covers what `service_probes` cannot: the ports of a database on its standby, and nodes that nobody probes. Each
server connects to the next server's own address, to find ports whose packets are dropped. It also asks the previous
server what that server found out about this one.

A firewall may also reject clients. From outside that looks like a service that listens only on the VIP. So the server
itself decides: it is a firewall if the port refuses the other server, but accepts the server's own connection.

Each server of a mirror module also tries the mirror's port on the other one. A new firewall rule spares the open
connection, so the mirror itself would notice it only at its next resync.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from itertools import zip_longest
from typing import Any

from starlette.requests import Request

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.api import NOT_A_PORT_RANGE
from farmd.base.findings.catalogue.host import MIRROR_PORT_CLOSED, PORT_CLOSED, PORT_REJECTS, PORT_UNTESTED
from farmd.base.findings.catalogue.usage import BAD_NETWORK
from farmd.base.findings.finding import Finding
from farmd.base.net.tcp_probe import refusal
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host.firewall import control, needs
from farmd.host.firewall.openings import Opening, port_range
from farmd.host.net.listeners import Listener
from farmd.model.answers import ProblemData, ServiceData
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.networks import is_network
from farmd.model.network.rules import Protocol

_AGAIN_S = 5.0
"""A silent port is tried again after this long: the server may just be busy."""
_ANSWER_S = 3.0
_MOST_PORTS = 16
_PORTS = re.compile(r"([0-9-]{1,11})/(tcp|udp)(6?)")
_SILENT = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EACCES, errno.ETIMEDOUT)
"""Errors that show a firewall. ECONNREFUSED does not: the service may listen on the VIP only."""


@dataclass(frozen=True, slots=True)
class FirewallBody:
    """Ports such as `80/tcp`, which clients, `peer` or `sources` must reach. `open` opens those that are closed."""

    ports: list[str]
    peer: str = ""
    open: bool = False
    sources: list[str] | None = None


class _ClosedPort(ServiceData):
    """A port that a firewall closes to another server. `rejects`: it refuses connections, instead of dropping them."""

    port: int
    rejects: bool


class _Refusal(ServiceData):
    """A port of the next server that has refused this one. That alone is no fault, so it counts as `served`."""

    refused_by: str
    port: int
    at_ns: int


class FirewallMonitor(Controller):
    """Tests from each serving node whether a firewall closes the ports of the next node in the view."""

    name = "ports"
    every_s = 30.0
    first_s = 3.0
    """The first step comes early, because farmd restarts at each change of the configuration, which may add a port."""

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        nodes: ClusterNodes,
        emit: EmitEvent,
        by_nat: Callable[[], Sequence[Listener]] = tuple,
        is_probed: Callable[[NodeId], bool] = lambda _: False,
        is_link_full: Callable[[], bool] = lambda: False,
    ) -> None:
        """Set up the tests, and declare the route `/v1/firewall`.

        `by_nat` returns the ports that only NAT serves on this node. `is_probed` says whether `ServiceProbes` already
        tests a node's ports. While `is_link_full` returns True, a silent port is not blamed on a firewall.
        """
        super().__init__(emit)
        self.routes = (ApiRoute("/v1/firewall", "Firewall", self._examine_firewall, "POST", is_command=False),)
        self._by_nat, self._is_probed = by_nat, is_probed
        self._is_link_full = is_link_full
        self._untested: list[int] = []
        """Ports that NAT passes on for the VIP, but not for this server's own address, which its peer tries."""
        self._config, self._engine, self._nodes = config, engine, nodes
        self._closed_on_next: list[_ClosedPort] = []
        """Ports of the next server that do not answer."""
        self._heard: list[_ClosedPort] = []
        """The closed ports of this server, as the previous server found them."""
        self._refusals: list[_Refusal] = []
        self._mirror_ports: list[Finding] = []
        self._doubted: dict[int, int] = {}
        """Ports that accept this server but refuse the previous one, each with `at_ns` of its first refusal."""

    async def step(self) -> StepResult:
        """Test whether a firewall closes the mirrors' ports, or the service ports of the next node in the ring.

        A whole pause follows, because a service needs time to start between two refusals.
        """
        await self._check_ports()
        self._mirror_ports = [finding for module in self._config.modules if (finding := await self._try_mirror(module))]
        return StepResult(again_s=self.every_s)

    async def show(self) -> ControllerStatus:
        """Report the ports that clients may not reach, on this node and on the next one."""
        closed, me = [*self._closed_on_next, *self._heard], self._config.me
        untested = (PORT_UNTESTED(me=me.name, port=port, address=me.addresses[0]) for port in self._untested)
        return ControllerStatus(
            [*closed, *self._refusals], findings=[*map(_finding, closed), *untested, *self._mirror_ports]
        )

    async def _examine_firewall(self, request: Request, body: FirewallBody) -> Mapping[str, Any]:
        """Return which of the ports this node's firewall closes to clients, or to `peer`. With `open`, open those."""
        vips = request.query_params.get("vips", "").split(",")
        openings = await asyncio.to_thread(
            _openings, self._config, body.ports, body.peer, vips, list(map(str, body.sources or ()))
        )
        data = await control.ask(openings, opens=body.open)
        if data["opened"]:
            text = f"{request.state.caller.name} opened in {data['firewall']}: {', '.join(data['closed'])}"
            self._emit("port.opened", text)
        return data

    async def _check_ports(self) -> None:
        """Test the ports of the next node in the ring, and fetch the previous node's results about this node.

        A newly closed port emits an event. Also records the ports that NAT serves only for the VIP, which no peer can
        test.
        """
        ring = others_in_ring_order(self._config, await self._engine.report())
        self._heard = await self._own_closed_ports(ring[-1]) if ring else []
        closed, self._refusals = await self._try_ports(ring[0]) if ring else ([], [])
        before = {earlier["port"] for earlier in self._closed_on_next}
        self._closed_on_next = [_closed_port(ring[0].name, port) for port in closed]
        for port, closed_port in zip(closed, self._closed_on_next, strict=True):
            if port not in before:
                self._emit("port.closed", closed_port["why"], {"member": ring[0].name, "port": port})
        own_address = self._config.me.addresses[0]
        by_nat = self._by_nat() if ring and not self._is_probed(self._config.me.id) else ()
        ports = sorted({listener.port for listener in by_nat if listener.address.version == own_address.version})
        errors = {port: await refusal(own_address, port, _ANSWER_S) for port in ports[:_MOST_PORTS]}
        self._untested = [port for port, error in errors.items() if isinstance(error, ConnectionRefusedError)]

    async def _try_mirror(self, module: ModuleConfig) -> Finding | None:
        """Return a finding if a firewall drops connections to the mirror port of `module` on its other node.

        Returns None if this node has no replica of `module`, the other node sends no heartbeats, or this node's link is
        full.
        """
        me, pair = self._config.me, module.pair
        peer = next((node for node in self._config.nodes if pair and {me.name, node.name} == set(pair.nodes)), None)
        if pair is None or peer is None:
            return None
        for _ in range(2):  # The server may just be busy. One that has died is not heard any more.
            if not await _is_dropped(peer, pair.port) or peer.id not in (await self._engine.report()).heard:
                return None
        if self._is_link_full():
            return None
        return MIRROR_PORT_CLOSED(module=module.name, me=me.name, port=pair.port, peer=peer.name)

    async def _own_closed_ports(self, member: Member) -> list[_ClosedPort]:
        """Return this node's ports that `member` has found closed, or that reject it although they accept this node.

        Empty if `member` cannot be asked, as in a cluster that was set up by hand.
        """
        me, results = self._config.me, []
        with suppress(FarmError):
            results = (await self._nodes.call(member.name, "GET", "/v1/status", within_s=_ANSWER_S)).data.get(
                "ports", []
            )
        refused = {result["port"]: result["at_ns"] for result in results if result.get("refused_by") == me.name}
        accepting = [port for port in refused if await refusal(me.addresses[0], port, _ANSWER_S) is None]
        self._doubted = {port: self._doubted.get(port, refused[port]) for port in accepting}
        # Only a second refusal counts: the service may have started just after the first.
        rejecting = (port for port, first_ns in self._doubted.items() if refused[port] != first_ns)
        return [
            *(result for result in results if result.get("node") == me.name),
            *(_closed_port(me.name, port, rejects=True) for port in rejecting),
        ]

    async def _try_ports(self, member: Member) -> tuple[list[int], list[_Refusal]]:
        """Connect to the served ports of `member`, and return (ports that drop the packets, ports that refuse).

        A silent port is tried again after `_AGAIN_S`. Both lists are empty if `member` is no longer the next node in
        the ring; the first is empty while this node's link is full.
        """
        report, is_probed = await self._engine.report(), self._is_probed(member.id)
        ports = served_ports(self._config, report, member, standby_only=is_probed)[:_MOST_PORTS]
        errors = {port: await refusal(member.addresses[0], port, _ANSWER_S) for port in ports}
        if silent := [port for port, error in errors.items() if is_silence(error)]:
            await asyncio.sleep(_AGAIN_S)
            silent = [port for port in silent if await _is_dropped(member, port)]
        if others_in_ring_order(self._config, await self._engine.report())[:1] != [member]:
            return [], []  # If `member` has just died, its silence proves nothing.
        if self._is_link_full():
            silent = []
        return silent, [
            _Refusal(rule=f"tcp port {port}", served=True, why="", refused_by=member.name, port=port, at_ns=boot_ns())
            for port, error in errors.items()
            if isinstance(error, ConnectionRefusedError)
        ]


async def firewall_problem(config: FarmConfig, module: ModuleConfig, member: Member) -> ProblemData | None:
    """Try the ports of `module` on `member` now, and return the problem if a firewall drops one; else None.

    What `FirewallMonitor` has found may be a minute old.
    """
    rules = module.rules if config.filters else ()
    ports = sorted({rule.ports.start for rule in rules if rule.protocol is Protocol.TCP and len(rule.ports) == 1})
    for port in ports[:_MOST_PORTS]:
        if await _is_dropped(member, port):
            return PORT_CLOSED(server=member.name, port=port).as_problem()
    return None


def others_in_ring_order(config: FarmConfig, report: EngineReport) -> Sequence[Member]:
    """Return the other live nodes, ordered by ID in a ring that begins after this node.

    Each node tests the ports of the first in its list. Empty without a view, or behind an external load balancer.
    """
    if report.view is None or not config.filters:  # An outside balancer does its own checks.
        return []
    heard = report.heard & report.view.members
    others = [member for member in config.nodes if member.id in heard and member.id != config.me.id]
    return sorted(others, key=lambda member: (member.id < config.me.id, member.id))


def served_ports(
    config: FarmConfig, report: EngineReport, member: Member, *, standby_only: bool = False
) -> Sequence[int]:
    """Return the TCP ports on which `member` serves clients now, as far as it says, or would after a failover.

    With `standby_only`, only the latter.

    Nothing listens on a mirror module's standby. But it refuses a connection, where a firewall would drop it.
    """
    if (view := report.view) is None:
        return []
    mirrored = {module.name for module in config.modules if module.pair and member.name in module.pair.nodes}

    def counts(group: int) -> bool:
        """Return whether the ports of `group` should be open on `member`."""
        is_mirrored = config.groups[group].name in mirrored
        if not view.weight(group, member.id):
            return is_mirrored
        return not standby_only and (is_mirrored or report.unavailability(member.id, group) is Unavailability.NONE)

    single = (rule for rule in config.rules if rule.protocol is Protocol.TCP and len(rule.ports) == 1)
    return sorted({rule.port for rule in single if counts(rule.group)})


async def _is_dropped(member: Member, port: int) -> bool:
    """Return whether a connection to `port` on `member` fails in a way that shows a firewall."""
    return is_silence(await refusal(member.addresses[0], port, _ANSWER_S))


def is_silence(error: OSError | None) -> bool:
    """Return whether `error`, the result of `refusal`, shows a firewall: a timeout, or an unreachable host."""
    return error is not None and (isinstance(error, TimeoutError) or error.errno in _SILENT)


def _closed_port(node: str, port: int, *, rejects: bool = False) -> _ClosedPort:
    """Return the status entry that says that a firewall on `node` drops, or `rejects`, connections to `port`."""
    why = (PORT_REJECTS if rejects else PORT_CLOSED)(server=node, port=port).text
    return _ClosedPort(rule=f"tcp port {port}", served=False, why=why, node=node, port=port, rejects=rejects)


def _finding(closed_port: _ClosedPort) -> Finding:
    """Return the finding for `closed_port`, which a firewall drops or rejects."""
    return (PORT_REJECTS if closed_port["rejects"] else PORT_CLOSED)(
        server=closed_port["node"], port=closed_port["port"]
    )


def _openings(
    config: FarmConfig, ports: Sequence[object], peer: str, vips: Sequence[str], sources: Sequence[str] = ()
) -> list[Opening]:
    """Return the firewall openings for a request's `ports`, such as `80/tcp` or `8000-8010/udp6`. Raises BadRequest.

    They are for the node `peer` or the networks `sources` if given, else for clients of `vips`, one for each port.
    """
    for source in (source for source in sources if not is_network(source)):
        raise BAD_NETWORK.error(text=repr(source))
    networks = [ip_network(source, strict=False) for source in sources]
    openings = []
    for text, vip in zip_longest(ports, vips[: len(ports)]):
        match = _PORTS.fullmatch(str(text))
        if match is None or not (numbers := port_range(match[1])) or not 0 < numbers[0] <= numbers[-1] < 65536:
            raise NOT_A_PORT_RANGE.error(port=repr(text))
        version = 6 if match[3] else 4
        try:
            address = ip_address(vip) if vip else None
        except ValueError as error:
            raise NOT_A_PORT_RANGE.error(port=f"{text!r} at {vip!r}") from error
        if peer:
            openings += needs.for_peer(config, peer, numbers[0])
        elif networks:
            openings += needs.for_sources(config, match[2], numbers, networks)
        else:
            openings += needs.for_clients(config, match[2], numbers, version, address)
    return openings
