# SPDX-License-Identifier: Apache-2.0
"""Why the mirror protocol refuses to change a node's role."""

from farmd.base.findings.finding import refusal

ARBITER_IS_NEW = refusal(
    "arbiter-disagrees",
    "promote",
    "the tiebreaker knows nothing of this mirror yet, as after a change of the store",
    "Promote the node that was primary last. Only if that is this node, or {peer} is lost for good, promote this node",
    runbook="no-primary#a-stale-replica",
)
ARBITER_IS_BEHIND = ARBITER_IS_NEW.variant(
    text="this replica has generation {generation}, the tiebreaker only knows {registered}: "
    "its primary record was restored from "
    "an older state, or belongs to another mirror",
    remedy="Find out why. Only if this replica is the right one, promote this node",
)
ARBITER_REMEMBERS = ARBITER_IS_NEW.variant(
    text="both replicas are new or were given up, but the tiebreaker remembers generation {registered}",
    remedy="To keep all of this node's files, and overwrite those of {peer}, promote this node",
)
REPLICA_STALE = refusal(
    "replica-stale",
    "promote",
    "this replica is stale: it has generation {generation}, the mirror's data is at {registered}, begun by node "
    "{holder}. Whatever was acknowledged since {generation} would be lost",
    "{remedy}",
    runbook="no-primary#a-stale-replica",
)
REPLICA_RESTORED = refusal(
    "replica-restored",
    "promote",
    "this replica was restored to an earlier moment. What {peer} has stored since then would be lost",
    "{remedy}. {back}",
    runbook="no-primary#a-node-was-restored-from-a-snapshot",
)
REPLICA_OLDER_THAN_REGISTER = REPLICA_RESTORED.variant(
    text="this replica was restored to an earlier moment: the primary record remembers later writes",
    remedy="{remedy}. If it lacks those writes too, put this node's newer disk back. To go on without them, "
    "{has_module:?run `farmctl recover`, or }promote this node",
)
REPLICA_UNCONFIRMED = refusal(
    "replica-unconfirmed",
    "promote",
    "this server has not heard from {peer} since it booted. Only {peer} can tell whether this replica is current, or "
    "was restored from a snapshot",
    "Start {peer}: the module then starts by itself. Only if it stays down, run `farmctl recover`, or promote this "
    "node",
    runbook="no-primary#a-node-was-restored-from-a-snapshot",
)
BLANK_PEER_MAY_HAVE_SERVED = refusal(
    "peer-may-have-served",
    "promote",
    "{peer} was set up from scratch or gave up its replica, and may have served without this node before that",
    "{remedy}",
    runbook="no-primary#a-stale-replica",
)
PEER_MAY_HAVE_SERVED = BLANK_PEER_MAY_HAVE_SERVED.variant(
    text="{peer} may have served without this node, and has not been heard since. What it acknowledged then would be "
    "lost",
    remedy="Start {peer}, and try again when it is connected. Only if it did not serve, or is lost for good, promote "
    "this node now",
)
REPLICA_HALF_SYNCED = refusal(
    "replica-half-synced",
    "promote",
    "this replica is half-synced: {why}, so its files may be a mixture of old and new{kept}",
    "{remedy}",
    runbook="no-primary#a-stale-replica",
)
PEER_HALF_SYNCED = REPLICA_HALF_SYNCED.variant(
    text="the replica of {peer} is half-synced, so its files may be a mixture of old and new",
    remedy="{remedy}. If they are missing or damaged, see the status of {peer}",
)
REPLICA_DIFFERS = refusal(
    "replica-failed-verify",
    "promote",
    "the last verify found that this replica differs from that of {peer}, which was primary. Files here may be "
    "damaged, and this replica may also be stale",
    "farmd cannot know which replica is right: look at both. Promote the node with the right one, and run "
    "`farmctl mirror resync {mirror}` there. Only if this replica is the right one, or {peer} is lost for good, "
    "promote "
    "this node",
    runbook="replicas-differ#files-differ",
)
PEER_HAS_UNMIRRORED_WRITES = refusal(
    "peer-has-unmirrored-writes",
    "promote",
    "{cause}. All that they wrote on {peer} would be lost, such as a database's commits",
    "{remedy}. Only if you give up those writes, promote this node",
    runbook="replicas-differ#unguarded-writes",
)
BOTH_REPLICAS_NEW = refusal(
    "replica-is-new",
    "promote",
    "nobody has said yet which node has the right files: both replicas are new, or were given up",
    "Promote the node with the right files, which the other node then copies",
    runbook="no-primary",
)
REPLICA_IS_NEW = BOTH_REPLICAS_NEW.variant(
    text="this replica is new or was given up, so its files do not count",
    remedy="If {peer} has the right files, promote it. Only if the files here are right, promote this node",
)
GIVEN_UP_HALF_SYNCED = REPLICA_HALF_SYNCED.variant(
    text="this replica was half-synced when it was given up, so its files may be a mixture of old and new{kept}",
    remedy="The files of {peer} may be whole: `status` there says how to keep them. Only if they are not, or {peer} is "
    "lost for good, promote this node",
)
PEER_HAS_DATA = BOTH_REPLICAS_NEW.variant(
    text="this replica is new or was given up, and {peer} has the mirror's data",
    remedy="{first_step}. As primary it overwrites this node's files. To keep them and overwrite those of {peer} "
    "instead, first run `farmctl mirror resync {mirror} --give-up` on {peer}.",
)
MIRROR_HAS_CONTENT = refusal(
    "mirror-has-content",
    "promote",
    "the mirror has content: this replica's generation is {generation}",
    "Leave out `--accept first`: it is only for a new mirror.",
)
PEER_IS_PRIMARY = refusal("mirror-has-primary", "promote", "{peer} is primary", "{remedy}")
PEER_MAY_BE_PRIMARY = refusal(
    "peer-may-be-primary",
    "promote",
    "{peer} does not answer, and without a tiebreaker nobody knows whether it is primary. If it is, both nodes take "
    "writes, and what it wrote alone is missing here",
    "Start {peer}, or mend the network. Only if you have made sure that it is switched off, promote this node",
    runbook="no-primary",
)
PEER_STAYS_PRIMARY = PEER_MAY_BE_PRIMARY.variant(
    text="{peer} is primary, and without a tiebreaker it would stay so",
    remedy="Demote {peer} first. Only if both nodes are to take writes, promote this node",
)
PROMOTION_DISK_HANGS = refusal(
    "promotion-disk-hangs",
    "promote",
    "this node's disk hangs",
    "See `dmesg`, and {repair}.",
    runbook="disk#a-failed-disk",
)
SUCCESSOR_AWAITS_ARBITER = refusal(
    "switchover-unfinished",
    "promote",
    "{peer} was told to take over, and waits for the tiebreaker",
    "Make sure that the tiebreaker answers: until then neither node can be promoted.",
    runbook="no-primary",
)
SUCCESSOR_SILENT = SUCCESSOR_AWAITS_ARBITER.variant(
    text="{peer} was told to take over, and has not answered yet",
    remedy="Wait a moment. If no answer comes, stop {peer}, and try again. Only if you give up what programs may have "
    "written there, promote this node now",
)
SUCCESSOR_LOST = SUCCESSOR_AWAITS_ARBITER.variant(
    about="swap",
    text="{peer} was lost before it could take over; nobody is primary now",
    remedy="Promote this node again, or its peer when that is back.",
)
REPLICAS_DIVERGED = refusal(
    "replicas-diverged",
    "{command}",
    "split brain: this node has {history}; {peer} has {peer_history}",
    "Choose the side to give up. Demote it if it is primary, then run `farmctl mirror resync {mirror} --give-up` "
    "there: its changes are lost.",
    runbook="no-primary#split-brain",
)
MODULE_REPLICAS_DIVERGED = REPLICAS_DIVERGED.variant(remedy="`farmctl status` names the steps for its module.")
WRONG_ROLE = refusal("wrong-mirror-role", "{command}", "this node is {role}", "{remedy}")
