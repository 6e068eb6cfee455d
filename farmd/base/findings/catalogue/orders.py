# SPDX-License-Identifier: Apache-2.0
"""What is wrong with an order that the console or the scheduler is to pass on."""

from __future__ import annotations

from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.api import PEER_TOO_OLD, VALUE_MISSING, WRONG_TYPE
from farmd.base.findings.finding import refusal

NO_SUCH_CHANGE = refusal(
    "no-such-change",
    "{change}",
    "no change of this name can be ordered here",
    "Begin at the page of the node or the module",
    runbook="change-config#read-the-plan-and-agree-to-it",
    raises=NotFound,
)
ORDER_INCOMPLETE = VALUE_MISSING.variant(
    about="{change}", text="the order does not name its {name}", remedy="Begin at the page of the node or the module"
)
NOT_A_NAME_IN_ORDER = WRONG_TYPE.variant(text="{text} is not a name", remedy="Give a name without a slash")
NOT_JSON_IN_ORDER = WRONG_TYPE.variant(
    text="it is no number, and no other JSON value", remedy="Correct it, and send it again"
)
SECRET_IN_URL = WRONG_TYPE.variant(
    text="a secret must not stand in the address of a page, which browsers and proxies keep",
    remedy="Choose another secret, and type it into the form",
)
NOT_FOR_LATER = WRONG_TYPE.variant(
    about="{change}", text="this change cannot be planned for later", remedy="Make it now"
)
NODE_HAS_NO_PLANS = PEER_TOO_OLD.variant(
    text="farmd there is too old to show the plan of this change, so nothing was done",
    remedy="Use the console of {node} itself, or give it the version of {me} with `farmctl upgrade`",
)
