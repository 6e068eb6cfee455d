# SPDX-License-Identifier: Apache-2.0
"""Builds the status of a mirror on this node, with or without an agent, and finds what is wrong with it."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.agent import DISK_FAILED, REPLICA_UNWRITABLE, REPLICAS_DIFFER
from farmd.base.findings.catalogue.host import START_FAILED
from farmd.base.findings.catalogue.mirrors import (
    LINK_LEAVES_MIRROR,
    MIRROR_DISK_FULL,
    MIRROR_DOWN,
    MIRROR_IMAGE_FULL,
    MIRROR_SILENT,
    MIRROR_STOPPED,
    MIRROR_TROUBLE,
    MIRROR_TROUBLE_ONE_REPLICA,
    MIRROR_TROUBLE_SUSPENDED,
    MODULE_SPLIT_BRAIN,
    NO_PRIMARY,
    NO_PRIMARY_MODULE_STOPPED,
    NOT_IN_SYNC,
    NOT_IN_SYNC_FOR_GOOD,
    SPLIT_BRAIN,
    STOPPED_ON_BOTH,
    UNGUARDED_DIRECTORY,
)
from farmd.base.findings.finding import Finding, Severity
from farmd.config.farm.values import Member
from farmd.config.mirror.reader import MirrorConfig, load, load_or_recall, parse_host_port
from farmd.mirror.datapath.guard_mounts import unguarded
from farmd.model.mirror.agent_status import AgentStatus, PromotionAdvice

_DISK_ERRORS = (errno.EROFS, errno.EIO)
_UNKNOWN = {"mirror": "", "node": 0, "directory": "", "directories": [], "exclude": [], "image_bytes": 0}


@dataclass(frozen=True, slots=True)
class ServerNames:
    """The name of this server, and the members of its farm if it is in one."""

    own: str = "this node"
    members: tuple[Member, ...] = ()

    def of(self, config: MirrorConfig) -> tuple[str, str]:
        """Return the names of nodes 1 and 2 of the mirror `config`. A peer outside the cluster is
        named by its address.
        """
        host = parse_host_port(config.peer)[0]
        matching_names = (
            member.name for member in self.members if member.name != self.own and host in map(str, member.addresses)
        )
        peer = next(matching_names, f"the peer ({host})")
        return (self.own, peer) if config.node == 1 else (peer, self.own)


def with_stopped_module(status: AgentStatus) -> AgentStatus:
    """Return a mirror's `status` adjusted for a module that is stopped on both nodes.

    If the status advises a plain promotion, which would start nothing, its `why` says instead that the module is
    stopped. Any other status is returned unchanged.
    """
    if status.get("promotion_advice") == PromotionAdvice.PLAIN:
        return {**status, "why": STOPPED_ON_BOTH, "is_module_stopped": True}
    return status


def will_restart_text(name: str, server: str) -> str:
    """Return the message for a user who has stopped the mirror `name` on `server` although its module needs it."""
    return (
        f"mirror {name} has stopped. The module {name} needs it, so farmd starts it again. To keep it stopped, run "
        f"`farmctl drain {server}`, `farmctl module stop {name}`, `systemctl stop farmd`, "
        f"`systemctl stop farm-mirror@{name}`"
    )


def disk_advice(failure: BaseException) -> str:
    """Return advice for an agent that does not start because of its disk, or "" if `failure` has another cause."""
    advice = "See `dmesg` and repair that disk. Until then only the other node can be primary"
    return advice if _is_disk_error(failure) else ""


def _is_disk_error(error: BaseException) -> bool:
    """Return whether `error`, its cause, or an ended process's last line shows an I/O error or a read-only disk."""
    if isinstance(error, OSError):
        return error.errno in _DISK_ERRORS
    if error.__cause__ is not None:
        return _is_disk_error(error.__cause__)
    # A process that has ended leaves only its last line. Whether that is by the agent, Python or systemd, it ends with
    # the C library's name of the error.
    last_line = error.values.get("said", "") if isinstance(error, FarmError) and START_FAILED.matches(error) else ""
    return any(last_line.endswith(os.strerror(number)) for number in _DISK_ERRORS)


def path_findings(status: AgentStatus) -> Iterator[Finding]:
    """Yield a finding for each way in which programs can write past the mirror in `status`.

    These are problems even if the mirror is not meant to run.
    """
    if folders := status.get("outside"):
        yield LINK_LEAVES_MIRROR(mirror=status["name"], folders=folders)
    if cause := status.get("cover_trouble"):
        yield UNGUARDED_DIRECTORY(mirror=status["name"], cause=cause)


