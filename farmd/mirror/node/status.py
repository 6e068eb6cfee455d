# SPDX-License-Identifier: Apache-2.0
"""The status of a mirror's agent, JSON-ready: the core's state and the counters of the data path."""

from __future__ import annotations

import asyncio
import errno
import math
import time
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any, cast

from farmd.base import installed_code
from farmd.base.clock import utc_of_s
from farmd.base.findings.catalogue.agent import (
    DATA_PATH_HANGS,
    DISK_FAILED,
    DISK_FAILED_IN_RESYNC,
    DISK_HANGS,
    DISK_HANGS_NOT_IN_SYNC,
    DISK_HANGS_NOT_PRIMARY,
    DISK_HANGS_PEER_UNWRITABLE,
    FAILOVER_NOT_READY,
    PEER_DISK_HANGS,
    PEER_LOST,
    PEER_REPLICA_UNWRITABLE,
    RECEIVER_HANGS,
    REPLICA_FULL,
    REPLICA_IMAGE_FULL,
    REPLICA_UNWRITABLE,
    REPLICAS_DIFFER,
    RESYNC_FAILED_ON_DISK,
    SECONDARY_FULL,
    STALE_REPLICA_FULL,
    STEPPED_DOWN,
    STEPPED_DOWN_ALONE,
    STEPPED_DOWN_EITHER,
    STEPPED_DOWN_NEWER,
    STEPPED_DOWN_PEER_BLANK,
)
from farmd.base.findings.finding import Finding
from farmd.files.copying.checksum import PHASES, PassProgress
from farmd.mirror.datapath.guard_mounts import replica_path
from farmd.mirror.datapath.kernel_mounts import top
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.local.disk import is_image_full, names_errno, why_unwritable
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from farmd.mirror.protocol.status import MirrorStatus, Why
from farmd.model.mirror.agent_status import AgentPeer, AgentStatus, PromotionAdvice
from farmd.model.mirror.generation import BLANK, Cause, History

_COUNTERS_S = 0.5
_SNAPSHOT_CHECK_S = 0.2
_DISK_ERRORS = (errno.EIO, errno.EUCLEAN, errno.EBADMSG, errno.ENOMEM)
"""How file systems report a bad disk. ext4 says ENOMEM for a block beyond the end of a disk that has shrunk."""
_TRIES_FOR_ROOM = 3
"""The status reports a full target after this many resyncs in a row have failed on a full disk. A single failure
may have met a disk that was full only for a moment."""
_NOT_IN_USE = (MirrorPhase.WAITING, MirrorPhase.TARGET, MirrorPhase.SECONDARY)
_PEER_MAY_LACK_ANYTHING = (Cause.FIRST, Cause.FORCED)
"""After a first or forced promotion the two replicas may be unrelated, so the activity log may lack differences.

Only the newest generation matters. If the peer catches up and is lost afterwards, the primary begins a newer
generation, with the cause ALONE.
"""


async def agent_status(agent: Agent) -> AgentStatus:
    """Return the agent's full status, which `farmctl status --verbose` shows."""
    with suppress(TimeoutError):  # A slow check of the snapshot goes on, and a later status shows its result.
        async with asyncio.timeout(_SNAPSHOT_CHECK_S):
            await agent.snapshot.poll()
    status, config = _core_status(agent), agent.config
    with suppress(TimeoutError):  # If the data path is busy, show its last counters instead of waiting.
        async with asyncio.timeout(_COUNTERS_S):
            await agent.primary.stats()
    stats, is_primary = agent.primary.last_stats, status.phase is MirrorPhase.PRIMARY
    in_sync = status.phase is MirrorPhase.SECONDARY or (is_primary and status.peer_sync is PeerSync.SYNCED)
    why = Why(agent.peer.barred) if agent.peer.barred else _explain_state(agent, status)
    return {
        **cast(AgentStatus, config.identity),
        "role": status.phase.value,
        "in_sync": in_sync,
        "why": why.text,
        "promotion_advice": why.advice,
        "barred": bool(agent.peer.barred),
        **_findings(agent, in_sync=in_sync, connected=status.connected),
        "generation": str(status.record.generation),
        "consistent": status.record.consistent,
        "half_synced": status.record.half_synced,
        "has_snapshot": may_restore_snapshot(agent),
        "snapshot": agent.snapshot.shown if status.record.is_mixed else None,
        "snapshot_trouble": agent.snapshot.lost or str(agent.snapshot.finding or agent.snapshot.at_risk),
        "split": status.split_brain,
        "newer": status.newer,
        "full": status.full,
        "old_application": agent.old_application.might_run and status.phase in _NOT_IN_USE,
        "image_full": is_image_full(config, agent.files.image),
        "gate": status.gate.value,
        "ack": config.ack,
        "arbiter": config.arbiter,
        "encrypted": config.keys is not None,
        "peer": _peer_status(agent, connected=status.connected),
        **_stream_status(stats),
        "dirty": _dirty(stats, status.record.history) if is_primary and not in_sync else None,
        "resync": _resync_status(agent, stats),
        "resync_halted": status.resync_halted,
        "resync_lacks_room": agent.resync.failures_for_room >= _TRIES_FOR_ROOM,
        "pace": agent.throttle.shown(),
        "last_resync": agent.resync.last,
        "last_promotion_ms": agent.promotion_times.last,
        "job": asdict(agent.comparisons.job) if agent.comparisons.job else None,
        "history": _history(status.record.history),
        "peer_history": _history(status.peer_history),
        "copies": {directory.path: str(replica_path(agent.folder, directory)) for directory in config.directories},
        "set_aside": agent.own_files.places,
        "mounted": _mounted(agent) if is_primary else {},
        "outdated": agent.code_stamp != installed_code.installation_fingerprint(),
        "data_path_pid": agent.primary.data_path_pid,
        "events": list(agent.events)[-10:],
    }


