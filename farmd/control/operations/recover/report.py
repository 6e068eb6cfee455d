# SPDX-License-Identifier: Apache-2.0
"""Renders what is left of a cluster, the recovery plan and the remaining steps, as text and for `--json`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from datetime import datetime
from typing import Any

from farmd.base.findings.catalogue.recovery import RESTORE_UNFINISHED
from farmd.base.phrases import duration, listed
from farmd.base.terminal import printable
from farmd.control.operations.recover.plan import (
    DataLoss,
    LossKind,
    RecoveryAction,
    RecoveryPlan,
    RecoveryVerb,
    missing_nodes,
)
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.diagnosis.replicas import ReplicaContent, ReplicaLeft, pairs_left

LastWrites = Mapping[tuple[str, str], str | None]
"""By module and node: when a file of that replica was last written, in RFC 3339."""

_ACTIONS = {
    RecoveryVerb.ALONE: "Let {node} serve without the missing votes",
    RecoveryVerb.STOP: "Stop {module} on {node}; its clients lose their connections",
    RecoveryVerb.DEMOTE: "End the role of {node} as primary of {module}",
    RecoveryVerb.GIVE_UP: "Give up the replica of {module} on {node}; a resync overwrites it",
    RecoveryVerb.START: "Allow {module} to run on {node}",
    RecoveryVerb.PROMOTE: "Make {node} the primary of {module}",
    RecoveryVerb.BEGIN_RESTORE: "Keep {module} from starting on {node} until you have restored the backup",
    RecoveryVerb.END_RESTORE: "Let {module} use the restored files on {node}",
    RecoveryVerb.ALLOW_BACKUPS: "Let {node} back {module} up; its present data become the latest backup",
}
_LOSSES = {
    LossKind.POSSIBLE: "whatever {other} wrote without {kept}. That is nothing if they were in sync to the end, which "
    "farmd cannot tell",
    LossKind.STALE: "everything that {other} wrote after {kept} fell behind",
    LossKind.REVERTED: "everything that {other} wrote after {kept} fell behind. {kept} returns to its state from "
    "before the resync",
    LossKind.MIXED: "what the resync had not yet brought to {kept}. Its files mix old and new, so they may be corrupt "
    "even if the application starts",
    LossKind.OTHER_SIDE: "everything that only {other} has. To save it, first copy the files of {other}",
    LossKind.NEW_FILES: "everything that is not in the files on {kept}. A newly installed database has new dates, but "
    "no data",
    LossKind.BACKUP: "everything that was written after your backup",
}
_CONTENTS = {
    ReplicaContent.CONSISTENT: "consistent",
    ReplicaContent.REVERTIBLE: "half-synced, with its last consistent state kept",
    ReplicaContent.MIXED: "half-synced, so it may be corrupt",
    ReplicaContent.NEW: "new, restored or given up",
    ReplicaContent.UNKNOWN: "its mirror does not answer",
}


def action_text(action: RecoveryAction) -> str:
    """Return the sentence that describes the recovery `action` to an operator."""
    return _ACTIONS[action.verb].format(**asdict(action))


def loss_text(loss: DataLoss) -> str:
    """Return the words for what is lost by `loss`."""
    return _LOSSES[loss.kind].format(**asdict(loss))


def plan_data(health: ClusterDiagnosis, plan: RecoveryPlan, last_writes: LastWrites) -> dict[str, Any]:
    """Return the recovery `plan` as JSON data, with the nodes and replicas that it rests on.

    `last_writes` has the time of each replica's last write, by module and node.
    """
    missing = missing_nodes(health)
    return {
        "nodes": [
            {"name": member["name"], "voter": member["voter"], "missing": member["name"] in missing}
            for member in health.view["members"]
        ],
        "replicas": [
            _replica_data(pair.name, replica, last_writes.get((pair.name, replica.node)))
            for pair in pairs_left(health.view, health.statuses)
            for replica in pair.replicas
        ],
        "actions": [{**asdict(action), "text": action_text(action)} for action in plan.actions],
        "losses": [{**asdict(loss), "text": loss_text(loss)} for loss in plan.losses],
        "must_be_off": list(plan.must_be_off),
        "obstacles": [obstacle.as_problem() for obstacle in plan.obstacles],
    }


def _replica_data(module: str, replica: ReplicaLeft, last_write: str | None) -> dict[str, Any]:
    """Return the JSON description of one surviving `replica` of `module`.

    `last_write` is the time of its last write in RFC 3339, if known. A revertible replica shows its snapshot's time
    instead.
    """
    if replica.content is ReplicaContent.REVERTIBLE and (snapshot := replica.mirror.get("snapshot")):
        last_write = snapshot["at"]
    return {
        "module": module,
        "node": replica.node,
        "content": replica.content,
        "primary": replica.is_primary,
        "stale": replica.is_stale or replica.mirror.get("newer") == "peer",
        "split": bool(replica.mirror.get("split")),
        "record_lost": replica.lacks_record,
        "generation": replica.mirror.get("generation"),
        "last_write": last_write,
        "paths": list(replica.mirror.get("copies", {}).values()),
    }


def situation_text(data: Mapping[str, Any], now: datetime) -> str:
    """Render the result of `plan_data` as text for an operator, without the steps and risks of its `ChangePlan`."""
    nodes = data["nodes"]
    up = listed([node["name"] for node in nodes if not node["missing"]])
    missing = listed([node["name"] for node in nodes if node["missing"]])
    votes = [not node["missing"] for node in nodes if node["voter"]]
    left = [f"{up}, with {sum(votes)} of {len(votes)} votes" + (f". Missing: {missing}" if missing else "")]
    left += (line for replica in data["replicas"] for line in _replica_lines(replica, now))
    sections = {
        "What is left": left,
        "What would be lost": ["Nothing"] if data["actions"] and not data["losses"] else [],
        "What it cannot do yet": [f"{obstacle['text']}. {obstacle['next_step']}" for obstacle in data["obstacles"]],
    }
    return "\n".join(section(title, lines) for title, lines in sections.items() if lines)


def _replica_lines(replica: Mapping[str, Any], now: datetime) -> Iterator[str]:
    """Yield the lines that describe `replica`: its state and age, and its paths if its data are in doubt."""
    marks = {"primary": "primary", "stale": "stale", "split": "split brain", "record_lost": "unknown to the voters"}
    facts = [_CONTENTS[replica["content"]], *(words for key, words in marks.items() if replica[key])]
    if last_write := replica["last_write"]:
        age_s = round((now - datetime.fromisoformat(last_write)).total_seconds())
        facts.append(f"last written {duration(age_s)} ago ({last_write})")
    yield f"{replica['module']} on {replica['node']}: {', '.join(facts)}"
    if replica["split"] or replica["content"] is not ReplicaContent.CONSISTENT:
        yield from (f"  files in {path}" for path in replica["paths"])


def section(title: str, lines: list[str]) -> str:
    """Return `lines`, indented, under the heading `title`."""
    return "\n  ".join([f"{title}:", *map(printable, lines)])


def remaining_steps(health: ClusterDiagnosis) -> Iterator[str]:
    """Yield each step that an operator must still take until the cluster would survive the next failure."""
    missing = missing_nodes(health)
    pairs = list(pairs_left(health.view, health.statuses))
    for pair in pairs:
        if pair.primary and pair.primary.mirror.get("restoring"):
            directories = [directory["path"] for directory in pair.primary.mirror["directories"]]
            yield RESTORE_UNFINISHED(module=pair.name, directories=directories, primary=pair.primary.node).remedy
    members = len(health.view["members"])
    for index, node in enumerate(missing):
        still_missing = len(missing) - index
        options = " --force" * (still_missing > 1) + " --alone" * (2 * still_missing >= members)
        yield f"Start {node}. If it is lost for good, run `farmctl node replace {node}{options}`"
    for pair in pairs:
        stopped = [replica.node for replica in pair.replicas if not replica.module["wanted"]]
        if pair.primary:
            yield from (f"Run `farmctl --node {node} module start {pair.name}`" for node in stopped)
            for node in pair.absent:
                yield f"If {node} returns with writes of its own to {pair.name}, run `farmctl recover` again"
    if not health.is_healthy:
        yield "Run `farmctl status --wait`: it returns when the next failure would be survived"
