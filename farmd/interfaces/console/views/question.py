# SPDX-License-Identifier: Apache-2.0
"""The console's words around farmd's plan of a change, and the picture of the nodes before and after. Pure.

A change that is not named here has a page all the same, with the words of its plan.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from urllib.parse import quote

from farmd.base.findings.orders import SECRET_FIELDS, ChangeOrder
from farmd.interfaces.console.seen import Seen, group_share
from farmd.interfaces.console.texts import TEXTS, say
from farmd.interfaces.console.views.board import Tile, services, tiles
from farmd.interfaces.console.views.overview import node_href
from farmd.interfaces.console.views.replicas import replica_pair, replica_pairs
from farmd.model.answers import PredictionData
from farmd.model.cluster.nodes import MAX_WEIGHT, MemberChange
from farmd.status.diagnosis.outcomes import takes_over

_VARIANTS = {
    "undrain": ("alone",),
    "drill": ("standby",),
    "maintenance": ("on",),
    "mirror-verify": ("repair",),
    "configure": ("revision", "third_vote"),
}
"""The fields with which a change has other words: `[order]` in texts.toml has them as `CHANGE_FIELD`."""
_IN_EACH_PLAN = ("member", "module", "name", "user", "node", "weight", "based_on", "third_vote", "on")
"""The fields that the plan, or the page's own field, shows anyway."""
_FORCE = (("force",),)


@dataclass(frozen=True, slots=True)
class OrderField:
    """A field of the order that the person types. With `most` it is a number up to that limit."""

    name: str
    label: str
    value: object
    most: int | None = None


@dataclass(frozen=True, slots=True)
class Preview:
    """A change of a node whose effect farmd is asked to predict. `own` replaces the cell of that node afterwards."""

    node: str
    change: MemberChange
    weight: int = 0
    own: Tile | None = None

    @property
    def path(self) -> str:
        """The API path that returns this prediction."""
        return f"/v1/members/{quote(self.node, safe='')}/prediction?after={self.change}&weight={self.weight}"


@dataclass(frozen=True, slots=True)
class OrderQuestion:
    """The words and the picture of an order's page. `label` is that of its button."""

    title: str
    detail: str
    label: str
    remarks: tuple[str, ...] = ()
    now: tuple[Tile, ...] = ()
    then: tuple[Tile, ...] = ()
    preview: Preview | None = None
    """If given, `now` and `then` come from farmd's prediction: see `with_prediction`."""


def question_of(seen: Seen, order: ChangeOrder, what: str) -> OrderQuestion:
    """Return the words and the picture for `order`. `what` is that of its plan; "" if farmd has made none."""
    given = order.fields
    variants = [name for name in _VARIANTS.get(order.change, ()) if given.get(name, False) is not False]
    node = str(given.get("member") or given.get("node") or order.node or seen.asked)
    module = str(given.get("module") or given.get("name") or "")
    if order.change in ("promote", "mirror-promote") and (replicas := replica_pair(seen, module)) and replicas.is_new:
        variants.append("first")
    key = "_".join((f"order.{order.change}", *variants[:1]))
    values = {**given, "node": node, "module": module}

    def text(name: str, default: str) -> str:
        try:
            return TEXTS[name].format_map(values)
        except KeyError:
            return default

    title = text(f"{key}_title", f"{what}?" if what else order.change)
    question = OrderQuestion(title, text(f"{key}_detail", ""), text(key, say("command.go")))
    if order.change in ("switchover", "mirror-switchover"):
        now, then = _switchover_picture(seen, module, node)
        return replace(question, now=now, then=then)
    remarks = tuple(_drain_remarks(seen, node)) if order.change == "drain" else ()
    return replace(question, remarks=remarks, preview=_preview(order, node))


def field_of(seen: Seen, order: ChangeOrder) -> OrderField | None:
    """Return the field that the page of `order` asks for, with the order's value or else the present one."""
    if order.change == "weight":
        member = seen.member(str(order.fields.get("member")))
        weight = max((part["weight"] for part in member["groups"]), default=100) if member else 100
        return OrderField("weight", say("command.weight_label"), order.fields.get("weight", weight), MAX_WEIGHT)
    if order.change == "configure" and "third_vote" in order.fields:
        return OrderField("third_vote", say("command.third_label"), order.fields["third_vote"])
    return None