def _core_status(agent: Agent) -> MirrorStatus:
    """Return the state machine's status, corrected for a mount in progress and for a hanging receiver."""
    status = agent.core.status(has_snapshot=may_restore_snapshot(agent))
    if status.phase is MirrorPhase.PRIMARY and agent.is_mounting:  # Callers assume that a primary is mounted.
        status = replace(status, phase=MirrorPhase.CLAIMING, why="it mounts its directories")
    if agent.receiver_hang:  # The core hears of no new connection meanwhile.
        status = replace(status, connected=agent.peer.control is not None)
    return status


def may_restore_snapshot(agent: Agent) -> bool:
    """Return whether the replica is half-synced, has a snapshot, and no primary is there to finish the resync."""
    return agent.core.record.is_mixed and agent.snapshot.record is not None and not _peer_may_serve(agent)


def _peer_may_serve(agent: Agent) -> bool:
    """Return whether the peer is connected, and is primary or has not reported its role yet."""
    return agent.peer.control is not None and (agent.peer.hello is None or agent.peer.hello.primary)


def _explain_state(agent: Agent, status: MirrorStatus) -> Why:
    """Return the sentence that explains the node's state, with advice on whether to promote the node.

    The sentence is the state machine's, from `status`, unless the agent knows of a further fault. Then the most serious
    fault gives the sentence.
    """
    if agent.receiver_hang:
        return Why("this node's disk hangs, so this replica gets no changes")
    if agent.failover.peer_receiver_hangs and status.gate is AckGate.ALONE and not status.resync_halted:
        return Why(
            f"serving alone; the disk of node {agent.config.other} hangs. A resync begins when that disk answers"
        )
    if status.phase is MirrorPhase.SECONDARY and agent.resync.last_verify.doubts_this_replica(status.record.history):
        return Why("it gets every change, but the last verify found that this replica differs from the primary's")
    is_secondary = status.phase is MirrorPhase.SECONDARY and not agent.hanging_disk
    if is_secondary and why_unwritable(agent.config, agent.folder):
        return Why("in sync, but its file system takes no changes")
    if status.phase is MirrorPhase.SECONDARY and agent.failover.why_unready():
        return Why("in sync, but not ready for a failover")
    if status.phase is MirrorPhase.TARGET and agent.snapshot.finding:
        return Why("the resync waits, so that this replica's last consistent state is kept")
    is_dropped = status.phase is MirrorPhase.WAITING and not (status.record.consistent or status.connected)
    if (is_dropped or status.phase is MirrorPhase.TARGET) and why_unwritable(agent.config, agent.folder):
        # Each resync that fails ends the connection. The core would report progress, or a peer that is down.
        return Why("this replica cannot be brought up to date until its file system is repaired")
    may_be_promoted = status.phase is MirrorPhase.WAITING and not (status.split_brain or _peer_may_serve(agent))
    doubt = _doubt(agent) if may_be_promoted and status.record.consistent else None
    if doubt is None:
        if status.may_promote_either and agent.failover.why_unready():
            last = status.record.history[-1].node
            return Why(f"nobody is primary; promote node {last}, which was primary last", PromotionAdvice.PLAIN)
        may_restore = agent.core.record.is_mixed and agent.snapshot.record is not None
        advice = PromotionAdvice.CONDITIONAL if may_restore else status.promotion_advice
        return Why(status.why + _snapshot_text(agent, status.phase), advice)
    cause, step = doubt
    if not status.connected or status.newer == "peer":
        return Why(f"{status.why}. Also, {cause}", status.promotion_advice)
    return Why(f"nobody is primary; {cause}. {step}", PromotionAdvice.CONDITIONAL)


