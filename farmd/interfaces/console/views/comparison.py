# SPDX-License-Identifier: Apache-2.0
"""Comparing the two replicas of a mirror: how far it is, and what differs. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from farmd.interfaces.console.texts import count, say
from farmd.interfaces.console.views.replicas import ReplicaPair, progress_text

_SHOWN = 20


@dataclass(frozen=True, slots=True)
class ReplicaComparison:
    """The running comparison of a mirror's replicas, or else the last one, as a page shows it."""

    tone: str
    """`good`, `bad`, or `warn` while it goes on."""
    says: str
    detail: str = ""
    done: float | None = None
    """From 0 to 1; None: it has ended."""
    names: tuple[tuple[str, str], ...] = ()
    """What differs: a path, and how."""
    can_repair: bool = False


def comparison(replicas: ReplicaPair) -> ReplicaComparison | None:
    """Return the progress or result of the latest comparison (`verify` job) of a mirror's two `replicas`.

    Return None if the primary reports no job, or if its latest job is of another kind.
    """
    report: Mapping[str, Any] = replicas.reports.get(replicas.primary, {})
    job = report.get("job")
    if not job or job["what"] != "verify":
        return None
    if job["state"] == "running":
        work = report.get("resync") or {}
        detail = progress_text(work) if work.get("share") else ""
        return ReplicaComparison("warn", say("compare.running"), detail, work.get("share", 0.0))
    result = job["result"]
    if job["state"] == "failed":
        return ReplicaComparison("bad", say("compare.failed"), f"{result.get('error', '')}.")
    names = tuple(
        (difference["path"], say(f"compare.{difference['kind']}", node=replicas.primary, other=replicas.second))
        for difference in result["findings"]
    )
    compared_text = say("compare.seen", n=f"{result['counters']['files_seen']:,}")
    if result["equal"]:
        return ReplicaComparison("good", say("compare.equal"), compared_text)
    differing = count("name", result["differences"])
    if result["repaired"] and result["differences"]:
        return ReplicaComparison("good", say("compare.repaired", names=differing), compared_text, names=names[:_SHOWN])
    if not result["differences"]:
        return ReplicaComparison("warn", say("compare.partly"), compared_text, names=names[:_SHOWN])
    return ReplicaComparison(
        "bad", say("compare.differ", names=differing), compared_text, names=names[:_SHOWN], can_repair=True
    )
