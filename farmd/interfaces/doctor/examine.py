# SPDX-License-Identifier: Apache-2.0
"""The whole examination: gathers facts and judges them. A check that fails does not stop the others."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.doctor import MIRROR_UNCHECKED, MIRROR_WOULD_NOT_RESTART
from farmd.base.findings.catalogue.footprint import STANDBY_LACKS
from farmd.base.findings.catalogue.health import SERVICE_AT_RISK, SERVICE_DOWN
from farmd.base.findings.catalogue.host import MIRROR_PORT_CLOSED, PORT_CLOSED
from farmd.base.findings.catalogue.mirrors import LINK_LEAVES_MIRROR
from farmd.base.findings.catalogue.tools import FLOOD_TEST_NOT_NEEDED
from farmd.base.findings.finding import Severity, parts_of
from farmd.cluster.filter import lone_fence
from farmd.config.farm.values import ClusterConfig, Delivery, FarmConfig, Profile, ServerConfig
from farmd.host.firewall import control, needs
from farmd.host.net import conntrack, interfaces
from farmd.host.net.addresses import places
from farmd.host.vips import unfiltered
from farmd.interfaces.doctor import (
    ask_farm,
    ask_health,
    ask_host,
    ask_link,
    behind_balancer,
    farm,
    flood,
    flood_wire,
    host,
    link,
    timing,
)
from farmd.interfaces.doctor.facts import VipFacts
from farmd.interfaces.doctor.finding import Diagnosis, of_error, of_finding, of_problem, ok
from farmd.model.cluster.nodes import Role
from farmd.model.network.interfaces import InterfaceFacts
from farmd.status.diagnosis import ServiceState
from farmd.status.diagnosis.verdict import RISK_WARNINGS

PINS = Path("/sys/fs/bpf/farmd")
"""The folder in which farmd pins its filter unless farm.toml says otherwise."""


def examine(config: FarmConfig) -> Iterator[Diagnosis]:
    """Run all checks of this node, and yield their diagnoses. Changes nothing.

    They run side by side, because most of their time is spent on waiting for the network or the kernel's verifier.
    """
    rights = ask_host.try_engine_rights()
    checks = (_host(config, rights), _network(config), _membership(config), _timing(config))
    with ThreadPoolExecutor() as threads:
        for diagnoses in threads.map(list[Diagnosis], checks):
            yield from diagnoses


def _host(config: FarmConfig, rights: ask_host.EngineRights) -> Iterator[Diagnosis]:
    ask = partial(ask_host.ask, config.pin_dir, rights)
    if config.me.role is not Role.NODE:
        return _guarded("host", lambda: host.diagnose_without_filter(ask()))
    if config.delivery is Delivery.EXTERNAL:
        return _guarded("host", lambda: host.diagnose_external(ask()))
    return _guarded("host", lambda: host.diagnose(ask(), config.pin_dir))


def _network(config: FarmConfig) -> Iterator[Diagnosis]:
    if config.me.role is Role.NODE:
        yield from _behind_balancer(config) if config.delivery is Delivery.EXTERNAL else _data_path(config)


def _membership(config: FarmConfig) -> Iterator[Diagnosis]:
    if config.health is not None:
        yield behind_balancer.check_health(ask_health.ask(config.health), ask_farm.running(config))
    yield from _guarded("key-file", lambda: [farm.check_key_file(ask_farm.key_file(config.key_file))])
    yield from _guarded("port", lambda: map(farm.check_port, ask_farm.ports(config)))
    yield from _guarded("firewall", lambda: [farm.check_firewall(control.examine(needs.of_config(config)))])
    yield from _guarded("peer", lambda: map(farm.check_peer, ask_farm.peers(config)))


def _timing(config: FarmConfig) -> Iterator[Diagnosis]:
    yield from timing.diagnose(timing.ask(config))
    yield from _guarded("gateway", lambda: _gateway(config))


def bare() -> Iterator[Diagnosis]:
    """Yield the diagnoses of the host checks, for a server that is in no cluster yet."""
    yield from _guarded("host", lambda: host.diagnose(ask_host.ask(PINS), PINS))


def daemon_and_mirrors(server: ServerConfig, *, is_in_farm: bool) -> Iterator[Diagnosis]:
    """Yield diagnoses of this server's mirrors, or that farmd does not answer although it is needed.

    farmd is needed if the server has mirrors, or `is_in_farm` says that it is a member of a cluster.
    """
    try:
        for mirror in ask_farm.mirrors(server.api_socket):
            yield farm.mirror(mirror)
            yield from farm.mirror_link(mirror)
            if folders := mirror.get("outside"):
                yield of_finding("mirror", LINK_LEAVES_MIRROR(mirror=mirror["name"], folders=folders))
            if mirror["role"] != "stopped" and (
                validation_error := ask_farm.mirror_error(server.state_dir, mirror["name"])
            ):
                # The mirror runs on, so nobody would notice before the next boot.
                yield of_finding(
                    "mirror", MIRROR_WOULD_NOT_RESTART(mirror=mirror["name"], **parts_of(validation_error))
                )
    except FarmError as error:
        names = ask_farm.mirror_names(server.state_dir)
        if is_in_farm or names:
            yield farm.silent_daemon(error, has_run=ask_farm.has_run(server.state_dir))
            yield from (of_finding("mirror", MIRROR_UNCHECKED(mirror=name)) for name in names)


def of_cluster(server: ServerConfig, *, has_failed: bool) -> Iterator[Diagnosis]:
    """Yield the cluster's verdict on each service, and its notable problems, as diagnoses.

    `has_failed` says that an earlier check of the doctor has failed. Errors that may only repeat it are then left out.
    """
    health = ask_farm.cluster_verdict(server.api_socket)
    yield from (
        of_problem("service", reason) for reason in health.reasons if SERVICE_DOWN.matches(reason) and not has_failed
    )
    for service in health.services:
        if service.state is ServiceState.SERVED:
            yield ok("service", f"service {service.name} is served")
        elif service.state is ServiceState.AT_RISK:
            yield of_finding("service", SERVICE_AT_RISK(group=service.name, why=service.why))
    for problem in health.problems:
        is_error = problem["severity"] == Severity.ERROR
        if PORT_CLOSED.matches(problem) or MIRROR_PORT_CLOSED.matches(problem):
            yield of_problem("firewall", problem)
        elif any(kind.matches(problem) for kind in STANDBY_LACKS):
            yield of_problem("module-data", problem)
        elif problem.get("order") == "third-vote":
            yield of_problem("third-vote", problem)
        elif (is_error and not has_failed) or any(kind.matches(problem) for kind in RISK_WARNINGS):
            yield of_problem("status", problem)


def flooding(config: FarmConfig, seconds: float) -> Iterator[Diagnosis]:
    """Test for `seconds` on each client interface whether frames for the virtual MAC reach all nodes.

    Yields a diagnosis for each interface and peer. Delivery `directed` needs no test and passes at once. Raises
    FarmError with delivery `external`.
    """
    if config.delivery is Delivery.EXTERNAL:
        raise FLOOD_TEST_NOT_NEEDED.error()
    if config.delivery is Delivery.DIRECTED:
        yield ok("flooding", 'delivery "directed" needs no flooding')
        return
    links, failures = _interfaces(config)
    yield from failures
    for interface in links:
        try:
            yield from flood.diagnose(config, interface.name, flood_wire.run(config, interface, seconds))
        except FarmError as error:
            yield of_error("flooding", error)


def _data_path(config: FarmConfig) -> Iterator[Diagnosis]:
    links, failures = _interfaces(config)
    yield from failures
    yield from _guarded("link", lambda: [of_error("link", error) for error in unfiltered.unfiltered(config).values()])
    versions = {vip.version for vip in config.vips}
    attached = False
    for interface in links:
        try:
            facts = ask_link.ask(interface, config.pin_dir)
        except FarmError as error:
            yield of_error("link", error)
            continue
        attached |= facts.ours is not None
        yield from link.diagnose(facts, config.attach_mode, config.virtual_mac, 4 in versions, config.delivery)
        if 6 in versions:
            yield link.check_link_local(facts)
    yield from _guarded("vip-place", lambda: _vips(config, links, attached))
    yield from _guarded("nat", lambda: [farm.check_nat(conntrack.ipvs_untracked())])


def _behind_balancer(config: FarmConfig) -> Iterator[Diagnosis]:
    yield ok("delivery", "external: a load balancer or router chooses the node, so there is no filter to check")
    links, failures = _interfaces(config)
    yield from failures
    running = ask_farm.running(config)
    on_host = running and any(vip.version == 4 for vip in config.host_vips)  # farmd sets ARP up when it starts.
    for interface in links:
        try:
            yield from behind_balancer.check_link(ask_link.ask(interface, config.pin_dir), on_host)
        except FarmError as error:
            yield of_error("link", error)
    if config.has_database:
        yield behind_balancer.check_fence(lone_fence.is_fully_attached(config.pin_dir), running)
    try:
        holders = places()
    except FarmError as error:
        yield of_error("vip-place", error)
        return
    for vip in config.vips:
        yield behind_balancer.check_vip(VipFacts(vip, holders.get(vip, ()), ()), vip in config.host_vips, running)


def _vips(config: FarmConfig, links: tuple[InterfaceFacts, ...], attached: bool) -> Iterator[Diagnosis]:
    """Yield for each VIP whether it is in the right place, and whether another host on `links` claims it.

    `attached` says that the filter is attached, so that farmd has started.
    """
    for facts in ask_farm.vips(config, links):
        yield farm.check_vip_place(facts, attached)
        yield farm.check_vip_conflict(facts)


def _gateway(config: FarmConfig) -> Iterator[Diagnosis]:
    """Yield whether the gateway answers, if the profile `available` depends on it."""
    if config.profile is Profile.AVAILABLE and config.gateway is not None:
        for interface in _interfaces(config)[0][:1]:  # farmd asks on the first.
            yield farm.check_gateway(config.gateway, interface.name, ask_farm.gateway_answers(config, interface))


def _interfaces(config: ClusterConfig) -> tuple[tuple[InterfaceFacts, ...], list[Diagnosis]]:
    """Return the facts of the clients' interfaces, and no diagnoses; or no facts, and the failure to find them."""
    try:
        return interfaces.facts(interfaces.for_clients(config)), []
    except FarmError as error:
        return (), [of_error("link", error)]


def _guarded(check: str, findings: Callable[[], Iterable[Diagnosis]]) -> Iterator[Diagnosis]:
    """Yield the diagnoses that `findings()` gives. If it raises FarmError, yield that as a failure of `check`."""
    try:
        yield from findings()
    except FarmError as error:
        yield of_error(check, error)
