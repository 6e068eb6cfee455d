# SPDX-License-Identifier: Apache-2.0
"""Writes the files that make a server a member of a cluster, and finds out the server's addresses and networks."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import tempfile
from collections.abc import Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_address
from pathlib import Path

from farmd.base.errors import FarmError, reason, writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.founding import (
    ADDRESS_IS_OWN,
    ADDRESS_NOT_LOCAL,
    ADDRESS_RESERVED,
    ADDRESS_UNREACHABLE,
    CONFIG_FOLDER_MISSING,
    HAS_CLUSTER,
    ONLY_ROOT_FOUNDS,
    VIP_ANSWERS,
)
from farmd.base.places import CERTIFICATE, KEY
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.control.joining import certificates
from farmd.control.revisions.files import AUTHORITY, AUTHORITY_KEY, FARM_KEY, FARM_TOML, KEYS, ClusterFiles
from farmd.control.revisions.folder import put
from farmd.host.frames import claims
from farmd.host.net import interfaces
from farmd.host.net.addresses import with_networks
from farmd.host.net.netlink import refusals, talk
from farmd.model.network.rules import Address

FOLDER = Path("/etc/farmd")
_OF_ONE_CLUSTER = (
    "revisions",
    "configurations",
    "voters",
    "registers/cells",
    "accounts.json",
    "sign-outs.json",
    "openid-owners.json",
    "secrets.json",
    "secrets",
    "planned.json",
    "drills.json",
    "orders.json",
    "agreed-store",
    "lowered.json",
    "departs",
    "patch",
    "drain-owners.json",
)
"""What in the state folder belongs to one cluster, and is deleted before this server enters another."""


def check_new(folder: Path) -> None:
    """Raise FarmError unless this process is root, `folder` exists, and this server is in no cluster yet."""
    if os.geteuid() != 0:
        raise ONLY_ROOT_FOUNDS.error()
    if not folder.is_dir():
        raise CONFIG_FOLDER_MISSING.error(folder=folder)
    if (folder / FARM_TOML).exists():
        raise HAS_CLUSTER.error(path=folder / FARM_TOML)


def check_free(vip: Address, own: Address) -> None:
    """Raise Refused if any host answers for `vip` on the link of this server's address `own`.

    That includes a server of another cluster of the same name. It has the same virtual MAC, so later it would pass for
    one of ours.
    """
    (link,) = interfaces.facts([own])
    if macs := claims.claims([vip], link, own if own.version == 6 else None)[vip]:
        raise VIP_ANSWERS.error(vip=vip, macs=sorted(mac.hex(":") for mac in macs))


def new_keys(farm: str) -> dict[str, str]:
    """Generate the cluster key and the certificate authority of the new cluster `farm`. Return their texts by file
    name.
    """
    authority, authority_key = certificates.make_authority(farm)
    return {FARM_KEY: KeyRing.new().render(), AUTHORITY: authority, AUTHORITY_KEY: authority_key}


def write(folder: Path, files: ClusterFiles, name: str, address: str) -> None:
    """Write the cluster's `files` into `folder`, with a new certificate for this server, `name` at `address`.

    The state of an earlier cluster is deleted first. farm.toml comes last, so a server with half of the files is in no
    cluster. On failure the files are removed again, and FarmError is raised.
    """
    try:
        with writing(folder, "Install farmd's package"):
            _forget_earlier(folder)
            if not (folder / FARM_TOML).exists():  # Fix the node's name, because the host's name may change.
                replace_file(folder / FARM_TOML, f"[node]\nname = {json.dumps(name)}\n".encode())
            certify(folder, files.keys, name, address)
            put(files, folder / FARM_TOML)
    except FarmError:
        remove(folder)
        raise


def _forget_earlier(folder: Path) -> None:
    """Delete an earlier cluster's files from the state folder that the farm.toml in `folder` names."""
    if (server := reader.without_farm(folder / FARM_TOML)) is None:
        return
    for name in _OF_ONE_CLUSTER:
        path = server.state_dir / name
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def set_aside(original: FarmConfig) -> Path:
    """Move a cloned server's configuration and state into a new folder, and return that folder. Raises FarmError.

    These files make the clone the node `original`. They include its mirrors' records, with which the clone could pass
    for a replica.
    """
    with writing(original.state_dir, "See `df`"):
        kept = Path(tempfile.mkdtemp(prefix=f"clone-of-{original.me.name}-", dir=original.state_dir))
        for folder, name in ((original.state_dir, "state"), (original.path.parent, "etc")):
            (kept / name).mkdir()
            # farm.toml last: a run that is cut short can be repeated.
            for path in sorted(folder.iterdir(), key=lambda path: path == original.path):
                if path != kept:
                    shutil.move(path, kept / name)
    return kept


