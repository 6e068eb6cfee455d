# SPDX-License-Identifier: Apache-2.0
"""The status of a mirror's node, JSON-ready: the core's state and the counters of the data path."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.mirror.datapath.covers import copy
from farmd.mirror.datapath.kernelmounts import top
from farmd.mirror.node.disk import is_image_full
from farmd.mirror.node.shell import Shell
from farmd.mirror.protocol.generation import BLANK, Cause, History, newer
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from farmd.mirror.resync.checksum import PHASES, PassProgress

_COUNTERS_S = 0.5
_LOOK_S = 0.2
_PEER_NEVER_HAD = (Cause.FIRST, Cause.FORCED)
"""If the newest generation began for one of these causes, the peer was never in sync with it.

Had the peer been in sync and then been lost, the primary would have begun a newer generation, with the cause ALONE.
"""


async def node_status(shell: Shell) -> dict[str, Any]:
    """What `farmctl mirror status` shows."""
    with suppress(TimeoutError):  # A long look goes on, and a later status shows its result.
        async with asyncio.timeout(_LOOK_S):
            await shell.snapshot.look()
    status, config = shell.core.status(), shell.config
    if status.phase is MirrorPhase.PRIMARY and shell.is_mounting:  # Whoever reads "primary" starts the application.
        status = replace(status, phase=MirrorPhase.CLAIMING, why="it mounts its directories")
    with suppress(TimeoutError):  # If the data path is busy, show its last counters instead of waiting.
        async with asyncio.timeout(_COUNTERS_S):
            await shell.primary.stats()
    stats = shell.primary.last_stats
    in_sync = status.phase is MirrorPhase.SECONDARY or (
        status.phase is MirrorPhase.PRIMARY and status.peer_sync is PeerSync.SYNCED
    )
    return {
        **config.identity,
        "role": status.phase.value,
        "in_sync": in_sync,
        "why": shell.peer.barred or status.why + _snapshot(shell, status.phase),
        "barred": bool(shell.peer.barred),
        "trouble": shell.trouble or shell.peer.trouble,
        "generation": str(status.record.generation),
        "uptodate": status.record.uptodate,
        "half_synced": status.record.half_synced,
        "can_go_back": shell.can_go_back,
        "split": status.split_brain,
        "newer": _newer(shell) if status.connected and not status.split_brain else None,
        "full": status.full,
        "image_full": is_image_full(config, shell.files.image),
        "gate": status.gate.value,
        "ack": config.ack,
        "arbiter": config.arbiter,
        "encrypted": config.keys is not None,
        "peer": _peer(shell, connected=status.connected),
        "stalls": stats.get("stalls", 0),
        "lag": {"bytes": stats.get("lag_bytes", 0), "frames": stats.get("lag_frames", 0)},
        "dirty": _dirty(stats, status.record.history) if status.phase is MirrorPhase.PRIMARY and not in_sync else None,
        "resync": _resync(shell),
        "pace": shell.throttle.shown(),
        "last_resync": shell.resync.last,
        "last_promotion_ms": shell.promotion_times.last,
        "job": asdict(shell.comparisons.job) if shell.comparisons.job else None,
        "history": _history(status.record.history),
        "peer_history": _history(status.peer_history),
        "copies": {each.path: str(copy(shell.folder, each)) for each in config.directories},
        "mounted": _mounted(shell) if status.phase is MirrorPhase.PRIMARY else {},
        "data_path_pid": shell.primary.data_path_pid,
        "events": list(shell.events)[-10:],
    }


def _peer(shell: Shell, *, connected: bool) -> dict[str, Any]:
    hello = shell.peer.hello
    return {
        "connected": connected,
        "trouble": shell.peer.trouble,
        "address": shell.config.peer,
        "primary": hello.primary if hello else None,
        "uptodate": hello.uptodate if hello else None,
        "generation": str(hello.generation) if hello else None,
        "full": hello.full if hello else None,
    }


def _newer(shell: Shell) -> str | None:
    """Which copy has data that the other lacks; None if the peer has not said what it has."""
    mine, theirs = shell.core.record, shell.peer.hello
    if theirs is None:
        return None
    return newer(mine.generation if mine.uptodate else None, theirs.generation if theirs.uptodate else None)


def _snapshot(shell: Shell, phase: MirrorPhase) -> str:
    """Tell people whether a half-synced copy has a snapshot of its last whole state."""
    if shell.core.record.uptodate or shell.core.record.generation == BLANK:
        return ""
    if (kept := shell.snapshot.record) is not None:
        return f"; its last whole state ({kept.generation}) is kept: promote --accept stale takes it back"
    if shell.snapshot.untouched_record is not None:
        return "; nothing has changed here yet, so this copy is still whole"
    only_one = "; until that ends there is only one whole copy" if phase is MirrorPhase.TARGET else ""
    return only_one + (f"; {shell.snapshot.lost}" if shell.snapshot.lost else "")


def _mounted(shell: Shell) -> dict[str, str]:
    """The device mounted at each directory. If a program sees another device there, its writes are not replicated."""
    return {str(path): top(path).device for path in shell.config.paths}


def _dirty(stats: dict[str, Any], history: History) -> dict[str, Any]:
    """What changed since the peer was lost, as far as the data path knows. `more`: only a full comparison finds all."""
    lacks_all = bool(history) and history[-1].cause in _PEER_NEVER_HAD
    return {
        "bytes": stats.get("dirty_bytes", 0),
        "files": stats.get("dirty_files", 0),
        "more": lacks_all or stats.get("dirty_more", False),
    }


def _resync(shell: Shell) -> dict[str, Any] | None:
    work, progress = shell.resync.running, shell.resync.progress() or shell.secondary.progress
    if work is None and progress is None:
        return None
    seconds = time.monotonic() - work.began if work else 0.0
    answer: dict[str, Any] = {"what": work.what if work else "receiving", "seconds": round(seconds, 1)}
    if work:
        answer |= {"passes": work.passes, "bytes_moved_before": work.bytes_moved}
    in_pass = time.monotonic() - work.pass_began if work else 0.0
    return answer | (_progress(progress, in_pass) if progress else {})


def _progress(progress: PassProgress, seconds: float) -> dict[str, Any]:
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
    return [
        {
            "generation": str(entry.generation),
            "node": int(entry.node),
            "cause": entry.cause.value,
            "at": utc_of_s(entry.at_s),
        }
        for entry in history
    ]
