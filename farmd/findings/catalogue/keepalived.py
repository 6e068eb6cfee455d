# SPDX-License-Identifier: Apache-2.0
"""Refusals of the import from keepalived, and of the take-over of its VIPs."""

from farmd.base.errors import BadRequest, FarmError
from farmd.findings.catalogue.operations import REVISION_LATE
from farmd.findings.finding import refusal

_PAGE = "from-keepalived"

FILE_OF_NO_NODE = refusal(
    "import-node-unknown",
    "{file}",
    "it is not clear which node has this file",
    "Name each file once as NODE=FILE, with one of these nodes: {nodes}",
    runbook=_PAGE,
    raises=BadRequest,
)
OUTPUT_EXISTS = refusal(
    "import-output-exists",
    "{path}",
    "it exists, with other content",
    "Add --force to overwrite it, or name another folder with --output",
    runbook=_PAGE,
)
NOT_AN_IMPORT = refusal(
    "import-missing",
    "{folder}",
    "it has no readable {file}",
    "Name the folder that `farmctl import keepalived` has written",
    runbook=_PAGE,
    raises=BadRequest,
)
LINES_ARE_LOST = refusal(
    "import-incomplete",
    "take-over",
    "what these lines do would end with keepalived: {places}",
    "Replace it as the import has advised, then add --force",
    runbook=_PAGE,
)
CANNOT_TAKE_OVER = refusal("take-over-refused", "take-over", "{cause}", "{remedy}", runbook=_PAGE)
GIVEN_BACK = refusal(
    "take-over-given-back",
    "take-over",
    "{cause}",
    "keepalived runs as before, and the modules are removed. {remedy}",
    runbook=_PAGE,
)
NOT_GIVEN_BACK = refusal(
    "take-over-stuck",
    "take-over",
    "{cause}; then the way back failed, too: {second}",
    "See `farmctl status`. Run this command again, or start keepalived on all nodes and remove the modules {modules}",
    runbook=_PAGE,
)

# ---- why a step fails; the two above repeat it ----

TAKE_OVER_UNSERVED = refusal(
    "take-over-unserved", "module {module}", "no node can run it: {cause}", "{remedy}", raises=FarmError
)
TAKE_OVER_REVISION_LATE = REVISION_LATE.variant(
    about="revision {number}", text="not all nodes have taken it", remedy="See `farmctl status`", raises=FarmError
)
KEEPALIVED_NOT_SWITCHED = refusal(
    "keepalived-not-switched",
    "keepalived on {node}",
    "it does not {verb}: {cause}",
    "If systemd does not run it, add --stop-command and --start-command",
    raises=FarmError,
)
KEEPALIVED_KEEPS_VIP = KEEPALIVED_NOT_SWITCHED.variant(text="it still has the VIP", remedy="Check --stop-command")
KEEPALIVED_LACKS_VIPS = KEEPALIVED_NOT_SWITCHED.variant(
    about="keepalived", text="it has started, but has not taken its VIPs, so farmd keeps them", remedy=""
)
