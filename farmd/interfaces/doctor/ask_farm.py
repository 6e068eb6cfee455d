# SPDX-License-Identifier: Apache-2.0
"""Gathers what `farm` judges: VIPs, the port, the key file, peers."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, KernelError, reason
from farmd.base.findings.catalogue.tools import DOCTOR_CANNOT_READ
from farmd.base.net import port_owner
from farmd.base.places import EVENTS_FILE
from farmd.client import Client
from farmd.cluster.filter.routes import peer_macs
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import ClusterConfig, FarmConfig, Member
from farmd.config.mirror import reader
from farmd.config.mirror.reader import FILE, load
from farmd.config.text_file import decode_anyhow
from farmd.host.frames import claims, gateway
from farmd.host.net import interfaces, link_state
from farmd.host.net.addresses import places
from farmd.host.vips import setup
from farmd.interfaces.doctor.facts import KeyFacts, PeerFacts, PortFacts, VipFacts
from farmd.interfaces.doctor.farm import HEARD
from farmd.model.answers import MirrorData
from farmd.model.network.interfaces import InterfaceFacts
from farmd.status.diagnosis import ClusterDiagnosis, diagnose

_API_TIMEOUT_S = 2.0
_PEER_TIMEOUT_S = 0.6
_LARGEST_KEY = 65536


def vips(config: FarmConfig, links: Sequence[InterfaceFacts]) -> list[VipFacts]:
    """Return, for each VIP, the local interfaces that have it and the foreign MACs that claim it on `links`.

    Raises KernelError.
    """
    holders = setup.vip_places(config)
    claimed, peers = claims.rivals(config, links), peer_macs(config)
    return [VipFacts(vip, holders[vip], tuple(sorted(claimed[vip] - peers))) for vip in config.vips]


def gateway_answers(config: FarmConfig, link: InterfaceFacts) -> bool:
    """Return whether the gateway answers on `link` to the probe that farmd uses. Raises KernelError."""
    return asyncio.run(gateway.gateway_answers(config, link, _PEER_TIMEOUT_S))


def ports(config: ClusterConfig) -> list[PortFacts]:
    """Return, for each of this node's addresses, whether the heartbeat port can be bound, and who holds it."""
    facts = []
    for address in config.me.addresses:
        error = port_owner.bind_error(str(address), config.port) if address in places() else errno.EADDRNOTAVAIL
        holder = port_owner.find(address, config.port) if error else None
        facts.append(PortFacts(address, config.port, error, holder))
    return facts


def key_file(path: Path) -> KeyFacts:
    """Return the mode of the key file `path`, and why it cannot be used, if so.

    Raises KernelError if it cannot be read: the key may be good then.
    """
    try:
        mode = stat.S_IMODE(os.stat(path).st_mode)
        KeyRing.parse(decode_anyhow(path.read_bytes()[:_LARGEST_KEY]), path)
    except FileNotFoundError:
        return KeyFacts(str(path), None, "")
    except ConfigError as error:
        return KeyFacts(str(path), mode, error.cause)
    except OSError as error:
        raise DOCTOR_CANNOT_READ.error(path=path, cause=reason(error)) from error
    return KeyFacts(str(path), mode, "")


def daemon_states(config: ClusterConfig) -> dict[str, str]:
    """Return the state of each member by name, as the local farmd sees it; empty if farmd does not answer."""
    try:
        status = Client(config.api_socket, _API_TIMEOUT_S).status().data
    except FarmError:
        return {}
    return {member["name"]: member["state"] for member in status["members"]}


def cluster_verdict(socket: Path) -> ClusterDiagnosis:
    """Ask the farmd at `socket` and its peers, and return the cluster's diagnosis; an empty one without a farmd."""
    client = Client(socket, _API_TIMEOUT_S)
    try:
        status = client.status().data
    except FarmError:
        return ClusterDiagnosis()
    return diagnose(status, client.other_statuses(status))


def mirrors(socket: Path) -> list[MirrorData]:
    """Return the status of this server's mirrors from the farmd at `socket`, except idle ones of stopped modules.

    farmd calls a mirror `wanted` only once it has started. In the result, the mirror of a module that should run is
    `wanted`, too. Raises FarmError if farmd does not answer.
    """
    status = Client(socket).status().data
    modules = {module["name"]: module["wanted"] for module in status.get("modules", [])}
    statuses = status.get("mirrors", [])
    for listed in statuses:
        listed["wanted"] |= modules.get(listed["name"], False)
    return [
        mirror for mirror in statuses if mirror["wanted"] or mirror["name"] not in modules or "cover_trouble" in mirror
    ]


def mirror_error(state_dir: Path, name: str) -> ConfigError | None:
    """Return the error in the mirror.toml of the mirror `name`; None if it is valid or this user may not read it."""
    folder = state_dir / "mirrors" / name
    try:
        if os.access(folder / FILE, os.R_OK):
            load(folder)
    except ConfigError as error:
        return error
    return None


def mirror_names(state_dir: Path) -> list[str]:
    """Return the names of this server's mirrors from their folders; empty if this user may not read them."""
    with suppress(OSError):  # A user other than root may not read them.
        return reader.mirror_names(state_dir / "mirrors")
    return []


def has_run(state_dir: Path) -> bool:
    """Return whether farmd has ever run on this server, by the event log that it creates at its start."""
    return os.path.exists(state_dir / EVENTS_FILE)


def running(config: FarmConfig) -> bool:
    """Return whether farmd runs on this server as a member of a cluster.

    While `init` examines a server, its farmd is in no cluster yet.
    """
    return bool(daemon_states(config))


def peers(config: FarmConfig) -> list[PeerFacts]:
    """Return the state and reachability of every other member. Those that farmd hears are not probed."""
    states = daemon_states(config)
    others = [member for member in config.members if member.id != config.me.id]
    return asyncio.run(_ask_peers(config, others, states))


async def _ask_peers(config: FarmConfig, others: list[Member], states: dict[str, str]) -> list[PeerFacts]:
    """Probe all `others` at the same time, and return their facts. `states` is what farmd says of them."""
    return list(await asyncio.gather(*(_ask_peer(config, other, states) for other in others)))


async def _ask_peer(config: ClusterConfig, peer: Member, states: dict[str, str]) -> PeerFacts:
    """Return which addresses of `peer` do not answer, and which are on no local link and so cannot be probed.

    A peer that farmd hears, by `states`, is not probed.
    """
    state = states.get(peer.name)
    if state in HEARD:
        return PeerFacts(peer.name, state, ())
    silent, unasked = [], []
    for own, address in zip(config.me.addresses, peer.addresses, strict=False):
        try:
            name, direct = link_state.next_hop(address)
            if not direct:
                unasked.append(address)
            elif not await gateway.reachable(address, interfaces.facts([name])[0], _PEER_TIMEOUT_S, own):
                silent.append(address)
        except KernelError:
            silent.append(address)
    return PeerFacts(peer.name, state, tuple(silent), tuple(unasked))
