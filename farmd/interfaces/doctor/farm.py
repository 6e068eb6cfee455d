# SPDX-License-Identifier: Apache-2.0
"""Rules about this node's part in the farm: VIPs, port, keys, peers. Pure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from typing import cast

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.base.findings.catalogue.doctor import (
    FARMD_NEVER_STARTED,
    FARMD_NOT_ANSWERING,
    FIREWALL_LACKS_RULES,
    GATEWAY_UNANSWERED,
    HEARTBEAT_PORT_IN_USE,
    HEARTBEAT_PORT_UNUSABLE,
    IPVS_UNTRACKED,
    KEY_FILE_MISSING,
    KEY_FILE_READABLE,
    KEY_FILE_UNUSABLE,
    MEMBER_ADDRESS_MISSING,
    MIRROR_GUARD_MOUNT_FAILED,
    MIRROR_NOT_SERVING,
    MIRROR_ONE_REPLICA,
    PEER_NOT_SERVING,
    PEER_UNCHECKED,
    PEER_UNHEARD,
    PEER_UNREACHABLE,
    VIP_NOT_ON_LO,
    VIP_ON_INTERFACE,
    VIP_ON_OTHER_HOST,
    VIP_WITHOUT_FILTER,
)
from farmd.base.findings.catalogue.mirrors import MIRROR_STOPPED
from farmd.base.phrases import in_bytes, state_word
from farmd.host.firewall.control import FirewallData
from farmd.host.net.addresses import VIP_HOMES
from farmd.interfaces.doctor.facts import KeyFacts, PeerFacts, PortFacts, VipFacts
from farmd.interfaces.doctor.finding import Diagnosis, of_error, of_finding, ok
from farmd.model.answers import MirrorData
from farmd.model.cluster.nodes import ENGINE
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.network.rules import Address

HEARD = ("up", "draining", "drained")
_ON_ITS_WAY = ("joining", "left")
_PAGE_BYTES = 8192


def check_vip_place(facts: VipFacts, attached: bool) -> Diagnosis:
    """Judge whether a VIP is on lo alone, as it should be. `attached`: the filter is there, so farmd has started."""
    elsewhere = [name for name in facts.on if name not in VIP_HOMES]
    if elsewhere:
        name = elsewhere[0]
        return of_finding("vip-place", VIP_ON_INTERFACE(address=facts.address, interface=name))
    if facts.on and not attached:
        return of_finding("vip-place", VIP_WITHOUT_FILTER(address=facts.address))
    if attached and not facts.on:
        return of_finding("vip-place", VIP_NOT_ON_LO(address=facts.address, prefix=facts.address.max_prefixlen))
    return ok(
        "vip-place",
        f"{facts.address} is on {facts.on[0]}"
        if facts.on
        else f"{facts.address} is not on lo yet; farmd adds it when it starts",
    )


def check_nat(ipvs_untracked: bool) -> Diagnosis:
    """Judge whether farmd can see the connections that NAT forwards.

    It cannot if `ipvs_untracked` says that IPVS runs without connection tracking.
    """
    if ipvs_untracked:
        return of_finding("nat", IPVS_UNTRACKED())
    return ok("nat", "connections that NAT forwards are kept when clients move to other nodes")


def check_vip_conflict(facts: VipFacts) -> Diagnosis:
    """Judge whether another host answers for a VIP, which only the cluster may do."""
    if facts.claimed_by:
        macs = ", ".join(sorted(mac.hex(":") for mac in facts.claimed_by))
        return of_finding("vip-conflict", VIP_ON_OTHER_HOST(address=facts.address, macs=macs))
    return ok("vip-conflict", f"no other host has {facts.address}")


def check_gateway(address: Address, interface: str, answers: bool) -> Diagnosis:
    """Judge whether the gateway answers. In the profile `available` a node goes on without its peer only then."""
    if answers:
        return ok("gateway", f"{address} answers on {interface}")
    return of_finding("gateway", GATEWAY_UNANSWERED(address=address, interface=interface))


def check_port(facts: PortFacts) -> Diagnosis:
    """Judge whether the heartbeats' UDP port on one of this node's addresses is free, or held by farmd's engine."""
    place = f"{facts.address} UDP port {facts.port}"
    if facts.error == 0:
        return ok("port", f"{place} is free")
    if facts.error == errno.EADDRNOTAVAIL:
        return of_finding("port", MEMBER_ADDRESS_MISSING(address=facts.address))
    holder = facts.holder
    if holder is not None and "farmd.cluster.engine.process" in holder.words:
        return ok("port", f"{place} is used by farmd's engine (pid {holder.pid})")
    if facts.error == errno.EADDRINUSE:
        who = f"{holder.command} (pid {holder.pid})" if holder else "another process"
        return of_finding("port", HEARTBEAT_PORT_IN_USE(place=place, who=who))
    return of_finding("port", HEARTBEAT_PORT_UNUSABLE(place=place, why=os.strerror(facts.error)))


