# SPDX-License-Identifier: Apache-2.0
"""Refusals of the import from keepalived, and of the take-over of its VIPs."""

from farmd.base.errors import BadRequest, FarmError
from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.catalogue.operations import REVISION_LATE
from farmd.base.findings.finding import refusal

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
DIRECTORS_NOT_SWITCHED = KEEPALIVED_NOT_SWITCHED.variant(
    about="keepalived on the directors", remedy="See `farmctl help from-keepalived`"
)
TAKE_OVER_LOSES = refusal(
    "take-over-loses-service",
    "{services}",
    "answered under keepalived, but not under farmd",
    "See whether a script stops it, or it needs the VIP on an interface. If no client needs it, add --ignore-port",
    raises=FarmError,
)
SURVEY_MALFORMED = WRONG_TYPE.variant(
    about="vips or services",
    text="there are too many, or one cannot be read",
    remedy='Give up to {vips} addresses, and up to {services} services such as "192.0.2.1 80/tcp"',
)
NOT_A_REAL_SERVER = FILE_OF_NO_NODE.variant(
    about="--real-server {value}",
    text="it is not a node and an IP address",
    remedy="Write NODE=ADDRESS, with one of these nodes: {nodes}",
)

# ---- the rehearsal of a failover ----

REHEARSAL_UNREADY = refusal(
    "rehearsal-refused",
    "module {module}",
    "it has no owner, or no standby that could take it over",
    "Nothing was moved. See `farmctl status {module} --node all`",
    runbook=_PAGE,
)
NOTHING_TO_REHEARSE = REHEARSAL_UNREADY.variant(
    about="rehearsal",
    text="the cluster has no floating VIP of this import",
    remedy="Run `farmctl import take-over` first. To try a cluster, run `farmctl drain`",
)
REHEARSAL_LOSES = refusal(
    "rehearsal-failed",
    "{services}",
    "no answer after the move to {nodes}",
    "farmd has each VIP on its former node. Repair the service or the firewall, and run `farmctl import rehearse`",
    runbook=_PAGE,
    raises=FarmError,
)
REHEARSAL_STUCK = REHEARSAL_LOSES.variant(
    about="module {module}",
    text="it did not move to {node}",
    remedy="See `farmctl status {module} --node all`, and whether a hook has stopped its service",
)