def _doubt(agent: Agent) -> tuple[str, str] | None:
    """Return a reason to distrust one of the replicas, and what to do while nobody is primary; None
    without a reason.
    """
    name, peer = agent.config.name, f"node {agent.config.other}"
    there = f"run `farmctl node promote {name}` on {peer}, which refuses if something would be lost"
    if why_unwritable(agent.config, agent.folder):
        return "this replica cannot serve until its file system is repaired", f"To go on without it, {there}"
    if agent.journal.is_untrusted:
        step = f"If its files are intact, promote this node and run `farmctl mirror resync {name}`. Otherwise {there}"
        return "the disk of this replica has failed a read or a write", step
    if agent.resync.last_verify.doubts_this_replica(agent.core.record.history):
        return f"the last verify found that this replica differs from that of {peer}", _how_to_choose(agent)
    if agent.resync.last_verify.doubts_peers_replica(agent.core.record.history) and not agent.hanging_disk:
        return f"the last verify found that the replica of {peer} differs from this one", _how_to_choose(agent)
    if agent.failover.is_peer_replica_unwritable and not agent.hanging_disk:
        step = "To go on without it, promote this node. The promotion is refused if writes would be lost"
        return f"the replica of {peer} cannot serve until its file system is repaired", step
    return None


def _how_to_choose(agent: Agent) -> str:
    """Return advice for choosing between differing replicas when nobody is primary, without losing any write."""
    last = agent.core.record.history[-1].node
    return (
        "farmd cannot know which replica is right. First copy both versions of each differing file out of the mirror: "
        "`status` shows each replica in the line `replica at`. "
        f"Promote node {last}, which was primary last. "
        f"If the other node's version is right, copy that version into the mounted directory on node {last}. "
        f"Then run `farmctl mirror resync {agent.config.name}` on node {last}: it overwrites the other replica"
    )


def _findings(agent: Agent, *, in_sync: bool, connected: bool) -> AgentStatus:
    """Return the status fields that list this node's problems with disks, data and failover.

    `in_sync` says that both replicas are in sync, and `connected` that the peer is connected.
    """
    of_disk = _disk_finding(agent, in_sync=in_sync)
    differences = agent.resync.last_verify.in_words(in_sync=in_sync)
    of_data = [
        _lack_of_room(agent),
        agent.own_files.finding,
        agent.snapshot.finding,
        _secondarys_disk_finding(agent, in_sync=in_sync),
        REPLICAS_DIFFER(cause=differences, is_damage=agent.resync.last_verify.has_found_damage)
        if differences
        else None,
    ]
    # While a promotion waits for the arbiter, `agent.failure` already says that the arbiter is silent.
    unready = "" if agent.questions.error_while_claiming() else agent.failover.why_unready()
    first = of_disk or _last_failure(agent, connected=connected)
    findings = [
        finding for finding in (first, *of_data, FAILOVER_NOT_READY(cause=unready) if unready else None) if finding
    ]
    return {
        "trouble": ". Also, ".join(map(str, findings)),
        "findings": [
            {"code": finding.kind.code, "runbook": finding.kind.topic, "values": dict(finding.values)}
            for finding in findings
        ],
        "has_disk_trouble": bool(of_disk or any(of_data)),
        "has_failover_trouble": bool(unready),
        "disk_hangs": bool(agent.hanging_disk),
    }


def _last_failure(agent: Agent, *, connected: bool) -> Finding | None:
    """Return the finding for the agent's last failure, or else for the loss of its peer; None if there was neither.

    After a primary has stepped down, the finding says why, and its advice depends on whether the peer is `connected`.
    """
    if not agent.stepped_down:
        return agent.failure or (PEER_LOST(cause=agent.peer.failure) if agent.peer.failure else None)
    status, kind = agent.core.status(), STEPPED_DOWN_EITHER
    if not connected:
        kind = STEPPED_DOWN_ALONE
    elif _peer_may_serve(agent) or status.split_brain:
        kind = STEPPED_DOWN  # No promotion would be granted.
    elif agent.peer.hello is not None and agent.peer.hello.generation == BLANK:
        kind = STEPPED_DOWN_PEER_BLANK
    elif status.newer == "this":
        kind = STEPPED_DOWN_NEWER
    return kind(cause=agent.stepped_down, failure=agent.failure, other=agent.config.other, is_touched=status.is_touched)