def options_of(order: ChangeOrder) -> str:
    """Return the fields of `order` beside its subject, one a line and without secrets.

    Anybody can write a link, and a plan need not repeat each field, such as a command's text.
    """
    return "\n".join(
        f"{name} = {'...' if name in SECRET_FIELDS else json.dumps(value, ensure_ascii=False)}"
        for name, value in order.fields.items()
        if name not in _IN_EACH_PLAN
    )


def overrides_of(order: ChangeOrder) -> tuple[tuple[str, ...], ...]:
    """Return the options that "Do it anyway" may add to `order`, the mildest first."""
    return (*_FORCE, ("alone",), ("force", "alone")) if order.change == "remove-node" else _FORCE


def back_of(seen: Seen, order: ChangeOrder) -> str:
    """Return the page that shows what `order` is about."""
    if order.change in ("configure", "notify-test"):
        return "/" if "third_vote" in order.fields else "/configuration"
    if order.change == "upgrade-uploaded":
        return "/upgrade"
    if "user" in order.fields:
        return "/users"
    if member := seen.member(str(order.fields.get("member"))):
        return node_href(member["name"])
    name = order.fields.get("module") or order.fields.get("name")
    return next((service.href for service in services(seen) if service.name == name), "/")


def _preview(order: ChangeOrder, node: str) -> Preview | None:
    match order.change, order.fields:
        case "drain", _:
            return Preview(node, MemberChange.DRAIN, own=Tile("busy", say("state.drains")))
        case "undrain", fields if not fields.get("alone"):
            return Preview(node, MemberChange.UNDRAIN)
        case "weight", {"weight": int(weight)}:
            return Preview(node, MemberChange.WEIGHT, weight)
        case "remove-node", _:
            return Preview(node, MemberChange.FAILURE, own=Tile("", say("command.out")))
    return None


def _drain_remarks(seen: Seen, node: str) -> Iterator[str]:
    """Yield whether `node` may be switched off after its drain, and what becomes of its mirrors."""
    member = seen.member(node)
    if only := [pair.name for pair in replica_pairs(seen) if pair.primary == node and not pair.in_sync]:
        yield say("command.drain_only_replica", modules=", ".join(only))
    elif member is not None:
        yield say("command.drain_then_off" if seen.may_lose_one or not member["voter"] else "nodepage.leave_on_detail")
    for replicas in replica_pairs(seen):
        other = next((name for name in replicas.reports if name != node), "")
        if replicas.in_sync and other and node in replicas.reports:
            if replicas.primary == node and not takes_over(seen.module(replicas.name, other)):
                yield say("command.drain_stays", module=replicas.name)
                continue
            if replicas.primary == node:
                yield say("command.drain_moves", module=replicas.name, node=other)
            yield say("command.drain_alone", module=replicas.name, node=node)


def _switchover_picture(seen: Seen, name: str, node: str) -> tuple[tuple[Tile, ...], tuple[Tile, ...]]:
    """Return the nodes' cells for the service `name` before and after `node` swaps roles with the standby.

    Both are empty if no standby is ready.
    """
    now = next((tiles(seen, service) for service in services(seen) if service.name == name), {})
    ready = next((other for other, tile in now.items() if tile.state == "ready"), None)
    if ready is None or ready == node or node not in now:
        return (), ()
    then = now | {node: now[ready], ready: now[node]}
    return tuple(now.values()), tuple(then.values())


def with_prediction(seen: Seen, asked: OrderQuestion, preview: Preview, predicted: PredictionData) -> OrderQuestion:
    """Return the question `asked` with each node's share of the first group's clients, before and after.

    The shares afterwards come from farmd's prediction `predicted`; `preview` may replace the changed node's cell.
    """
    group = next((group for group in seen.status["groups"] if seen.rules(group)), "")
    now = {member["name"]: part["effective_weight"] for member in seen.living if (part := group_share(member, group))}
    after = zip(seen.nodes, _shares(seen, predicted["weights"].get(group, {})), strict=True)
    then = tuple(preview.own if preview.own and member["name"] == preview.node else tile for member, tile in after)
    return replace(asked, now=_shares(seen, now), then=then)


def _shares(seen: Seen, weights: Mapping[str, int]) -> tuple[Tile, ...]:
    node_weights, whole = (weights.get(member["name"]) for member in seen.nodes), sum(weights.values())
    return tuple(
        Tile("serves", f"{100 * weight / whole:.0f} %") if weight else Tile("", say("state.no_clients"))
        for weight in node_weights
    )
