# SPDX-License-Identifier: Apache-2.0
"""Translates a mirror's status for its module's takeover machine, and for people who have to decide."""

from __future__ import annotations

from dataclasses import replace

from farmd.base.errors import FarmError, remedy_of
from farmd.base.findings.catalogue.mirrors import MODULE_SPLIT_BRAIN
from farmd.config.mirror.reader import MirrorConfig
from farmd.model.mirror.agent_status import AgentStatus
from farmd.modules.machine import WaitReason
from farmd.modules.takeover.pair import ReplicaRole, ReplicaSeen

BLANK = "0"
"""The generation of a replica that holds nothing of the mirror."""
REPLACED = (ReplicaRole.SECONDARY, ReplicaRole.TARGET, ReplicaRole.IDLE)
"""Roles in which an application that still runs has certainly lost its files."""
_ROLES = {
    "primary": ReplicaRole.PRIMARY,
    "secondary": ReplicaRole.SECONDARY,
    "target": ReplicaRole.TARGET,
    "waiting": ReplicaRole.IDLE,
    "silent": ReplicaRole.SILENT,
}


def promote_command(name: str, accept: str = "") -> str:
    """Return the farmctl command that promotes the mirror `name`, in backticks for a message.

    `accept`, if given, becomes its option `--accept`, which names the loss of data to accept.
    """
    return f"`farmctl node promote {name}{f' --accept {accept}' if accept else ''}`"


def without_register(peer: str, mirror: MirrorConfig) -> WaitReason | None:
    """Return the reason to wait when the node `peer` is silent and no tiebreaker knows whether it serves.

    Returns None if `mirror` has a register that does know.
    """
    if mirror.arbiter != "operator":
        return None
    why = f"{peer} does not answer, and without a tiebreaker nobody knows whether it serves"
    # Not `node promote`, which asks nothing: this replica cannot know that it lacks what the peer wrote alone.
    step = (
        f"Start {peer} if you can: otherwise all that it may have written alone is lost. "
        "To take over, make sure that it is switched off, then run `farmctl recover`"
    )
    return WaitReason(why, step)


def beside_serving_peer(replica: ReplicaSeen, peer: str, mirror: MirrorConfig) -> ReplicaSeen:
    """Return the state `replica` with a reason to wait added, if the serving node `peer` has no connection to it.

    Call it while the view gives the clients to `peer`: without a tiebreaker, only the view shows which node serves. The
    state is unchanged unless the replica is idle and needs no repair, and either `mirror` has no tiebreaker or the
    replica waits already.
    """
    # With a tiebreaker a promotable replica gets no obstacle: it must take over if only the peer's mirror has died.
    is_kept_back = mirror.arbiter == "operator" or replica.wait_reason is not None
    if not is_kept_back or replica.role is not ReplicaRole.IDLE or replica.connected or replica.needs_repair:
        return replica
    return replace(replica, wait_reason=_unconnected(peer, mirror))


def refusal_seen(refusal: FarmError, replica: ReplicaSeen, serving_peer: str, mirror: MirrorConfig) -> WaitReason:
    """Return the reason to wait, with advice, after the mirror has refused a command with `refusal`.

    `serving_peer` is the peer's name if it has the clients, else "".
    """
    if serving_peer and refusal.accept and not replica.connected:  # The mirror would advise to start that peer.
        return _unconnected(serving_peer, mirror)
    advice = f"{remedy_of(refusal)}: run {promote_command(mirror.name, refusal.accept)}" if refusal.accept else ""
    return WaitReason(refusal.cause, advice)


def _unconnected(peer: str, mirror: MirrorConfig) -> WaitReason:
    """Return the reason to wait while the node `peer` serves, but the two replicas have no connection."""
    why = f"{peer} serves it, but the two replicas have no connection, so this one falls behind"
    advice = f"Open TCP port {mirror.peer.rpartition(':')[2]} between the nodes, and see `farmctl status` on {peer}"
    return WaitReason(why, advice)


def replica_seen_from(status: AgentStatus, why: str) -> ReplicaSeen:
    """Convert a mirror's `status` to the facts that the takeover machine needs. `why` explains a wait."""
    role = _ROLES.get(status["role"], ReplicaRole.AWAY)
    if role in (ReplicaRole.AWAY, ReplicaRole.SILENT):
        return ReplicaSeen(role, wait_reason=WaitReason(why), hangs=status.get("hangs") is True)
    wait_reason = None
    if role is ReplicaRole.IDLE and status["generation"] == BLANK:
        command = f"{promote_command(status['name'], 'first')} on the node that has the right files"
        wait_reason = WaitReason("it does not start until you say which node has the right files", f"Run {command}")
        if status["peer"].get("generation") != BLANK:
            first = (
                "See `farmctl status` on the other node; if it is off, start it. Only if its replica is lost or new,"
            )
            wait_reason = WaitReason(
                "this replica is new or was given up, so its files do not count", f"{first} run {command}"
            )
    elif role is ReplicaRole.IDLE and (status["split"] or status["half_synced"] or not status["consistent"]):
        wait_reason = WaitReason(why, _remedy(status))
    elif role is ReplicaRole.IDLE and status.get("disk_hangs"):
        wait_reason = WaitReason(why)
    elif role is ReplicaRole.IDLE and status.get("newer") == "peer" and not status["peer"]["primary"]:
        # The register would refuse, unless most voters have lost their records and the last one was away, too.
        advice = "See `farmctl status` on the other node. If neither takes over, run `farmctl recover`"
        wait_reason = WaitReason("this replica is stale, and the other node has the newer one", advice)
    peer, history = status["peer"], status["history"]
    return ReplicaSeen(
        role,
        in_sync=status["in_sync"],
        wait_reason=wait_reason,
        connected=peer["connected"],
        peer_serves=peer["connected"] and peer["primary"] is True,
        served_last=bool(history) and history[-1]["node"] == status["node"],
        is_full=status.get("full") is True,
        peer_is_full=peer.get("full") is True,
        peer_cannot_serve=peer.get("lacks_arbiter") is True or peer.get("unwritable") is True,
        runs_there=role is ReplicaRole.PRIMARY and peer.get("old_application") is True,
        needs_repair=any(map(status.get, ("split", "barred", "full", "has_disk_trouble"))),
        is_split=role is ReplicaRole.IDLE and status["split"],
        is_newer=status.get("newer") == "this",
    )


def _remedy(status: AgentStatus) -> str:
    """Return what an administrator can do if the replica in `status` cannot serve again by itself; else ""."""
    if status["split"]:
        return MODULE_SPLIT_BRAIN(mirror=status["name"]).remedy
    if status.get("barred"):
        return "Fix that on this node. Then the other one brings this replica up to date"
    if not status["half_synced"] or (status["peer"]["connected"] and status["peer"]["primary"]):
        return ""
    mixture = ", though the files here are a mixture of old and new"
    accept, loss = ("stale", "") if status.get("has_snapshot") else ("inconsistent", mixture)
    last = f"run {promote_command(status['name'], accept)}{loss}"
    if status["peer"]["connected"]:
        return f"See on the other node why it does not serve. Only if you give up its replica, {last}"
    return f"Start the other node: this replica waits for it. Only if that node is lost for good, {last}"