def _disk_finding(agent: Agent, *, in_sync: bool) -> Finding | None:
    """Return the finding for a fault of this node's disks, or else for a hanging disk of the peer, or None.

    `in_sync` says whether both replicas are in sync, which changes the advice.
    """
    if agent.hanging_disk:
        return _hanging_disk(agent, in_sync=in_sync)
    if agent.receiver_hang:
        return RECEIVER_HANGS(cause=agent.receiver_hang)
    if unwritable := why_unwritable(agent.config, agent.folder):
        return REPLICA_UNWRITABLE(cause=unwritable)
    if not agent.primary.is_mounted:
        return _failed_resync(agent) or _peers_hanging_disk(agent)
    silent_s = time.monotonic() - agent.primary.last_stats.get("unanswered_since_s", math.inf)
    if silent_s > agent.config.peer_timeout_s:
        return DATA_PATH_HANGS(silent_s=silent_s, folder=agent.folder)
    if (in_sync or agent.resync.running) and agent.journal.is_untrusted:
        return (DISK_FAILED if in_sync else DISK_FAILED_IN_RESYNC)(mirror=agent.config.name)
    return _peers_hanging_disk(agent)


def _lack_of_room(agent: Agent) -> Finding | None:
    """Return the finding for a full disk (on a primary or a candidate for promotion) or a full image, or None."""
    is_candidate = agent.core.phase is MirrorPhase.WAITING and not _peer_may_serve(agent)
    if (is_candidate or agent.core.phase is MirrorPhase.PRIMARY) and agent.core.status().full:
        return REPLICA_FULL(number=agent.config.node)
    if is_image_full(agent.config, agent.files.image):
        return REPLICA_IMAGE_FULL(directory=agent.config.directory)
    return None


def _secondarys_disk_finding(agent: Agent, *, in_sync: bool) -> Finding | None:
    """Return the finding that the standby's disk is full or unwritable, whichever node is the standby; else None.

    `in_sync` says whether both replicas are in sync. A full standby that is not in sync is reported only by itself.
    """
    config, is_primary = agent.config, agent.core.phase is MirrorPhase.PRIMARY
    if is_primary and agent.failover.is_peer_replica_unwritable:
        return PEER_REPLICA_UNWRITABLE(other=config.other, mirror=config.name)
    # Once the primary has gone on alone, its core's sentence names the full disk.
    secondary = agent.peer.hello if is_primary else agent.core.status()
    if in_sync and secondary is not None and secondary.full:
        number = config.other if is_primary else config.node
        return SECONDARY_FULL(number=number, wait_s=config.stall_s)
    if agent.core.phase is MirrorPhase.WAITING and agent.core.status().full and _peer_may_serve(agent):
        return STALE_REPLICA_FULL(number=config.node)
    return None


def _failed_resync(agent: Agent) -> Finding | None:
    """Return the finding that the last resync failed on this node's disk while the peer may serve, or None."""
    error = agent.secondary.own_error
    if not names_errno(error, *_DISK_ERRORS) or not _peer_may_serve(agent):
        return None
    return RESYNC_FAILED_ON_DISK(cause=error)


def _peers_hanging_disk(agent: Agent) -> Finding | None:
    hello = agent.peer.hello
    if not (agent.failover.peer_receiver_hangs or (hello is not None and hello.hangs)):
        return None
    return PEER_DISK_HANGS(other=agent.config.other, mirror=agent.config.name)


def _hanging_disk(agent: Agent, *, in_sync: bool) -> Finding:
    """Return the finding that this node's disk hangs, in the variant that fits its role and its peer's state."""
    config, kind = agent.config, DISK_HANGS
    if agent.core.phase is not MirrorPhase.PRIMARY:
        kind = DISK_HANGS_NOT_PRIMARY
    elif not in_sync:
        kind = DISK_HANGS_NOT_IN_SYNC
    elif agent.failover.is_peer_replica_unwritable:
        kind = DISK_HANGS_PEER_UNWRITABLE
    return kind(cause=agent.hanging_disk, other=config.other, mirror=config.name, limit_s=config.handover_s)