def certify(folder: Path, keys: Mapping[str, str], name: str, address: str) -> None:
    """Write a new key and certificate for this server, `name` at `address`, into `folder`. Raises OSError.

    `keys` maps file names to texts, and has the certificate and key of the authority that signs.
    """
    certificate, key = certificates.make_server(keys[AUTHORITY], keys[AUTHORITY_KEY], name, address)
    write_for_web(folder, {KEY: key, CERTIFICATE: certificate})


def write_for_web(folder: Path, files: Mapping[str, str]) -> None:
    """Write `files`, texts by file name, into `folder` so that farm-web can read them. Raises OSError.

    They are readable by the folder's group, to which farm-web belongs.
    """
    for file, text in files.items():
        replace_file(folder / file, text.encode(), mode=0o640, group=folder.stat().st_gid)


def remove(folder: Path) -> None:
    """Delete farm.toml, the keys and this server's certificate from `folder`, ignoring errors. Undoes `write`."""
    for file in (FARM_TOML, *KEYS, CERTIFICATE, KEY):
        with contextlib.suppress(OSError):
            (folder / file).unlink()


def address_beside(other: Address) -> Address:
    """Return this server's address in the network that `other` is in.

    Raises Refused if it has none there, or if `other` is this server's own, a network or a broadcast address.
    """
    for own in _interfaces():
        if own.ip == other:
            raise ADDRESS_IS_OWN.error(address=other)
        if other not in own.network or own.network.prefixlen == own.max_prefixlen:
            continue
        if cause := why_reserved(other):
            raise ADDRESS_RESERVED.error(address=other, cause=cause)
        return own.ip
    raise ADDRESS_NOT_LOCAL.error(address=other)


def why_reserved(other: Address) -> str:
    """Return why `other` is reserved, as the network or broadcast address of a local IPv4 network; else ""."""
    return reserved_addresses().get(other, "")


def reserved_addresses() -> dict[Address, str]:
    """Return the addresses that no host in this server's networks can have, each with the reason."""
    return {
        address: f"it is the network or broadcast address of {network}, so no client can connect to it"
        for network in own_networks()
        if network.version == 4 and network.num_addresses > 2
        for address in (network.network_address, network.broadcast_address)
    }


def is_beside(other: Address) -> bool:
    """Return whether `other` belongs to a network that this server is in."""
    return any(other in network for network in own_networks())


def own_networks() -> set[IPv4Network | IPv6Network]:
    """Return the networks in which this server can have neighbours."""
    return {own.network for own in _interfaces() if own.network.prefixlen < own.max_prefixlen}


def address_towards(other: Address) -> Address:
    """Return the source address that this server uses to reach `other`, also through routers.
    Refused without a route.
    """
    family = socket.AF_INET6 if other.version == 6 else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as asking:
        try:
            asking.connect((str(other), 9))  # Sends nothing.
        except OSError as error:
            raise ADDRESS_UNREACHABLE.error(address=other, cause=reason(error)) from error
        return ip_address(asking.getsockname()[0])


def own_addresses() -> list[Address]:
    """Return all IP addresses of this server."""
    return [interface.ip for interface in _interfaces()]


def _interfaces() -> list[IPv4Interface | IPv6Interface]:
    with refusals("network addresses"):
        return [address for address, _ in with_networks()]


def gateway() -> Address | None:
    """Return the router of the IPv4 default route, or None if there is none."""
    routes = talk("default route", lambda route: list(route.get_default_routes(family=socket.AF_INET)))
    return next((ip_address(router) for entry in routes if (router := entry.get("gateway"))), None)
