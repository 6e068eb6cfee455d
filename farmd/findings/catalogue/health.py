# SPDX-License-Identifier: Apache-2.0
"""The short reasons of `farmd.findings.verdict`. The status has a problem with the details of each."""

from farmd.base.errors import FarmError
from farmd.findings.finding import error


class Unhealthy(FarmError):
    """A command of farmctl worked, and found that the farm, this server or a mirror is not healthy."""

    code = "unhealthy"


_EVENTS = "See `farmctl events` for what happened"

MIRROR_UNUSABLE = error("mirror-unusable", "mirror {mirror}: {why}", _EVENTS, runbook="no-primary")
CLIENTS_UNSERVED = error("clients-unserved", "{why}", _EVENTS, runbook="some-clients-fail")
NO_VIEW = error("no-view", "the nodes have not agreed on who serves", _EVENTS, runbook="no-quorum")
NOT_LET_IN = NO_VIEW.variant(text="the other nodes have not let this node in yet")
NODE_NOT_UP = error("node-not-up", "{node} is {state}", _EVENTS, runbook="node-lost")
NODE_GONE = NODE_NOT_UP.variant(text="{node} has left the farm")
SELF_GONE = NODE_NOT_UP.variant(text="this server takes no clients until it is back in the farm")
SELF_WITHOUT_LEASE = NODE_NOT_UP.variant(text="this node has no lease", runbook="no-quorum")
NODE_UNAVAILABLE = error(
    "node-unavailable", "{peer} gets no new clients of group {group} ({why})", _EVENTS, runbook="module-restarts"
)
NODE_UNATTENDED = NODE_UNAVAILABLE.variant(
    text="farmd does not run on {peer}, which keeps the clients of group {group}"
)
NODES_UNAVAILABLE = NODE_UNAVAILABLE.variant(text="no server can serve all of group {group} ({why})")
NOBODY_SERVES = NODE_UNAVAILABLE.variant(text="nobody serves {module}", runbook="no-primary")
