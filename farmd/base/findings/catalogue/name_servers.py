# SPDX-License-Identifier: Apache-2.0
"""Why a name server cannot become a module as it is set up."""

from farmd.base.errors import BadRequest
from farmd.base.findings.finding import refusal

NOT_AT_VIP = refusal(
    "name-server-not-at-vip",
    "{unit}",
    "it does not listen on {vip}, so no client would get an answer",
    "In its settings on each node, {setting}. Restart it, then add it",
    raises=BadRequest,
)
ANSWERS_FROM_OTHER_ADDRESS = NOT_AT_VIP.variant(
    text="it would answer UDP queries for {vip} from the node's own address, and clients drop such answers"
)
