# SPDX-License-Identifier: Apache-2.0
"""The route of a change: its handler makes the plan, and the route runs it once it has consent.

async def drain(self, member: str, *, force: bool = False) -> Prepared:
    check(...)  # Every refusal comes here, so that a plan is refused as its run would be.
    return Prepared(ChangePlan(f"Drain {member}", steps, risks), partial(self._drain, member))
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, cast

from starlette.requests import Request
from starlette.responses import Response

from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.catalogue.consent import RISK_NEEDS_ADMIN
from farmd.base.findings.consent import require_consent
from farmd.base.net.codec import to_json
from farmd.daemon.runtime.routes import ApiRoute, NoBody, body_from, read_fields
from farmd.model.changes import plan_path
from farmd.model.plans import ChangePlan, Consent, Needs
from farmd.model.runtime.callers import AccessRole


@dataclass(frozen=True, slots=True)
class Prepared:
    """A change that has passed its checks. Nothing has changed until `run` is called, which returns the answer."""

    plan: ChangePlan
    run: Callable[[], Awaitable[Mapping[str, Any] | Response]]
    trial: Callable[[], Awaitable[object]] | None = None
    """Slow checks that `run` makes itself before it changes anything. They are made here if the plan is only shown."""


@dataclass(frozen=True, slots=True)
class _ConsentFields:
    yes: bool = False
    accept: list[str] | None = None
    plan: str = ""


@dataclass(frozen=True, slots=True)
class ChangeRoute(ApiRoute):
    """A route of `farmd.model.changes`. The body may have the fields of `Consent` beside those of the handler.

    A parameter `consent` of the handler gets them.
    """

    answer: Callable[..., Awaitable[Prepared]]  # type: ignore[assignment]
    method: str = "POST"
    only_plans: bool = False

    @property
    def plan_route(self) -> ChangeRoute:
        """The route that takes the same request, and answers with its plan."""
        return replace(self, path=plan_path(self.path), kind="ChangePlan", is_command=False, only_plans=True)

    async def call(self, request: Request) -> Mapping[str, Any] | Response:
        """Plan the change that `request` asks for, check its consent, and run it."""
        shape = self.body or NoBody
        given = await read_fields(request, shape)
        consent = _take_consent(given)
        prepared = await self.answer(**self.arguments(request, body_from(given, shape), consent=consent))
        is_only_shown = self.only_plans or consent.lacks_yes(prepared.plan) or consent.lacking_codes(prepared.plan)
        if prepared.trial and is_only_shown:
            await prepared.trial()
        if self.only_plans:
            return cast(Mapping[str, Any], to_json(prepared.plan))
        require_consent(prepared.plan, consent)
        codes = [risk.code for risk in prepared.plan.risks if risk.needs is Needs.CODE]
        if codes and not request.state.caller.role.may(AccessRole.ADMIN):
            raise RISK_NEEDS_ADMIN.error(what=prepared.plan.what, codes=codes)
        return await prepared.run()


def _take_consent(given: dict[str, Any]) -> Consent:
    """Remove the fields of consent from the body `given`, and return them. `accept` is one code, or a list."""
    taken: dict[str, Any] = {name: given.pop(name) for name in ("yes", "accept", "plan") if name in given}
    if isinstance(taken.get("accept"), str):
        taken["accept"] = [taken["accept"]]
    fields = body_from(taken, _ConsentFields)
    if not all(isinstance(code, str) for code in fields.accept or ()):
        raise WRONG_TYPE.error(name="accept", value=repr(fields.accept), expected="list of texts")
    return Consent(fields.yes, tuple(filter(None, fields.accept or ())), fields.plan)
