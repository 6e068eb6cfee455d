# SPDX-License-Identifier: Apache-2.0
"""Why a command about a module or a mirror is refused by farmd."""

from farmd.base.errors import BadRequest, FarmError, NotFound, TimedOut
from farmd.base.findings.finding import refusal

NO_SUCH_MODULE = refusal(
    "no-such-module", "module {module}", "there is no such module", "Modules on this node: {known}", raises=NotFound
)
MODULE_IS_ELSEWHERE = NO_SUCH_MODULE.variant(
    text="it is on {nodes}, not on {me}",
    remedy="Run the command on one of them. `farmctl status` shows which one runs it",
)
NO_SUCH_MODULE_COMMAND = refusal(
    "no-such-command", "command {verb}", "there is no such command for modules", "Use one of {known:,}", raises=NotFound
)
NO_SUCH_MIRROR_COMMAND = NO_SUCH_MODULE_COMMAND.variant(
    about="{verb}", text="there is no such command", remedy="The commands are {known:,}", raises=BadRequest
)
MODULE_NOT_APPLIED = refusal(
    "module-not-applied",
    "module {module}",
    "it is not in force: other nodes have a different version of it",
    "Run `farmctl apply` first",
    runbook="config-stuck#a-change-is-stuck",
)
NOT_A_MIRROR_MODULE = refusal(
    "not-a-mirror-module",
    "module {module}",
    "it is not of mode mirror, so no other node has its data",
    "See `farmctl status --verbose`",
)
MODULE_IS_STOPPED = refusal(
    "module-is-stopped", "module {module}", "it is stopped on {me}", "Run `farmctl module start {module}` there"
)
SWITCHOVER_NOT_PRIMARY = refusal(
    "switchover-not-primary",
    "module {module}",
    "it is not primary on {me}",
    "Run `switchover` on {peer}",
    runbook="switchover-refused",
)
SWITCHOVER_STANDBY_AWAY = refusal(
    "switchover-standby-away",
    "module {module}",
    "{peer} is not in the cluster, or its mirror does not answer",
    "The module stays here. Start {peer}, or see `farmctl status` there if it runs",
    runbook="switchover-refused",
)
SWITCHOVER_NOT_IN_SYNC = refusal(
    "switchover-not-in-sync",
    "module {module}",
    "{peer} still lacks some data",
    "Wait until both replicas are in sync",
    runbook="switchover-refused",
)
SWITCHOVER_STANDBY_DRAINED = refusal(
    "switchover-standby-drained",
    "module {module}",
    "{peer} is drained, so the module would come back at once",
    "Run `farmctl undrain {peer}` first",
    runbook="switchover-refused",
)
SWITCHOVER_STANDBY_STOPPED = refusal(
    "switchover-standby-stopped",
    "module {module}",
    "it is stopped on {peer}, or that node lacks farmd or the newest release, or clients cannot reach it",
    "Run `farmctl --node {peer} module start {module}` first, or do what `farmctl status` says",
    runbook="switchover-refused",
)
SWITCHOVER_FIREWALL = refusal(
    "switchover-firewall",
    "module {module}",
    "{cause}",
    "The module stays here. {remedy}. `farmctl module stop {module}` moves it without this check, but clients may "
    "then get no answer",
    runbook="switchover-refused",
)
SWITCHOVER_MIRROR_PORT = SWITCHOVER_FIREWALL.variant(
    text="{peer} does not reach the mirror's port {place}, so only one replica would stay up to date",
    remedy="The module stays here. Open that port in both nodes' firewalls",
)
SWITCHOVER_CANNOT_START = refusal(
    "switchover-cannot-start",
    "module {module}",
    "it could not start on {peer}: {cause}",
    "The module stays here. Fix that on {peer}, then hand it over again. `farmctl module stop {module}` moves it "
    "without this check, but clients may then get no answer",
    runbook="switchover-refused",
)
MIRROR_UNREACHABLE = refusal(
    "mirror-unreachable",
    "module {module}",
    "its mirror cannot be asked: {cause}",
    "See `farmctl status --verbose`",
    runbook="no-primary",
)
MIRROR_DOES_NOT_ANSWER = MIRROR_UNREACHABLE.variant(text="its mirror does not answer", remedy="Wait for the next check")
PROMOTION_WITHOUT_LEASE = refusal(
    "peer-may-serve",
    "module {module}",
    "this node has no lease: it serves nobody, and {peer} may serve",
    "First do what `farmctl status` says about that",
    runbook="no-primary",
)
PROMOTION_WITHOUT_TIEBREAKER = PROMOTION_WITHOUT_LEASE.variant(text="its tiebreaker cannot be asked: {cause}")
PROMOTION_BESIDE_SILENT_PEER = PROMOTION_WITHOUT_LEASE.variant(
    text="{peer} does not answer this node, but it is in the cluster and has the module's clients",
    remedy="Fix the network between the two nodes, or switch {peer} off",
)
PEER_IS_PRIMARY = refusal(
    "peer-is-primary",
    "module {module}",
    "it runs on {peer}, and must not run on both nodes",
    "To move it here, wait until the replicas are in sync, and run `farmctl switchover {module}` there. If they do not "
    "connect, open the mirror's port in the firewalls. Only to give up the data of {peer}, first run `farmctl --node "
    "{peer} module stop {module}`",
    runbook="no-primary",
)
INVALID_STANDBY = refusal("invalid-standby", "--with {other}", "{cause}", "{remedy}", raises=BadRequest)
IMAGE_TOO_LARGE = refusal(
    "image-does-not-fit",
    "--image {image}",
    "the file system of {directory} cannot hold such a file ({cause})",
    "Choose a smaller size",
)
IMAGE_TOO_SMALL = IMAGE_TOO_LARGE.variant(
    text="the data take {used} already, and need at least {least_mb}M to work in",
    remedy="Choose a size that the data will never reach: an image does not grow",
)
NO_ROOM_FOR_IMAGE = IMAGE_TOO_LARGE.variant(
    text="the data need {needed} more while they are copied into it, and {free} are free",
    remedy="Make room on their disk",
)
MIRROR_PORT_CLOSED = refusal(
    "mirror-port-closed",
    "TCP {ports:,}",
    "this node cannot reach it, and the mirror needs it",
    "Open the port between the cluster's nodes, there and in this node's firewall; nothing was changed",
    runbook="replicas-differ#a-resync-is-stuck",
)
NOT_A_STANDBY = refusal(
    "not-a-standby",
    "module {module}",
    "it is {state} on this node, and only a standby can be tried on a clone",
    "See `farmctl status --verbose`",
    runbook="test-failover",
)
STANDBY_TEST_RUNNING = refusal(
    "standby-test-running",
    "module {module}",
    "its standby is being tried now",
    "Wait for the end: see `farmctl events`",
)
NO_SUCH_MIRROR = refusal(
    "no-such-mirror", "mirror {mirror}", "this node has no such mirror", "{remedy}", raises=NotFound
)
MIRROR_TIMED_OUT = refusal(
    "mirror-timed-out",
    "mirror {mirror}",
    "{cause}",
    "Try again; if this persists, see `journalctl -u farm-mirror@{mirror}`",
    runbook="disk#a-failed-disk",
    raises=TimedOut,
)
MIRROR_NOT_READY = MIRROR_TIMED_OUT.variant(
    text="it is not ready after {within_s:g} s", remedy="See `farmctl status {mirror}`"
)
MIRROR_HAS_MODULE = refusal(
    "mirror-has-module", "mirror {mirror}", "it belongs to a module", "Run `farmctl node promote {mirror}` instead"
)
MIRROR_NOT_REMOVED = refusal(
    "mirror-not-removed",
    "mirror {mirror}",
    "it was not removed: {cause}",
    "See `journalctl -u farm-mirror-removal@{mirror}.service`",
    raises=FarmError,
)
