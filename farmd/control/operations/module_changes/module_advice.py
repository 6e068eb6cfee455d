# SPDX-License-Identifier: Apache-2.0
"""Where the data of a removed mirror are, and how its application runs without farmd."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from farmd.base.findings.catalogue.operations import PEER_MAY_BE_NEWER
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.model.answers import ModuleData


def refuse_newer_peer(module: ModuleData, replica: Mapping[str, Any], was: str = "") -> None:
    """Raise Refused if the peer of `replica` is away, and may be newer: afterwards nobody would know which counts.

    `was` is the role of `replica` just before its module was stopped.
    """
    if _has_data(replica) and "primary" not in (replica["role"], was) and not replica["peer"]["connected"]:
        raise PEER_MAY_BE_NEWER.error(module=module["name"], peer=module.get("peer", "the other node"))


def advice_on_mirror(module: ModuleData, replica: Mapping[str, Any], *, runs: bool) -> list[str]:
    """Return what to know after the removal of the mirror `replica`. `runs`: its application goes on."""
    advice = []
    if replica.get("image_bytes") and not has_not_begun(replica):
        place = replica["directory"]
        advice.append(
            f"Each node copies the files out of the image. If {place} then holds only {IMAGE_FILE}, for example "
            f"because the disk was full, run: mount -o loop {place}/{IMAGE_FILE} {place}"
        )
    if _has_data(replica) and not replica["peer"].get("connected"):
        peer = module.get("peer", "the other node")
        advice.append(f"You cannot add the module again while {peer} is off, or a firewall blocks the mirror's port")
    if not module["services"]:
        return advice
    advice.append("Clients reach the application at its node's address, with the settings of its own files and units")
    if any(unit.startswith("postgresql") for unit in module["services"]):
        advice.append("For that, postgresql.conf needs listen_addresses = '*'")
    if not runs:
        start = f"systemctl enable --now {' '.join(module['services'])}"
        advice.append(f"Neither node runs it. To go on without farmd, run this on the node with the data: {start}")
    return advice


def has_not_begun(replica: Mapping[str, Any]) -> bool:
    """Return whether a mirror has never had a primary: neither `replica` nor its peer has a generation."""
    return replica.get("generation") == "0" and replica["peer"].get("generation") in ("0", None)


def _has_data(replica: Mapping[str, Any]) -> bool:
    return bool(replica.get("generation", "0") != "0")


def server_with_data(module: ModuleData, replica: Mapping[str, Any], was: str, me: str) -> str:
    """Return a phrase that names the mirror's node with all data, and says why.

    That is the node with the newer replica, or else the last primary. `replica` is the mirror's status on the node
    `me`, and `was` is that replica's role before the stop.
    """
    peer, peer_replica = module.get("peer", "the other node"), replica.get("peer", {})
    if has_not_begun(replica) and (module.get("first_on") or peer_replica["connected"]):
        return f"{module.get('first_on') or 'the node that ran it before'}, as the other node never got a copy"
    # A replica without a generation may hold anything: its application may have run without farmd.
    newer = None if "0" in (replica.get("generation"), peer_replica.get("generation")) else replica.get("newer")
    if newer in ("this", "peer"):
        good, stale = (me, peer) if newer == "this" else (peer, me)
        return f"{good}, as the replica on {stale} lacks data"
    for role in () if replica.get("split") else (replica.get("role"), was):
        if role == "primary" and not peer_replica.get("connected"):
            return f"{me}, as the replica on {peer} lacks all data written since their connection broke"
        if role in ("primary", "secondary"):
            return f"{me if role == 'primary' else peer}, which ran it last"
    if newer == "neither" and replica.get("history"):
        return f"{me if replica['history'][-1]['node'] == replica['node'] else peer}, which ran it last"
    return "the node that ran it last: the other node may lack data"
