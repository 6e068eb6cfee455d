# SPDX-License-Identifier: Apache-2.0
"""The status of a mirror on one node: what its agent says, and what farmd adds."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, TypedDict


class PromotionAdvice(StrEnum):
    """What `why` says about a promotion."""

    NONE = ""
    CONDITIONAL = "conditional"
    """It names one, but something must be checked, started or given up first."""
    PLAIN = "plain"
    """Nobody is primary, and only a promotion is missing."""


class AgentFinding(TypedDict):
    """One thing that an agent finds wrong."""

    code: str
    runbook: str
    values: dict[str, Any]


class AgentPeer(TypedDict, total=False):
    """The other node, as the agent knows it. None: it has not said."""

    connected: bool
    trouble: str
    address: str
    primary: bool | None
    consistent: bool | None
    generation: str | None
    full: bool | None
    old_application: bool
    lacks_arbiter: bool
    unwritable: bool
    round_trip_ms: float | None


class AgentSnapshot(TypedDict):
    """The last consistent state of a half-synced replica."""

    generation: str
    at: str | None
    """It lacks what was written since then. None: release f4aa1ade has made it."""
    bytes: int
    """The size of its undo logs."""


class AgentStatus(TypedDict, total=False):
    """A mirror without an agent has only its settings and its state. An older agent lacks the newer keys."""

    # Its settings.
    name: str
    mirror: str
    node: int
    directory: str
    directories: list[dict[str, Any]]
    exclude: list[str]
    image_bytes: int
    ack: str
    arbiter: str
    encrypted: bool

    # Its state.
    role: str
    in_sync: bool
    why: str
    promotion_advice: str
    """A `PromotionAdvice`."""
    gate: str
    peer: AgentPeer
    generation: str
    consistent: bool
    half_synced: bool
    has_snapshot: bool
    """`promote --accept stale` would restore `snapshot` now: no primary is connected."""
    snapshot: AgentSnapshot | None
    snapshot_trouble: str
    """Why there is no snapshot, or that its room may run out."""
    newer: str | None
    old_application: bool
    history: list[dict[str, Any]]
    peer_history: list[dict[str, Any]]
    copies: dict[str, str]
    set_aside: list[str]
    """Where this node's own files were put before a resync."""
    mounted: dict[str, str]
    data_path_pid: int | None
    outdated: bool  # farmd was upgraded after this agent had started.
    events: list[dict[str, Any]]

    # What is wrong. `trouble` has the sentences of `findings`.
    findings: list[AgentFinding]
    trouble: str
    barred: bool
    split: bool
    full: bool
    image_full: bool
    disk_hangs: bool
    has_disk_trouble: bool
    has_failover_trouble: bool
    resync_halted: bool
    resync_lacks_room: bool

    # Progress.
    stalls: int
    held_s_ago: float | None
    """Seconds since a freeze or the peer last held writes up noticeably; None: never in this mount."""
    lag: dict[str, Any]
    dirty: dict[str, Any] | None
    resync: dict[str, Any] | None
    pace: Any
    job: dict[str, Any] | None
    last_resync: Any
    last_promotion_ms: Any

    # Added by farmd: see `MirrorData`.
    wanted: bool
    serving: bool
    hangs: bool
    cover_trouble: str
    outside: list[str]
    is_module_stopped: bool
    promotion_refused: str
    """The code of the last refusal that `--accept` could overrule, while the replica is as it was then."""
    restoring: bool
    """A backup is being restored, so the module's application must not start here."""