def mirror_finding(status: AgentStatus, *, has_module: bool = False) -> Finding | None:
    """Return the gravest problem of the mirror in `status`, apart from `path_findings`; None if it has none.

    `has_module` says that a module runs the mirror. Then a stopped mirror is no problem, and no promotion by hand is
    advised.
    """
    mirror, why = status["name"], status["why"]
    if not status["wanted"]:
        return MIRROR_STOPPED(mirror=mirror) if status["role"] == "stopped" and not has_module else None
    if status["role"] in ("stopped", "silent"):
        return (MIRROR_DOWN if status["role"] == "stopped" else MIRROR_SILENT)(mirror=mirror, why=why)
    if status.get("split"):
        return (MODULE_SPLIT_BRAIN if has_module else SPLIT_BRAIN)(mirror=mirror)
    if status.get("full"):
        return MIRROR_DISK_FULL(mirror=mirror)
    if status.get("image_full"):
        return MIRROR_IMAGE_FULL(mirror=mirror, directory=status["directory"])
    if status.get("trouble"):
        finding = _agents_finding(status)
        agent_findings = status.get("findings")
        return (
            finding.variant(code=agent_findings[0]["code"], runbook=agent_findings[0]["runbook"])
            if agent_findings
            else finding
        )
    if status.get("is_module_stopped"):
        return NO_PRIMARY_MODULE_STOPPED(mirror=mirror)
    if status["in_sync"]:
        return None
    if not status["serving"]:
        advice = status.get("promotion_advice")
        if has_module and advice == PromotionAdvice.PLAIN:
            why = "nobody is primary"  # The module promotes a node, or says why it waits.
        return NO_PRIMARY(mirror=mirror, why=why, may_promote=not has_module and bool(advice))
    return (NOT_IN_SYNC_FOR_GOOD if _is_secondary_full(status) else NOT_IN_SYNC)(mirror=mirror, why=why)


def _agents_finding(status: AgentStatus) -> Finding:
    mirror, cause, is_primary = status["name"], status["trouble"], status["role"] == "primary"
    if is_primary and not status["serving"]:
        return MIRROR_TROUBLE_SUSPENDED(mirror=mirror, trouble=cause, why=status["why"])
    halted = status["why"] if status.get("resync_halted") else ""
    kind = MIRROR_TROUBLE_ONE_REPLICA if is_primary and not (status["in_sync"] or halted) else MIRROR_TROUBLE
    is_down = status.get("disk_hangs") or (status.get("has_failover_trouble") and not status["serving"])
    if is_down or _is_secondary_full(status) or _is_damaged(status):
        kind = kind.variant(severity=Severity.ERROR)
    return kind(mirror=mirror, trouble=cause, halted=halted)


def _is_damaged(status: AgentStatus) -> bool:
    """Return whether the replicas in `status` count as in sync, although one of them has lost data or takes none."""
    for finding in status.get("findings", ()) if status["in_sync"] else ():
        if finding["code"] in (DISK_FAILED.code, REPLICA_UNWRITABLE.code):
            return True
        # An agent of release 7227c079 lacks the value.
        if finding["code"] == REPLICAS_DIFFER.code and finding.get("values", {}).get("is_damage", True):
            return True
    return False


def _is_secondary_full(status: AgentStatus) -> bool:
    return bool(status["role"] == "primary" and status.get("peer", {}).get("full"))


def awaits_peer(status: AgentStatus) -> bool:
    """Return whether the replica in `status` could be promoted, but the peer is primary or may be."""
    return bool(status["role"] == "waiting" and status["consistent"] and status["peer"]["primary"] is not False)


def is_serving(status: AgentStatus) -> bool:
    """Return whether programs can write to the mirror in `status` on one of its two nodes.

    A primary without its peer needs the arbiter's consent.
    """
    if status["role"] == "primary":
        return bool(status["gate"] == "alone" or status["peer"]["connected"])
    return status["role"] in ("secondary", "target")


def stopped_status(folder: Path) -> dict[str, Any]:
    """Return the status of the mirror in `folder` while no agent runs.

    An error in mirror.toml is not raised but goes into `why`, so that `status` still lists the other mirrors.
    """
    status: dict[str, Any] = {**_UNKNOWN, "name": folder.name, "role": "stopped", "in_sync": False}
    with suppress(FarmError):
        config = load_or_recall(folder)
        status = config.stopped
        # A mirror without a record was never started: programs still use its directories.
        if (folder / "record").exists() and (paths := unguarded(config)):
            are = f"{', '.join(map(str, paths))} {'are' if paths[1:] else 'is'}"
            status["cover_trouble"] = f"{are} not guarded, so what programs write there is not replicated"
    try:
        load(folder)
    except FarmError as error:
        status["why"] = f"{error.subject}: {error.cause}. {error.next_step.rstrip('.')}"
    return status
