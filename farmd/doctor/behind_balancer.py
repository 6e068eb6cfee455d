# SPDX-License-Identifier: Apache-2.0
"""Rules about a node that a load balancer outside sends clients to (delivery external), and its health URL. Pure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from http import HTTPStatus

from farmd.doctor.facts import HealthFacts, LinkFacts, VipFacts
from farmd.doctor.finding import Finding, fail, ok, warn
from farmd.doctor.link import QUIET, state


def delivery() -> Finding:
    """What is not examined here, and why."""
    return ok("delivery", "external: a load balancer outside chooses the node, so there is no filter to check")


def fence(is_in_place: bool, running: bool) -> Finding:
    """A node with a database needs the kernel's fence."""
    if is_in_place:
        return ok("fence", "in place: if this node loses its lease, the kernel drops what its databases send")
    if not running:
        return ok("fence", "the kernel has no fence yet; farmd loads it when it starts")
    if os.geteuid() != 0:
        return warn("fence", "only root can see whether the kernel has a fence", "Run `farmctl doctor` as root")
    text = "the kernel has no fence: if this server hangs, its database may go on answering"
    return warn("fence", text, "`farmctl status` says why")


def link(facts: LinkFacts, on_host: bool) -> Iterator[Finding]:
    """Findings about the interface that clients come by; `on_host`: the balancer leaves an IPv4 VIP in the packets."""
    yield state(facts)
    if facts.ours is not None:
        yield fail(
            "leftover-filter",
            f"{facts.name} still has farmd's filter (id {facts.ours.number}), which drops most clients",
            "Restart farmd: it removes the filter",
        )
    for name, least in QUIET.items() if on_host else ():
        value = facts.settings.get(name)
        if value is not None and value < least:
            yield warn(
                name.replace("_", "-"),
                f"{facts.name}: {name} is {value}, so the kernel may answer for a VIP that the balancer answers for",
                f"farmd sets {least} when it starts. If farmd runs, find the script that changes it back",
            )


def vip(facts: VipFacts, on_host: bool, running: bool) -> Finding:
    """A VIP that arrives as a packet's destination must be an address of this host, on whatever interface."""
    where = ", ".join(facts.on)
    if facts.on:
        return ok("vip-place", f"{facts.address} is on {where}, so the kernel takes packets for it")
    if not on_host:
        return ok("vip-place", f"only the load balancer has {facts.address} (`on_host` is not set in farm.toml)")
    if running:
        return fail(
            "vip-place", f"{facts.address} is not on this host, so the kernel drops packets for it", "Restart farmd"
        )
    return ok("vip-place", f"{facts.address} is not on lo yet; farmd adds it when it starts")


def health(facts: HealthFacts, running: bool) -> Finding:
    """What the health URL tells a load balancer now."""
    if facts.status == HTTPStatus.OK:
        return ok("health", f"{facts.url} says 200: {facts.text}")
    if facts.status is not None:
        step = "Load balancers send no clients here. `farmctl status` says why"
        return warn("health", f"{facts.url} says {facts.status}: {facts.text}", step)
    why = os.strerror(facts.error)
    if not running and facts.error == errno.ECONNREFUSED:
        return ok("health", f"{facts.url} does not answer yet; farmd serves it when it starts")
    return fail(
        "health",
        f"{facts.url} does not answer ({why}), so load balancers send no clients here",
        "See `journalctl -u farmd`; another program may have the port",
    )
