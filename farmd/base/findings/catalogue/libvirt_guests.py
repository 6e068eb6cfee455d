# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about a libvirt guest that a module runs."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import data_risk, error, refusal, warning

_GUIDE = "virtual-machine"

GUEST_UNPROTECTED = error(
    "guest-unprotected",
    "the guest of {module} would not fail over whole: {cause}",
    "{step}",
    runbook=_GUIDE,
    logged_as="module.unfit",
)
GUEST_RUNS_OTHERWISE = error(
    "guest-runs-otherwise",
    "after a failover the guest of {module} would lack a device: {cause}",
    "{step}",
    runbook=_GUIDE,
    logged_as="module.unfit",
)
"""It stops no switchover, which takes the running guest along as it is."""
GUEST_NOT_UNDERSTOOD = warning(
    "guest-not-understood",
    "farmd cannot tell whether the guest of {module} would fail over whole: {cause}",
    "{step}. Until then, test it with `farmctl module drill {module}`",
    runbook=_GUIDE,
)
GUEST_WRITES_OUTSIDE = data_risk(
    "guest-writes-outside",
    "the guest of {module} writes {path} ({what}), and its standby gets no copy",
    "Give it a path in the guest's folder. If the standby can do without, add it to `local` with "
    "`farmctl module edit {module}`",
    runbook=_GUIDE,
    logged_as="module.unfit",
)
STANDBY_CANNOT_RUN_GUEST = error(
    "standby-cannot-run-guest",
    "{node} could not run the guest of {module}: {cause}",
    "{step}",
    runbook=_GUIDE,
    logged_as="module.unfit",
)
GUEST_WOULD_REBOOT = warning(
    "guest-would-reboot",
    "a move may reboot the guest of {module}, because there is no room for its memory: {cause}",
    "{step}",
    runbook=_GUIDE,
)
GUEST_NOT_DEFINED = error(
    "guest-not-defined",
    "{node} cannot prepare for the guest of {module}: {cause}",
    "See libvirt's journal on {node}. farmd tries again every few seconds",
    runbook=_GUIDE,
    after_s=15.0,
)
GUEST_LEFT_OVER = warning(
    "guest-left-over",
    "the module {guest} is removed, but {node} still has its guest, with disks that may be stale: {cause}",
    "Do not start it there. farmd tries again every few seconds",
    runbook=_GUIDE,
)

NO_SUCH_GUEST = refusal(
    "no-such-guest",
    "{domain}",
    "libvirt on this node has no such guest",
    "Run the command on the guest's node. `virsh list --all` there shows the names",
    raises=NotFound,
)
GUEST_UNFIT = refusal(
    "guest-unfit", "{domain}", "it could not fail over as it is:{obstacles}", "Nothing has changed", runbook=_GUIDE
)
GUEST_USAGE = refusal("guest-usage", "{subject}", "{cause}", "{step}", runbook=_GUIDE, raises=BadRequest)
GUEST_ELSEWHERE = refusal(
    "guest-elsewhere",
    "module {module}",
    "it can be removed only on the node that runs its guest",
    "Nothing has changed. Run the command on {peer}, or switch it over to this node",
)
GUEST_CHANGED_BY_MOVE = refusal(
    "guest-changed-by-move",
    "module {module}",
    "it is on {peer} now, but its guest {change}",
    "See `farmctl --node {peer} status {module}`, and `farmctl logs {module}` on both nodes",
    runbook=_GUIDE,
    raises=FarmError,
)
GUEST_FAILED = refusal(
    "guest-failed", "{domain}", "{doing} has failed: {cause}", "{step}", runbook=_GUIDE, raises=FarmError
)
