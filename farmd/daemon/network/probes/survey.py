# SPDX-License-Identifier: Apache-2.0
"""Reports what listens at VIPs on this node, and probes them as a neighbour would. They need not be the cluster's."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address

from starlette.requests import Request

from farmd.base.findings.catalogue.keepalived import SURVEY_MALFORMED
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host.frames.claims import claims
from farmd.host.frames.client_probe import ClientProbe, Outcome, ask
from farmd.host.net import interfaces
from farmd.host.net.addresses import VIP_HOMES, places
from farmd.host.net.link_ioctl import carrier_of, uses_arp
from farmd.host.net.listeners import listeners
from farmd.host.net.netlink import refusals
from farmd.host.net.networks import own_networks
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import ALL_PORTS, MAX_VIPS, Address, ClientConnection, Protocol
from farmd.model.network.survey import CLIENT_PORTS, MOST_SERVICES, VipService, VipSurveyData

_EPHEMERAL = 32768
_AT_ONCE = 48
_TRIES = 2
_ANSWER_S = 0.3


@dataclass(frozen=True, slots=True)
class SurveyBody:
    """A request to survey `vips`. `services` are probed if their VIP is among those and in a network of this node."""

    vips: list[str]
    services: list[str] | None = None


@dataclass(frozen=True, slots=True)
class _Neighbour:
    """A host that answers for a VIP, and how this node reaches it."""

    interface: str
    source: Address
    mac: bytes


class SurveyRoutes(Controller):
    """The API route that surveys VIPs, so that a take-over can compare what clients get before and after."""

    name = "survey"

    def __init__(self) -> None:
        super().__init__()
        self.routes = (ApiRoute("/v1/vip-survey", "VipSurvey", self._survey, "POST", is_command=False),)
        self._one_at_a_time = asyncio.Lock()

    async def _survey(self, _: Request, body: SurveyBody) -> VipSurveyData:
        """Return what listens at the VIPs on this node, and which of the services answer from another host."""
        try:
            vips = [ip_address(str(text)) for text in body.vips]
            services = [VipService.parse(str(text)) for text in body.services or ()]
            if len(vips) > MAX_VIPS or len(services) > MOST_SERVICES:
                raise ValueError
        except ValueError:
            raise SURVEY_MALFORMED.error(vips=MAX_VIPS, services=MOST_SERVICES) from None
        async with self._one_at_a_time:
            with refusals("survey of VIPs"):
                survey = await asyncio.to_thread(_survey_this_node, vips)
                for host, host_vips in (await asyncio.to_thread(_find_vip_holders, vips)).items():
                    survey["resolved"] |= {str(vip): str(host.source) for vip in host_vips}
                    survey["answered"] += map(
                        str,
                        await _answering_services(host, [service for service in services if service.vip in host_vips]),
                    )
        return survey


def _survey_this_node(vips: Sequence[Address]) -> VipSurveyData:
    """Return a survey with the `vips` that are on this node's interfaces, and the services that listen at them."""
    survey = VipSurveyData(held=[], hidden={}, listening=[], ephemeral=[], resolved={}, answered=[])
    holders = places()
    sockets = set(listeners(*Protocol))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        for vip in vips:
            for name in set(holders.get(vip, ())) - VIP_HOMES:
                if uses_arp(name, kernel):
                    survey["held"].append(str(vip))
                else:
                    survey["hidden"][str(vip)] = name
            for listener in (candidate for candidate in sockets if candidate.takes(candidate.protocol, vip, ALL_PORTS)):
                survey["listening"].append(service := str(VipService(vip, listener.port, listener.protocol)))
                if listener.port >= _EPHEMERAL and (
                    listener.address.is_unspecified or listener.protocol is Protocol.UDP
                ):
                    survey["ephemeral"].append(service)
    return survey


def _find_vip_holders(vips: Sequence[Address]) -> dict[_Neighbour, set[Address]]:
    """Ask the network who has `vips`, and return the other hosts that answer, each with its VIPs."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        links = [link for link in interfaces.every() if carrier_of(link.name, kernel) == (True, True)]
    own = [
        (link, interface)
        for link, addresses in own_networks(links).items()
        for interface in addresses
        if interface.ip not in vips
    ]
    by_source: dict[tuple[InterfaceFacts, Address], list[Address]] = {}
    for vip in vips:
        if way := next(((link, interface.ip) for link, interface in own if vip in interface.network), None):
            by_source.setdefault(way, []).append(vip)
    vips_by_host: dict[_Neighbour, set[Address]] = {}
    for (link, source), asked in by_source.items():
        for vip, macs in claims(asked, link, source if isinstance(source, IPv6Address) else None).items():
            for mac in macs - {link.mac}:
                vips_by_host.setdefault(_Neighbour(link.name, source, mac), set()).add(vip)
    return vips_by_host


async def _answering_services(host: _Neighbour, services: Sequence[VipService]) -> list[VipService]:
    outcomes = dict.fromkeys(services, Outcome.SILENT)
    for _ in range(_TRIES):
        silent = [service for service in services if outcomes[service] is Outcome.SILENT]
        for start in range(0, len(silent), _AT_ONCE):
            pairs = zip(silent[start:], random.sample(CLIENT_PORTS, _AT_ONCE), strict=False)
            probes = {
                service: ClientProbe(service.protocol, ClientConnection(host.source, port, service.vip, service.port))
                for service, port in pairs
            }
            # Any other datagram would reach an application that does not expect it.
            if probes := {service: probe for service, probe in probes.items() if probe.is_answerable}:
                outcomes.update(
                    zip(probes, await ask([*probes.values()], host.interface, host.mac, _ANSWER_S), strict=True)
                )
    return [service for service, outcome in outcomes.items() if outcome is Outcome.ANSWERED]
