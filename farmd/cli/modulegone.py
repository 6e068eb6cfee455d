# SPDX-License-Identifier: Apache-2.0
"""What `farmctl module remove` says about running the application without farmd."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from farmd.base.errors import Refused

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData


def without_farmd(module: ModuleData, copy: Mapping[str, Any], stopped_on: str = "all servers", was: str = "") -> str:
    """The end of the message of `remove`: how to run the application without farmd, and where its data are.

    `copy` is the status of its mirror here, and `was` is that copy's role just before the stop. Raises Refused if the
    other server may have newer data, and does not answer: after the removal nothing would know which copy counts.
    """
    how = "enable --now" if module["mode"] == "mirror" else "start"
    start = f"systemctl {how} {' '.join(module['services'])}"
    stopped = f".\nIts application is stopped on {stopped_on}"
    if module["mode"] != "mirror":
        by_hand = f".\nTo go on without farmd, run this where it should run: {start}" if module["services"] else ""
        return f"{stopped}. `farmctl module undo {module['name']}` brings the module back{by_hand}"
    name, has_data = module["name"], copy.get("generation", "0") != "0"
    if has_data and "primary" not in (copy["role"], was) and not copy["peer"]["connected"]:
        step = f"Start that server. If it is lost for good, first run `farmctl module prim {name} --accept stale` here"
        raise Refused(f"module {name}", "its other server does not answer, and may have newer data", step)
    is_new = copy.get("generation") == "0" and copy["peer"].get("generation") in ("0", None)
    then = _out_of_image(copy) if copy.get("image_bytes") and not is_new else ""
    if has_data and not copy["peer"].get("connected"):
        then += ".\nIts other server does not answer: you cannot add the module again until that server is back"
    if not module["services"]:
        return then + stopped
    where = _newest(copy, was)
    if is_new and (module.get("first_on") or copy["peer"]["connected"]):
        where = f"{module.get('first_on') or 'the server that ran it before'}, as the other server never got a copy"
    then += ".\nfarmd no longer overrides the settings of the application's systemd units"
    then += ".\nClients reach the application at its server's address, not at the VIP"
    if any(unit.startswith("postgresql") for unit in module["services"]):
        then += ".\nFor that, postgresql.conf needs listen_addresses = '*', which farmd no longer sets"
    return f"{then}.\nNeither server runs it any more. To go on without farmd, run this on {where}: {start}"


def _out_of_image(copy: Mapping[str, Any]) -> str:
    from farmd.config.mirrorfile import IMAGE_FILE

    place = copy["directory"]
    return (
        f".\nEach server copies the files out of the image. It has finished when `farmctl mirror status` no longer "
        f"lists the mirror.\nIf {place} then holds only {IMAGE_FILE}, for example because the disk was full, run: "
        f"mount -o loop {place}/{IMAGE_FILE} {place}"
    )


def _newest(copy: Mapping[str, Any], was: str) -> str:
    """Which of a mirror's two servers has all data: the one with the newer copy, or else the last primary."""
    # A copy without a generation may hold anything: its application may have run without farmd.
    newer = None if "0" in (copy.get("generation"), copy.get("peer", {}).get("generation")) else copy.get("newer")
    if newer == "this":
        return "this server, as only this server has all data"
    if newer == "peer":
        return "the other server, as only that server has all data"
    for role in () if copy.get("split") else (copy.get("role"), was):
        if role in ("primary", "secondary"):
            return f"{'this' if role == 'primary' else 'the other'} server, which ran it last"
    return "the server that ran it last: the other server may lack data"