def check_firewall(data: FirewallData) -> Diagnosis:
    """Judge whether the firewall's rules open the ports that this node needs.

    Only another server sees what really gets through.
    """
    if data["closed"]:
        return of_finding("firewall", FIREWALL_LACKS_RULES(firewall=data["firewall"], ports=", ".join(data["closed"])))
    if data["firewall"]:
        return ok("firewall", f"{data['firewall']} has a rule for each port that this node needs")
    return ok("firewall", "neither firewalld, ufw nor nftables closes ports by default")


def check_key_file(facts: KeyFacts) -> Diagnosis:
    """Judge whether the key file exists, is private, and can be used. Whoever reads it can speak as any member."""
    if facts.mode is None:
        return of_finding("key-file", KEY_FILE_MISSING(path=facts.path))
    if facts.mode & 0o077:
        return of_finding("key-file", KEY_FILE_READABLE(path=facts.path, mode=facts.mode))
    if facts.problem:
        return of_finding("key-file", KEY_FILE_UNUSABLE(path=facts.path, problem=facts.problem))
    return ok("key-file", f"{facts.path} can be used, mode {facts.mode:04o}")


def check_peer(facts: PeerFacts) -> Diagnosis:
    """Judge whether farmd hears a peer or, if farmd does not run, whether the peer's addresses answer."""
    addresses = ", ".join(map(str, facts.silent))
    if facts.state in HEARD:
        return ok("peer", f"{facts.name} is {facts.state}")
    if facts.state in _ON_ITS_WAY:
        return of_finding("peer", PEER_NOT_SERVING(peer=facts.name, state=facts.state))
    if facts.state is not None and not facts.silent:
        return of_finding("peer", PEER_UNHEARD(peer=facts.name, state=facts.state))
    if facts.silent:
        return of_finding("peer", PEER_UNREACHABLE(peer=facts.name, addresses=addresses))
    if facts.unasked:
        where = ", ".join(map(str, facts.unasked))
        return of_finding("peer", PEER_UNCHECKED(peer=facts.name, where=where, address=facts.unasked[0]))
    return ok("peer", f"{facts.name} answers at all its addresses (farmd does not run here)")


def silent_daemon(error: FarmError, *, has_run: bool) -> Diagnosis:
    """Return the diagnosis for a farmd that is needed, but whose call ended with `error`.

    `has_run` says that farmd has ever run on this server.

    Before its first start that is not a failure.
    """
    if not isinstance(error, DaemonUnreachable) or error.subject == ENGINE:
        return of_error("farmd", error)
    if not has_run:
        return of_finding("farmd", FARMD_NEVER_STARTED())
    return of_finding("farmd", FARMD_NOT_ANSWERING(subject=error.subject))


def mirror(status: MirrorData) -> Diagnosis:
    """Judge whether applications can use a mirror, and whether a failover would lose nothing."""
    name = status["name"]
    if cause := status.get("cover_trouble"):
        return of_finding("mirror", MIRROR_GUARD_MOUNT_FAILED(mirror=name, trouble=cause, why=status["why"]))
    if status["role"] == "stopped" and not status["wanted"]:
        return of_finding("mirror", MIRROR_STOPPED(mirror=name))
    if not status["serving"]:
        return of_finding("mirror", MIRROR_NOT_SERVING(mirror=name, why=status["why"]))
    if not status["in_sync"]:
        return of_finding("mirror", MIRROR_ONE_REPLICA(mirror=name, why=status["why"]))
    return ok("mirror", f"mirror {name} is {state_word(status['role']).lower()}, in sync")


def mirror_link(status: MirrorData) -> Iterator[Diagnosis]:
    """Yield a note on what a mirror's round trip costs the application; nothing if it is unmeasured or async."""
    agent = cast(AgentStatus, status)
    round_trip_ms = agent.get("peer", {}).get("round_trip_ms")
    if not round_trip_ms or agent.get("ack") == "async":
        return
    per_second = 1000 / round_trip_ms
    text = f"mirror {status['name']} has a round trip of {round_trip_ms:.2f} ms. "
    if agent.get("ack") == "barrier":
        text += f"Each commit waits for one, so a single client gets at most {per_second:,.0f} a second"
    else:
        text += f"Each write waits for one, so a process writes at most {in_bytes(round(per_second * _PAGE_BYTES))}/s "
        text += 'in pages of 8 KiB. With ack = "barrier" only fsync waits, which is enough if each commit has one'
    yield ok("mirror-link", text)
