# SPDX-License-Identifier: Apache-2.0
"""What `farmctl module remove` says about running the application without farmd."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from farmd.config.mirror.reader import IMAGE_FILE
from farmd.config.module.proxying import UNIT_PREFIX
from farmd.findings.catalogue.operations import PEER_MAY_BE_NEWER
from farmd.model.answers import ModuleData


def advice_after_removal(
    module: ModuleData,
    replica: Mapping[str, Any],
    stopped_on: str = "all nodes",
    was: str = "",
    me: str = "this node",
) -> str:
    """Return the advice that ends `module remove`: how to run the application without farmd, and where its data are.

    `stopped_on` names the nodes on which it was stopped. `replica` is the status of its mirror on the node `me`, and
    `was` is that replica's role just before the stop. Raises Refused if the other replica may be newer, and is not
    connected: after the removal nothing would know which replica counts.
    """
    how = "enable --now" if module["mode"] == "mirror" else "start"
    start = f"systemctl {how} {' '.join(module['services'])}"
    stopped = f".\nIts application is stopped on {stopped_on}"
    if any(unit.startswith(UNIT_PREFIX) for unit in module["services"]):
        goes_on = "The application behind it runs on, and the VIP has that module's own ports again"
        return f".\nIts HAProxy is stopped on {stopped_on}. {goes_on}. `farmctl rollback` brings the proxy back"
    if module["mode"] != "mirror":
        by_hand = f".\nTo go on without farmd, run this where it should run: {start}" if module["services"] else ""
        return f"{stopped}. `farmctl rollback` brings the module back{by_hand}"
    name, has_data = module["name"], replica.get("generation", "0") != "0"
    peer = module.get("peer", "the other node")
    if has_data and "primary" not in (replica["role"], was) and not replica["peer"]["connected"]:
        raise PEER_MAY_BE_NEWER.error(module=name, peer=peer)
    advice = _image_advice(replica) if replica.get("image_bytes") and not _is_new(replica) else ""
    if has_data and not replica["peer"].get("connected"):
        advice += f".\nIts mirror has no connection to {peer}"
        advice += ".\nYou cannot add the module again while that node is off, or a firewall blocks the mirror's port"
    where = server_with_data(module, replica, was, me)
    if not module["services"]:
        return f"{advice}{stopped}.\nUse the data on {where}"
    advice += ".\nfarmd no longer overrides the settings of the application's systemd units"
    advice += ".\nClients reach the application at its node's address, not at the VIP"
    if any(unit.startswith("postgresql") for unit in module["services"]):
        advice += ".\nFor that, postgresql.conf needs listen_addresses = '*', which farmd no longer sets"
    return f"{advice}.\nNeither node runs it any more. To go on without farmd, run this on {where}: {start}"


def _image_advice(replica: Mapping[str, Any]) -> str:
    """Return the advice on how the files of a removed mirror get out of its image."""
    place = replica["directory"]
    return (
        f".\nEach node copies the files out of the image. It has finished when `farmctl status --verbose` no longer "
        f"lists the mirror.\nIf {place} then holds only {IMAGE_FILE}, for example because the disk was full, run: "
        f"mount -o loop {place}/{IMAGE_FILE} {place}"
    )


def _is_new(replica: Mapping[str, Any]) -> bool:
    """Return whether a mirror has never had a primary: neither `replica` nor its peer has a generation."""
    return replica.get("generation") == "0" and replica["peer"].get("generation") in ("0", None)


def server_with_data(module: ModuleData, replica: Mapping[str, Any], was: str, me: str) -> str:
    """Return a phrase that names the mirror's node with all data, and says why.

    That is the node with the newer replica, or else the last primary. `replica` is the mirror's status on the node
    `me`, and `was` is that replica's role before the stop.
    """
    peer, peer_replica = module.get("peer", "the other node"), replica.get("peer", {})
    if _is_new(replica) and (module.get("first_on") or peer_replica["connected"]):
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
