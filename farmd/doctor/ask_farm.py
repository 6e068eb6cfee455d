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
from farmd.base.net import port_owner
from farmd.base.places import EVENTS_FILE
from farmd.client import Client
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import ClusterConfig, FarmConfig, Member
from farmd.config.mirror import reader
from farmd.config.mirror.reader import FILE, load
from farmd.config.text_file import decode_anyhow
from farmd.diagnosis import ClusterDiagnosis, diagnose
from farmd.doctor.facts import KeyFacts, PeerFacts, PortFacts, VipFacts
from farmd.doctor.farm import HEARD
from farmd.filter.routes import peer_macs
from farmd.findings.catalogue.tools import DOCTOR_CANNOT_READ
from farmd.host.frames import claims, gateway
from farmd.host.net import interfaces, link_state
from farmd.host.net.addresses import places
from farmd.host.vips import setup
from farmd.model.answers import MirrorData
from farmd.model.interfaces import InterfaceFacts

_API_TIMEOUT_S = 2.0
_PEER_TIMEOUT_S = 0.6
_LARGEST_KEY = 65536


def vips(config: FarmConfig, links: Sequence[InterfaceFacts]) -> list[VipFacts]:
    """Every VIP with its places and who else claims it on `links`. Raises KernelError."""
    holders = setup.vip_places(config)
    claimed, peers = claims.rivals(config, links), peer_macs(config)
    return [VipFacts(vip, holders[vip], tuple(sorted(claimed[vip] - peers))) for vip in config.vips]


def gateway_answers(config: FarmConfig, link: InterfaceFacts) -> bool:
    """Whether the gateway answers the question that farmd asks. Raises KernelError."""
    return asyncio.run(gateway.gateway_answers(config, link, _PEER_TIMEOUT_S))


def ports(config: ClusterConfig) -> list[PortFacts]:
    """Whether the membership port is free on each of this member's addresses."""
    found = []
    for address in config.me.addresses:
        error = port_owner.bind_error(str(address), config.port) if address in places() else errno.EADDRNOTAVAIL
        holder = port_owner.find(address, config.port) if error else None
        found.append(PortFacts(address, config.port, error, holder))
    return found


def key_file(path: Path) -> KeyFacts:
    """Mode and usability of the key file. Raises KernelError if it cannot be read: the key may be good then."""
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
    """The state of each member, as farmd here sees it; empty if farmd does not answer."""
    try:
        status = Client(config.api_socket, _API_TIMEOUT_S).status().data
    except FarmError:
        return {}
    return {member["name"]: member["state"] for member in status["members"]}


def cluster_verdict(socket: Path) -> ClusterDiagnosis:
    """Return the verdict of `farmctl status`; an empty one without a farmd."""
    client = Client(socket, _API_TIMEOUT_S)
    try:
        status = client.status().data
    except FarmError:
        return ClusterDiagnosis()
    return diagnose(status, client.other_statuses(status))


def mirrors(socket: Path) -> list[MirrorData]:
    """This server's mirrors, but no idle one of a stopped module. Raises FarmError if farmd does not answer.

    A mirror is `wanted` only once it has started. Here the mirror of a module that should run is `wanted`, too.
    """
    status = Client(socket).status().data
    modules = {module["name"]: module["wanted"] for module in status.get("modules", [])}
    found = status.get("mirrors", [])
    for each in found:
        each["wanted"] |= modules.get(each["name"], False)
    return [each for each in found if each["wanted"] or each["name"] not in modules or "cover_trouble" in each]


def mirror_error(state_dir: Path, name: str) -> ConfigError | None:
    """What is wrong in a mirror's mirror.toml. None also if this user may not read the file."""
    folder = state_dir / "mirrors" / name
    try:
        if os.access(folder / FILE, os.R_OK):
            load(folder)
    except ConfigError as error:
        return error
    return None


def mirror_names(state_dir: Path) -> list[str]:
    """The mirrors that this server has, by their folders."""
    with suppress(OSError):  # A user other than root may not read them.
        return reader.mirror_names(state_dir / "mirrors")
    return []


def has_run(state_dir: Path) -> bool:
    """Whether farmd has ever run here: it makes its event log when it starts."""
    return os.path.exists(state_dir / EVENTS_FILE)


def running(config: FarmConfig) -> bool:
    """Whether farmd runs here as a member. While `init` examines a server, its farmd is in no cluster yet."""
    return bool(daemon_states(config))


def peers(config: FarmConfig) -> list[PeerFacts]:
    """Every other member. Those that farmd hears are not asked again."""
    states = daemon_states(config)
    others = [member for member in config.members if member.id != config.me.id]
    return asyncio.run(_ask_peers(config, others, states))


async def _ask_peers(config: FarmConfig, others: list[Member], states: dict[str, str]) -> list[PeerFacts]:
    return list(await asyncio.gather(*(_ask_peer(config, other, states) for other in others)))


async def _ask_peer(config: ClusterConfig, peer: Member, states: dict[str, str]) -> PeerFacts:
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
