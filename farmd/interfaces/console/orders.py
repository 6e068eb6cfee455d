# SPDX-License-Identifier: Apache-2.0
"""How an order and its consent stand in a link or a form. Pure.

`NAME=TEXT` is a text, and `NAME:=JSON` any other value, as in HTTPie. So the console need not know any change's fields.
A plain `node` is the node that answers; an order's own field of that name is written `node:="node3"`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode

from farmd.base.findings.catalogue.orders import NOT_JSON_IN_ORDER, SECRET_IN_URL
from farmd.base.findings.orders import SECRET_FIELDS, ChangeOrder
from farmd.model.plans import Consent

_TICK = "accept."
_OF_THE_PAGE = frozenset(("node", "plan", "later", "at", "anyway", "shown"))
"""The fields of a form that are no part of its order."""


def read_order(change: str, query: Mapping[str, str], form: Mapping[str, str]) -> ChangeOrder:
    """Return the order for `change` in a page's `query` and `form`, of which the form counts more. Raises FarmError."""
    in_query = _order_fields(query)
    if secrets := SECRET_FIELDS.intersection(in_query):
        raise SECRET_IN_URL.error(name=min(secrets))
    return ChangeOrder(change, in_query | _order_fields(form), form.get("node", query.get("node", "")))


def _order_fields(given: Mapping[str, str]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, text in given.items():
        if name.endswith(":"):
            fields[name[:-1]] = _json_value(name[:-1], text)
        elif name not in _OF_THE_PAGE and not name.startswith(_TICK):
            fields[name] = text
    return fields


def _json_value(name: str, text: str) -> Any:
    try:
        value = json.loads(text)
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode()  # Python reads more than JSON has.
    except (ValueError, RecursionError) as error:
        raise NOT_JSON_IN_ORDER.error(name=name) from error
    return value


def read_consent(form: Mapping[str, str]) -> Consent:
    """Return the consent in `form`: a yes to the plan whose ident it has, and the codes that are ticked."""
    ident = form.get("plan", "")
    return Consent(yes=True, accept=ticked_codes(form), plan=ident) if ident else Consent()


def ticked_codes(form: Mapping[str, str]) -> tuple[str, ...]:
    """Return the codes of the risks that are ticked in `form`."""
    return tuple(name.removeprefix(_TICK) for name in form if name.startswith(_TICK))


def fingerprint(order: ChangeOrder) -> str:
    """Return a short text that differs for different orders."""
    text = json.dumps([order.change, order.fields, order.node], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def fields_of(order: ChangeOrder) -> dict[str, str]:
    """Return the hidden fields of a form that `read_order` turns into `order`. JSON keeps its line ends as they are."""
    return {f"{name}:": json.dumps(value) for name, value in order.fields.items()} | {"node": order.node}


def order_href(change: str, via: str = "", /, **fields: object) -> str:
    """Return the URL of the page for `change` with these `fields`. The node `via` is to answer."""
    query = {}
    for name, value in fields.items():
        if isinstance(value, str) and name not in _OF_THE_PAGE:
            query[name] = value
        else:
            query[f"{name}:"] = json.dumps(value)
    query |= {"node": via} if via else {}
    return f"/order/{change}" + (f"?{urlencode(query, safe=':', quote_via=quote)}" if query else "")
