# SPDX-License-Identifier: Apache-2.0
"""The console's one way to a change: ask farmd for the plan, and send the same order with the person's consent.

farmd makes all checks, also that of the consent.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.consent import PLAN_STALE
from farmd.base.findings.orders import ChangeOrder
from farmd.base.net.codec import from_json
from farmd.client import Answer
from farmd.interfaces.console.orders import fingerprint, read_consent, ticked_codes
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.visit import Visit
from farmd.model.plans import ChangePlan


@dataclass(frozen=True, slots=True)
class Offer:
    """An order in a form, with farmd's plan, its refusal, or both."""

    order: ChangeOrder
    plan: ChangePlan | None = None
    failure: FarmError | None = None
    ticked: tuple[str, ...] = ()
    """The codes that the person has ticked."""
    at: str | None = None
    """The time of day, once the person has asked for later."""

    @property
    def shown(self) -> str:
        """The fingerprint of the order, by which the form that comes back is compared."""
        return fingerprint(self.order)


async def offer_of(visit: Visit, seen: Seen, order: ChangeOrder) -> Offer:
    """Ask farmd for the plan of `order`. That changes nothing."""
    try:
        answer = await visit.command(*_at(seen, order).plan_call())
    except FarmError as error:
        return Offer(order, failure=order.explained(error, seen.asked))
    return Offer(order, from_json(ChangePlan, answer.data))


async def submit(visit: Visit, seen: Seen, order: ChangeOrder, form: Mapping[str, str]) -> Offer | Answer[Any]:
    """Send `order` if `form` agrees to its plan, and return farmd's answer. Else return what the form is to show."""
    # Who has typed on since the plan was shown has not seen the plan of this order.
    if not form.get("plan") or form.get("shown", fingerprint(order)) != fingerprint(order):
        return await offer_again(visit, seen, order, form)
    try:
        return await send(visit, seen, order, form)
    except FarmError as error:
        return await offer_again(visit, seen, order, form, error)


async def offer_again(
    visit: Visit, seen: Seen, order: ChangeOrder, form: Mapping[str, str], failure: FarmError | None = None
) -> Offer:
    """Return the offer for a `form` that comes back, perhaps after a `failure`, with its ticks and its time.

    The ticks for a stale plan are dropped: the same code may now stand for other data.
    """
    offer = await offer_of(visit, seen, order)
    ticked = () if failure is not None and PLAN_STALE.matches(failure) else ticked_codes(form)
    at = form.get("at", "") if "later" in form else None
    return replace(offer, failure=failure or offer.failure, ticked=ticked, at=at)


async def override_for(
    visit: Visit, seen: Seen, offer: Offer, overrides: tuple[tuple[str, ...], ...]
) -> tuple[str, ...]:
    """Return the first of `overrides`, each some options such as `force`, with which farmd plans a refused order."""
    if offer.plan is not None or not isinstance(offer.failure, Refused):
        return ()
    for options in overrides:
        with suppress(FarmError):
            await visit.command(*_at(seen, offer.order.with_fields(dict.fromkeys(options, True))).plan_call())
            return options
    return ()


async def send(visit: Visit, seen: Seen, order: ChangeOrder, form: Mapping[str, str]) -> Answer[Any]:
    """Send `order` with the consent in `form`, now or for the time that it names. Raises FarmError."""
    order = _at(seen, order)
    if "later" in form:
        fields = {"at": form.get("at", ""), "change": order.change, "order": dict(order.fields), "node": order.node}
        order = ChangeOrder("schedule", fields)
    return await visit.command(*order.run_call(read_consent(form)))


def _at(seen: Seen, order: ChangeOrder) -> ChangeOrder:
    """Return `order` without a node if that is the console's own, which needs no forwarding."""
    return replace(order, node="") if order.node == seen.asked else order
