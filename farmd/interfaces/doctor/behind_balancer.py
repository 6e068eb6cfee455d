# SPDX-License-Identifier: Apache-2.0
"""Rules about a node that a load balancer outside sends clients to (delivery external), and its health URL. Pure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from http import HTTPStatus

from farmd.base.findings.catalogue.doctor import (
    ARP_SETTING_BEHIND_BALANCER,
    FENCE_ABSENT,
    FENCE_UNCHECKED,
    HEALTH_URL_NOT_OK,
    HEALTH_URL_SILENT,
    LEFTOVER_FILTER,
    VIP_NOT_ON_HOST,
)
from farmd.host.vips.setup import QUIET
from farmd.interfaces.doctor.facts import HealthFacts, LinkFacts, VipFacts
from farmd.interfaces.doctor.finding import Diagnosis, of_finding, ok
from farmd.interfaces.doctor.link import check_link_up


def check_fence(is_in_place: bool, running: bool) -> Diagnosis:
    """Judge whether the fence, which a node with a database needs, is in place. `running`: farmd runs here."""
    if is_in_place:
        return ok("fence", "in place: if this node loses its lease, the kernel drops what its databases send")
    if not running:
        return ok("fence", "the kernel has no fence yet; farmd loads it when it starts")
    if os.geteuid() != 0:
        return of_finding("fence", FENCE_UNCHECKED())
    return of_finding("fence", FENCE_ABSENT())


def check_link(facts: LinkFacts, on_host: bool) -> Iterator[Diagnosis]:
    """Yield diagnoses of the clients' interface: its state, a leftover filter, and with `on_host` its ARP settings.

    `on_host`: the load balancer leaves an IPv4 VIP in the packets.
    """
    yield check_link_up(facts)
    if facts.ours is not None:
        yield of_finding("leftover-filter", LEFTOVER_FILTER(interface=facts.name, number=facts.ours.number))
    for name, least in QUIET.items() if on_host else ():
        value = facts.settings.get(name)
        if value is not None and value < least:
            yield of_finding(
                name.replace("_", "-"),
                ARP_SETTING_BEHIND_BALANCER(interface=facts.name, setting=name, value=value, least=least),
            )


def check_vip(facts: VipFacts, on_host: bool, running: bool) -> Diagnosis:
    """Judge whether this host has a VIP on some interface.

    It must if `on_host` says that packets arrive addressed to that VIP, and `running` that farmd runs here.
    """
    where = ", ".join(facts.on)
    if facts.on:
        return ok("vip-place", f"{facts.address} is on {where}, so the kernel takes packets for it")
    if not on_host:
        return ok("vip-place", f"only the load balancer has {facts.address} (`on_host` is not set in farm.toml)")
    if running:
        return of_finding("vip-place", VIP_NOT_ON_HOST(address=facts.address))
    return ok("vip-place", f"{facts.address} is not on lo yet; farmd adds it when it starts")


def check_health(facts: HealthFacts, running: bool) -> Diagnosis:
    """Judge the answer that this node's health URL gives a load balancer now. `running`: farmd runs here."""
    if facts.status == HTTPStatus.OK:
        return ok("health", f"{facts.url} says 200: {facts.text}")
    if facts.status is not None:
        return of_finding("health", HEALTH_URL_NOT_OK(url=facts.url, status=facts.status, answer=facts.text))
    why = os.strerror(facts.error)
    if not running and facts.error == errno.ECONNREFUSED:
        return ok("health", f"{facts.url} does not answer yet; farmd serves it when it starts")
    return of_finding("health", HEALTH_URL_SILENT(url=facts.url, why=why))
