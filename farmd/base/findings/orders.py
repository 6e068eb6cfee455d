# SPDX-License-Identifier: Apache-2.0
"""An order for any change of the table, as the console and the scheduler pass it on to farmd."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple
from urllib.parse import quote

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.orders import (
    NO_SUCH_CHANGE,
    NODE_HAS_NO_PLANS,
    NOT_A_NAME_IN_ORDER,
    ORDER_INCOMPLETE,
)
from farmd.model.changes import CHANGES, KnownChange, plan_path
from farmd.model.plans import Consent

SECRET_FIELDS = frozenset(("password", "key"))
"""The fields of orders that no URL and no file may hold."""
_NEVER_LATER = frozenset(("invite", "set-user", "schedule", "unschedule"))
"""Nobody would read the token in the answer, or the change is about the schedule itself."""


class ApiCall(NamedTuple):
    """One request to farmd's API."""

    method: str
    path: str
    body: dict[str, Any]


@dataclass(frozen=True, slots=True)
class ChangeOrder:
    """Asks for the change that has the name `change` in the table."""

    change: str
    fields: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """The parts of its path and the fields of its body. One may be a password."""
    node: str = ""
    """The node that is to plan and run it; "" for the node that is asked."""

    @property
    def row(self) -> KnownChange:
        """Its row of the table. Raises NotFound if there is none with a route."""
        row = CHANGES.get(self.change)
        if row is None or not row.path:
            raise NO_SUCH_CHANGE.error(change=self.change)
        return row

    @property
    def can_wait(self) -> bool:
        """Whether it may be stored, and run at a later time."""
        return self.change not in _NEVER_LATER and SECRET_FIELDS.isdisjoint(self.fields)

    def with_fields(self, fields: Mapping[str, Any]) -> ChangeOrder:
        """Return the order with further `fields`."""
        return replace(self, fields={**self.fields, **fields})

    def plan_call(self) -> ApiCall:
        """Return the request for the plan. Raises FarmError if the order is incomplete."""
        path, body = self._request()
        return ApiCall(self.row.method, self._at_node(plan_path(path)), body)

    def run_call(self, consent: Consent) -> ApiCall:
        """Return the request for the change itself. Raises FarmError if the order is incomplete."""
        path, body = self._request()
        return ApiCall(self.row.method, self._at_node(path), body | asdict(consent))

    def explained(self, error: FarmError, asked: str) -> FarmError:
        """Return the error to show if the node `asked` has answered the request for the plan with `error`."""
        if self.node not in ("", asked) and NO_SUCH_PATH.matches(error):
            return NODE_HAS_NO_PLANS.error(node=self.node, me=asked)
        return error

    def _request(self) -> tuple[str, dict[str, Any]]:
        for name, value in self.fields.items():
            # Else the path would be that of another route.
            if f"{{{name}}}" in self.row.path and (value == "" or "/" in str(value)):
                raise NOT_A_NAME_IN_ORDER.error(name=name, text=repr(value))
        try:
            path, body = self.row.request(self.fields)
        except KeyError as error:
            raise ORDER_INCOMPLETE.error(change=self.change, name=error.args[0]) from error
        # Consent comes from the person, never from an order, which may stand in a link.
        return path, {name: value for name, value in body.items() if name not in asdict(Consent())}

    def _at_node(self, path: str) -> str:
        return path.replace("/v1/", f"/v1/nodes/{quote(self.node, safe='')}/", 1) if self.node else path