def _stream_status(stats: dict[str, Any]) -> AgentStatus:
    lag = {"bytes": stats.get("lag_bytes", 0), "frames": stats.get("lag_frames", 0)}
    held_at_ns = stats.get("held_at_ns", 0)
    held_s_ago = round((time.monotonic_ns() - held_at_ns) / 1e9, 2) if held_at_ns else None
    return {"stalls": stats.get("stalls", 0), "held_s_ago": held_s_ago, "lag": lag}


def _peer_status(agent: Agent, *, connected: bool) -> AgentPeer:
    """Return the status fields that describe the peer. Those from its `Hello` are None until that arrives."""
    hello = agent.peer.hello
    return {
        "connected": connected,
        "trouble": agent.peer.failure,
        "address": agent.config.peer,
        "primary": hello.primary if hello else None,
        "consistent": hello.consistent if hello else None,
        "generation": str(hello.generation) if hello else None,
        "full": hello.full if hello else None,
        "old_application": agent.old_application.might_run_there,
        "lacks_arbiter": bool(agent.failover.peer_fault),
        "unwritable": agent.failover.is_peer_replica_unwritable,
        "round_trip_ms": agent.peer.control.round_trip_ms if agent.peer.control else None,
    }


def _snapshot_text(agent: Agent, phase: MirrorPhase) -> str:
    """Return the clause for the status that says whether a half-synced replica can get its consistent state back.

    The clause begins with "; ". It is empty if the replica is not half-synced, or there is nothing to say.
    """
    if not agent.core.record.is_mixed:
        return ""
    risk = f". But {agent.snapshot.at_risk}" if agent.snapshot.at_risk and phase is MirrorPhase.TARGET else ""
    if agent.snapshot.record_if_unchanged is not None:
        return f"; nothing has changed here yet, so this replica is still consistent{risk}"
    if (kept := agent.snapshot.shown) is not None:
        state = f"of {kept['at']}" if kept["at"] else kept["generation"]
        return f"; its last consistent state ({state}) is kept, in case the primary is lost{risk}"
    only_one = "; until the resync ends there is only one consistent replica" if phase is MirrorPhase.TARGET else ""
    return only_one + (f"; {agent.snapshot.lost}" if agent.snapshot.lost else "")


def _mounted(agent: Agent) -> dict[str, str]:
    """Return the device mounted at each directory. A program that sees another device there is not replicated."""
    return {str(path): top(path).device for path in agent.config.paths}


def _dirty(stats: dict[str, Any], history: History) -> dict[str, Any]:
    """Return the `bytes` and `files` that the peer may lack, from the data path's `stats`, as status fields.

    The field `more` says that only a full comparison finds them all, as when `history` ends in a first or forced
    promotion.
    """
    lacks_all = bool(history) and history[-1].cause in _PEER_MAY_LACK_ANYTHING
    return {
        "bytes": stats.get("dirty_bytes", 0),
        "files": stats.get("dirty_files", 0),
        "more": lacks_all or stats.get("dirty_more", False),
    }


def _resync_status(agent: Agent, stats: dict[str, Any]) -> dict[str, Any] | None:
    """Return the status fields of the running resync or comparison, or None if none runs."""
    work, progress = agent.resync.running, agent.resync.progress() or agent.secondary.progress
    if work is None and progress is None:
        return None
    seconds = time.monotonic() - work.began if work else 0.0
    answer: dict[str, Any] = {"what": work.what if work else "receiving", "seconds": round(seconds, 1)}
    if work:
        answer |= {"passes": work.passes, "bytes_moved_before": work.bytes_moved}
    if "resync_bytes_sent" in stats:
        answer["bytes_sent"] = stats["resync_bytes_sent"]
    in_pass = time.monotonic() - work.pass_began if work else 0.0
    return answer | (_progress(progress, in_pass) if progress else {})


def _progress(progress: PassProgress, seconds: float) -> dict[str, Any]:
    """Return the status fields of a checksum comparison that has run for `seconds`: phase, counters and time left."""
    done = progress.share
    return {
        "phase": PHASES[progress.phase],
        "names": progress.files_seen,
        "bytes_read": progress.bytes_hashed,
        "bytes_sent": progress.bytes_sent,
        "share": round(done, 3),
        "eta_s": round(seconds / done - seconds, 1) if done > 0.01 and seconds else None,
    }


def _history(history: History) -> list[dict[str, Any]]:
    """Convert the `history` of generations to JSON-ready entries for the status."""
    return [
        {
            "generation": str(entry.generation),
            "node": int(entry.node),
            "cause": entry.cause.value,
            "at": utc_of_s(entry.at_s),
        }
        for entry in history
    ]
