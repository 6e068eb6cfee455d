# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about a libvirt guest that a module runs."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.findings.finding import error, refusal, warning

_GUIDE = "virtual-machine"

GUEST_UNPROTECTED = error(
    "guest-unprotected",
    "the guest of {module} would not fail over whole: {cause}",
    "{step}",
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
GUEST_FAILED = refusal(
    "guest-failed", "{domain}", "{doing} has failed: {cause}", "{step}", runbook=_GUIDE, raises=FarmError
)
