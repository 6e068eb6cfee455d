# SPDX-License-Identifier: Apache-2.0
"""Says what listens at VIPs here, and tries them as a neighbour would. The VIPs need not be the cluster's yet."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address

from starlette.requests import Request

from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute
from farmd.findings.catalogue.keepalived import SURVEY_MALFORMED
from farmd.host.frames.claims import claims
from farmd.host.frames.client_probe import ClientProbe, Outcome, ask
from farmd.host.net import interfaces
from farmd.host.net.addresses import VIP_HOMES, places
from farmd.host.net.link_ioctl import carrier_of, uses_arp
from farmd.host.net.listeners import listeners
from farmd.host.net.netlink import refusals
from farmd.host.net.networks import own_networks
from farmd.model.interfaces import InterfaceFacts
from farmd.model.rules import ALL_PORTS, MAX_VIPS, Address, ClientConnection, Protocol
from farmd.model.survey import CLIENT_PORTS, MOST_SERVICES, VipService, VipSurveyData

_EPHEMERAL = 32768
_AT_ONCE = 48
_TRIES = 2
_ANSWER_S = 0.3


@dataclass(frozen=True, slots=True)
class SurveyBody:
    """`services` are tried if their VIP is one of `vips`, and is in a network of this node."""

    vips: list[str]
    services: list[str] | None = None


@dataclass(frozen=True, slots=True)
class _Neighbour:
    """A host that answers for a VIP, and how this node reaches it."""

    interface: str
    source: Address
    mac: bytes


class SurveyRoutes(Controller):
    """Lets a take-over compare what clients get before and after."""

    name = "survey"

    def __init__(self) -> None:
        super().__init__()
        self.routes = (ApiRoute("/v1/vip-survey", "VipSurvey", self._survey, "POST", is_command=False),)
        self._one_at_a_time = asyncio.Lock()

    async def _survey(self, _: Request, body: SurveyBody) -> VipSurveyData:
        """Say what listens at these VIPs on this node, and which of these services answer it from another host."""
        try:
            vips = [ip_address(str(one)) for one in body.vips]
            services = [VipService.parse(str(one)) for one in body.services or ()]
            if len(vips) > MAX_VIPS or len(services) > MOST_SERVICES:
                raise ValueError
        except ValueError:
            raise SURVEY_MALFORMED.error(vips=MAX_VIPS, services=MOST_SERVICES) from None
        async with self._one_at_a_time:
            with refusals("survey of VIPs"):
                found = await asyncio.to_thread(_here, vips)
                for host, its in (await asyncio.to_thread(_neighbours, vips)).items():
                    found["resolved"] |= {str(vip): str(host.source) for vip in its}
                    found["answered"] += map(str, await _answered(host, [one for one in services if one.vip in its]))
        return found


def _here(vips: Sequence[Address]) -> VipSurveyData:
    found = VipSurveyData(held=[], hidden={}, listening=[], ephemeral=[], resolved={}, answered=[])
    holders = places()
    sockets = set(listeners(*Protocol))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        for vip in vips:
            for name in set(holders.get(vip, ())) - VIP_HOMES:
                if uses_arp(name, kernel):
                    found["held"].append(str(vip))
                else:
                    found["hidden"][str(vip)] = name
            for one in (one for one in sockets if one.takes(one.protocol, vip, ALL_PORTS)):
                found["listening"].append(service := str(VipService(vip, one.port, one.protocol)))
                if one.port >= _EPHEMERAL and (one.address.is_unspecified or one.protocol is Protocol.UDP):
                    found["ephemeral"].append(service)
    return found


def _neighbours(vips: Sequence[Address]) -> dict[_Neighbour, set[Address]]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        links = [link for link in interfaces.every() if carrier_of(link.name, kernel) == (True, True)]
    own = [(link, one) for link, addresses in own_networks(links).items() for one in addresses if one.ip not in vips]
    by_source: dict[tuple[InterfaceFacts, Address], list[Address]] = {}
    for vip in vips:
        if way := next(((link, one.ip) for link, one in own if vip in one.network), None):
            by_source.setdefault(way, []).append(vip)
    found: dict[_Neighbour, set[Address]] = {}
    for (link, source), asked in by_source.items():
        for vip, macs in claims(asked, link, source if isinstance(source, IPv6Address) else None).items():
            for mac in macs - {link.mac}:
                found.setdefault(_Neighbour(link.name, source, mac), set()).add(vip)
    return found


async def _answered(host: _Neighbour, services: Sequence[VipService]) -> list[VipService]:
    outcomes = dict.fromkeys(services, Outcome.SILENT)
    for _ in range(_TRIES):
        silent = [one for one in services if outcomes[one] is Outcome.SILENT]
        for start in range(0, len(silent), _AT_ONCE):
            pairs = zip(silent[start:], random.sample(CLIENT_PORTS, _AT_ONCE), strict=False)
            probes = {
                one: ClientProbe(one.protocol, ClientConnection(host.source, port, one.vip, one.port))
                for one, port in pairs
            }
            # Any other datagram would reach an application that does not expect it.
            if probes := {one: probe for one, probe in probes.items() if probe.is_answerable}:
                outcomes.update(
                    zip(probes, await ask([*probes.values()], host.interface, host.mac, _ANSWER_S), strict=True)
                )
    return [one for one, outcome in outcomes.items() if outcome is Outcome.ANSWERED]
