# SPDX-License-Identifier: Apache-2.0
"""The confirmation pages of the console: each says what a command costs, and shows the nodes before and after. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import quote

from farmd.base.errors import FarmError
from farmd.compat.sentences import remedy_of
from farmd.console.seen import Seen, group_share
from farmd.console.texts import count, say
from farmd.console.views.board import Slab, services, slabs
from farmd.console.views.overview import node_href
from farmd.console.views.replicas import ReplicaPair, replica_pair, replica_pairs
from farmd.diagnosis.outcomes import takes_over
from farmd.findings.catalogue.console import (
    COMPARISON_NOT_IN_SYNC,
    NO_COMMAND_OF_BARE_MIRROR,
    NO_MODULE_ON_NODE,
    NO_PAGE_OF_NODE,
    NO_SUCH_CONSOLE_COMMAND,
    NOT_A_WEIGHT,
)
from farmd.findings.catalogue.operations import CONSOLE_CANNOT_REMOVE_ITSELF, MODULE_STILL_RUNS
from farmd.findings.finding import reworded
from farmd.model.answers import MemberData, PredictionData
from farmd.model.cluster.nodes import MAX_WEIGHT, SILENT, MemberChange, Role

_ON_ONE = ("start", "stop", "restart", "swap", "prim", "first", "pause", "resume", "boot-off", "boot-auto")
"""Commands about a module on one server."""
_ON_MIRROR: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "first": ("promote", {"accept": "first"}),
    "prim": ("promote", {}),
    "swap": ("swap", {"force": False}),
}
"""Commands about a mirror without a module, as the API has them."""
FOR_ADMINS = frozenset(
    (
        "alone",
        "third-vote",
        "remove-node",
        "remove-module",
        "remove-user",
        "rollback",
        "compare",
        "mend",
        "first",
        "prim",
    )
)
"""Commands that only administrators may give."""


@dataclass(frozen=True, slots=True)
class Call:
    """One request to farmd's API, as a part of a command."""

    method: str
    path: str
    body: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CommandField:
    """A value that the user types before a command. With `most` it is a number up to that limit."""

    name: str
    label: str
    value: str
    most: int | None = None
    node: str = ""
    """The server that it is for, if the page shows what the value does while it is typed."""


@dataclass(frozen=True, slots=True)
class Preview:
    """A change of a node whose effect farmd is asked to predict. `own` replaces the cell of that node afterwards."""

    node: str
    change: MemberChange
    weight: int = 0
    own: Slab | None = None

    @property
    def path(self) -> str:
        """The API path that returns this prediction."""
        return f"/v1/members/{quote(self.node, safe='')}/prediction?after={self.change}&weight={self.weight}"


@dataclass(frozen=True, slots=True)
class CommandQuestion:
    """The confirmation page of a command. `back` is the page to which the browser returns afterwards."""

    title: str
    detail: str
    label: str
    back: str
    calls: tuple[Call, ...]
    now: tuple[Slab, ...] = ()
    then: tuple[Slab, ...] = ()
    asks: CommandField | None = None
    also: tuple[str, ...] = ()
    """What follows for single modules."""
    can_force: bool = False
    can_wait: bool = True
    """Whether it can be planned for another time."""
    may_lose: str = ""
    """A module: if the command is refused because its data would be lost, a person may accept that."""
    preview: Preview | None = None
    """If given, `now` and `then` come from farmd's prediction: see `with_prediction`."""


def build_question(seen: Seen, what: str, given: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for the console command `what`. Raises BadRequest and NotFound.

    `given` has the request's parameters, such as the node and the module.
    """
    if what in _ABOUT_NODES:
        member = seen.member(given.get("node", ""))
        if member is None:
            raise NO_PAGE_OF_NODE.error(name=given.get("node", ""))
        return _ABOUT_NODES[what](seen, member, given)
    if what == "third-vote":
        return _tiebreaker_question(seen, given)
    if what in _ON_ONE:
        if "mirrors" in given:
            return _mirror_question(seen, what, given["mirrors"], given.get("node", ""))
        return _module_question(seen, what, given.get("modules", ""), given.get("node", ""), given.get("then", ""))
    if what in ("drill", "trial"):
        name = given.get("modules", "")
        call = Call("POST", f"/v1/drills/{quote(name, safe='')}", {"standby": what == "trial"})
        title, detail = say(f"command.{what}_title", module=name), say(f"command.{what}_detail")
        return CommandQuestion(title, detail, say(f"command.{what}"), f"/modules/{quote(name, safe='')}", (call,))
    if what in ("compare", "mend"):
        return _compare_question(
            seen, what, next((given[kind] for kind in ("modules", "mirrors") if kind in given), ""), given
        )
    if what == "rollback" and given.get("revision", "").isdecimal():
        number = int(given["revision"])
        title, detail = say("config.go_back_title", n=number), say("config.go_back_detail")
        base_revision = given.get("seen", "")
        base = {"based_on": int(base_revision)} if base_revision.isdecimal() else {}
        back = Call("POST", "/v1/configuration", {"revision": number, **base})
        return CommandQuestion(title, detail, say("config.go_back"), "/configuration", (back,))
    if what == "remove-module":
        name = given.get("modules", "")
        if not is_stopped(seen, name):
            # A new configuration leaves applications as they are: this one would run on, and nobody would watch it.
            raise MODULE_STILL_RUNS.error(module=name)
        title, detail = say("command.remove_title", module=name), say("command.remove_detail")
        call = Call("POST", "/v1/configuration", {"module": name})
        return CommandQuestion(title, detail, say("command.remove"), "/", (call,))
    if what == "notice":
        title, detail = say("command.notice_title"), say("command.notice_detail")
        call = Call("POST", "/v1/stories/test")
        return CommandQuestion(title, detail, say("command.notice"), "/configuration", (call,))
    if what == "unplan":
        path = f"{seen.api(given.get('node', ''))}/planned/{quote(given.get('id', ''), safe='')}"
        title, detail = say("planned.unplan_title"), given.get("what", "")
        return CommandQuestion(title, detail, say("planned.unplan"), "/", (Call("DELETE", path),), can_wait=False)
    if what == "remove-user":
        name = given.get("user", "")
        call = Call("DELETE", f"/v1/users/{quote(name, safe='')}")
        title, detail = say("user.remove_title", name=name), say("user.remove_detail", name=name)
        return CommandQuestion(title, detail, say("user.remove"), "/users", (call,))
    raise NO_SUCH_CONSOLE_COMMAND.error(verb=what)


def _drain_question(seen: Seen, member: MemberData, _: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for draining the node `member`."""
    name = member["name"]
    api_prefix = seen.api(name if name in seen.others else seen.asked)  # The node itself knows what it can hand over.
    detail = say("command.drain_detail", connections=count("connection", member["connections"] or 0))
    then_off = say("command.drain_then_off" if seen.may_lose_one or not member["voter"] else "nodepage.leave_on_detail")
    if unreplicated := [
        replicas.name for replicas in replica_pairs(seen) if replicas.primary == name and not replicas.in_sync
    ]:
        then_off = say("command.drain_only_replica", modules=", ".join(unreplicated))
    return CommandQuestion(
        say("command.drain_title", node=name),
        f"{detail} {then_off}",
        say("command.drain"),
        node_href(name),
        (Call("POST", f"{api_prefix}/members/{quote(name, safe='')}/drain"),),
        also=tuple(_drain_effects(seen, name)),
        can_force=True,
        preview=Preview(name, MemberChange.DRAIN, own=Slab("busy", say("state.drains"))),
    )


def _drain_effects(seen: Seen, node: str) -> Iterator[str]:
    """Yield a sentence for each effect that draining `node` has on the mirrors that are in sync there."""
    for replicas in replica_pairs(seen):
        other = next((name for name in replicas.reports if name != node), "")
        if replicas.in_sync and other and node in replicas.reports:
            if replicas.primary == node and not takes_over(seen.module(replicas.name, other)):
                yield say("command.drain_stays", module=replicas.name)
                continue
            if replicas.primary == node:
                yield say("command.drain_moves", module=replicas.name, node=other)
            yield say("command.drain_alone", module=replicas.name, node=node)


def _undrain_question(seen: Seen, member: MemberData, _: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for ending the drain of the node `member`."""
    name = member["name"]
    title, detail = say("command.ready_title", node=name), say("command.ready_detail")
    call = Call("POST", f"/v1/members/{quote(name, safe='')}/ready")
    preview = Preview(name, MemberChange.UNDRAIN)
    return CommandQuestion(title, detail, say("command.ready"), node_href(name), (call,), preview=preview)


def _alone_question(seen: Seen, member: MemberData, __: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for letting the node `member` serve without quorum."""
    name = member["name"]
    title, detail = say("command.alone_title", node=name), say("command.alone_detail")
    # Only the node itself can take this command.
    call = Call("POST", f"{seen.api(name)}/members/{quote(name, safe='')}/ready", {"alone": True})
    return CommandQuestion(title, detail, say("command.alone"), node_href(name), (call,), can_wait=False)


def _weight_question(seen: Seen, member: MemberData, given: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for changing the weight of the node `member`.

    `given["weight"]` is the new weight, by default the current one. Raises FarmError if it is invalid.
    """
    name = member["name"]
    old = max((part["weight"] for part in member["groups"]), default=100)
    text = given.get("weight", str(old))
    if not text.isascii() or not text.isdigit() or int(text[:4]) > MAX_WEIGHT:
        raise NOT_A_WEIGHT.error(text=repr(text), most=MAX_WEIGHT)
    call = Call("POST", f"/v1/members/{quote(name, safe='')}/weight", {"weight": int(text)})
    title, detail = say("command.weight_title", node=name), say("command.weight_detail")
    preview = Preview(name, MemberChange.WEIGHT, int(text))
    asks = CommandField("weight", say("command.weight_label"), str(int(text)), MAX_WEIGHT, name)
    return CommandQuestion(title, detail, say("command.weight"), node_href(name), (call,), asks=asks, preview=preview)


def _checkup_question(seen: Seen, member: MemberData, _: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for running the doctor's checks on the node `member`."""
    name = member["name"]
    call = Call("POST", f"{seen.api(name)}/checkup")
    title, detail = say("nodepage.examine_title", node=name), say("nodepage.examine_detail")
    return CommandQuestion(title, detail, say("nodepage.examine"), _operation_href(name, "checkup"), (call,))


def _operation_href(node: str, name: str) -> str:
    """Return the URL of the page that shows the progress of the long operation `name` on `node`."""
    return f"{node_href(node)}/errands/{name}"


def _remove_node_question(seen: Seen, member: MemberData, _: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for removing `member` from the cluster. Raise FarmError if it serves this console.

    The first API call checks whether the other nodes could go on without it, before anything ends.
    """
    name, others = member["name"], [other for other in seen.status["members"] if other["name"] != member["name"]]
    if name == seen.asked:
        raise CONSOLE_CANNOT_REMOVE_ITSELF.error(
            node=name, others=" or ".join(other["name"] for other in others) or "another node"
        )
    is_gone = member["state"] in SILENT
    also = [
        say("removal.copy", module=replicas.name, node=name)
        for replicas in replica_pairs(seen)
        if name in replicas.servers
    ]
    away = [other["name"] for other in others if other["state"] in SILENT]
    also += [say("removal.away", nodes=", ".join(away))] if away else []
    if alone := is_gone and seen.votes[0] < seen.votes[2]:
        also.append(say("removal.alone", node=name))
    voters = sum(other["voter"] for other in others)
    also.append(say("removal.voters", n=voters) if voters != 2 or seen.tiebreaker else say("removal.two_left"))
    connections = count("connection", member["connections"] or 0)
    detail = say("removal.detail_gone") if is_gone else say("removal.detail", connections=connections)
    place = quote(name, safe="")
    calls = (
        Call("POST", "/v1/configuration/difference", {"remove": name}),
        Call("POST", f"/v1/members/{place}/remove", {"force": bool(away), "alone": alone}),
    )
    preview = Preview(name, MemberChange.FAILURE, own=Slab("", say("removal.out")))
    return CommandQuestion(
        say("removal.title", node=name),
        detail,
        say("removal.command"),
        _operation_href(seen.asked, "removal"),
        calls,
        preview=preview if member["role"] == Role.NODE else None,
        also=tuple(also),
    )


def _tiebreaker_question(seen: Seen, given: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for choosing the tiebreaker's store, prefilled from `given` or the current one."""
    place = given.get("store", seen.tiebreaker["store"] if seen.tiebreaker else "").strip()
    call = Call("POST", "/v1/configuration", {"third_vote": place})
    title, detail = say("command.third_title"), say("command.third_detail", node=seen.asked)
    asks = CommandField("store", say("command.third_label"), place)
    return CommandQuestion(title, detail, say("command.third"), "/", (call,), asks=asks)


def is_stopped(seen: Seen, module: str) -> bool:
    """Return whether `module` is stopped on every node that reports its state."""
    return all(data["state"] == "STOP" for member in seen.nodes if (data := seen.module(module, member["name"])))


def _module_question(seen: Seen, what: str, module: str, node: str, then: str) -> CommandQuestion:
    """Build the confirmation page for the command `what` on `module`, on one `node` or on "all".

    `then` is "remove" if the module is stopped in order to be removed. Raises FarmError if the node lacks the module.
    """
    modules = {member["name"]: data for member in seen.nodes if (data := seen.module(module, member["name"]))}
    # The primary last: else another server would take the module over.
    module_nodes = sorted(modules, key=lambda name: modules[name]["state"] in ("PRIM", "ALONE"))
    nodes = module_nodes if node == "all" and what in ("start", "stop", "restart") else [node]
    if not nodes or not set(nodes) <= set(module_nodes):
        raise NO_MODULE_ON_NODE.error(module=module, node=node)
    path = f"/modules/{quote(module, safe='')}"
    verb, body = ("prim", {"accept": "first"}) if what == "first" else (what, {})
    calls = tuple(Call("POST", f"{seen.api(target)}{path}/{verb}", body) for target in nodes)
    if node == "all":
        title, detail = say(f"command.{what}_all_title", module=module), say(f"command.{what}_all_detail")
        if what == "restart":
            calls = (Call("POST", f"/v1/restarts/{quote(module, safe='')}"),)
            path = _operation_href(seen.asked, "restart")
        also = (say("command.remove_later"),) if then == "remove" else ()
        return CommandQuestion(title, detail, say(f"command.{what}_all"), path, calls, also=also)
    title, detail = say(f"command.{what}_title", module=module, node=node), say(f"command.{what}_detail")
    both = _switchover_preview(seen, module, node) if what == "swap" else ((), ())
    may_lose = module if what == "prim" else ""
    return CommandQuestion(title, detail, say(f"command.{what}"), path, calls, *both, may_lose=may_lose)


def _switchover_preview(seen: Seen, name: str, node: str) -> tuple[tuple[Slab, ...], tuple[Slab, ...]]:
    """Return the nodes' cells for the service `name` before and after `node` swaps roles with the standby.

    Both are empty if no standby is ready.
    """
    now = next((slabs(seen, service) for service in services(seen) if service.name == name), {})
    ready = next((other for other, slab in now.items() if slab.state == "ready"), None)
    if ready is None or node not in now:
        return (), ()
    then = now | {node: now[ready], ready: now[node]}
    return tuple(now.values()), tuple(then.values())


def _mirror_question(seen: Seen, what: str, name: str, node: str) -> CommandQuestion:
    """Build the confirmation page for the command `what` on `node`'s part of `name`, a mirror without a module."""
    path = f"/mirrors/{quote(name, safe='')}"
    if what not in _ON_MIRROR:
        raise NO_COMMAND_OF_BARE_MIRROR.error(verb=what)
    verb, body = _ON_MIRROR[what]
    call = Call("POST", f"{seen.api(node)}{path}/{verb}", body)
    title = say(f"command.{what}_title", module=name, node=node)
    detail = say("command.prim_by_hand" if what == "prim" else f"command.{what}_detail")
    both = _switchover_preview(seen, name, node) if what == "swap" else ((), ())
    may_lose = name if what == "prim" else ""
    return CommandQuestion(title, detail, say(f"command.{what}"), path, (call,), *both, may_lose=may_lose)


def _compare_question(seen: Seen, what: str, name: str, given: Mapping[str, str]) -> CommandQuestion:
    """Build the confirmation page for comparing the replicas of the mirror `name`; if `what` is "mend", for a repair.

    `given`, the request's parameters, decides whether the browser returns to a mirror's page or a module's. Raises
    FarmError unless the replicas are in sync.
    """
    replicas = replica_pair(seen, name)
    if replicas is None or not replicas.in_sync:
        raise COMPARISON_NOT_IN_SYNC.error(mirror=name)
    path = f"{seen.api(replicas.primary)}/mirrors/{quote(name, safe='')}/verify"
    title = say(f"compare.{what}_title", module=name, node=replicas.primary, other=replicas.second)
    detail = say(f"compare.{what}_detail", node=replicas.primary, other=replicas.second)
    back = f"/{'mirrors' if 'mirrors' in given else 'modules'}/{quote(name, safe='')}"
    return CommandQuestion(
        title, detail, say(f"compare.{what}"), back, (Call("POST", path, {"repair": what == "mend"}),)
    )


def scheduled_call(title: str, calls: Sequence[Call], at: str) -> Call:
    """Return the API call that makes this node send all `calls` later, at the time `at`, such as `02:00`.

    `title` describes the planned command to people.
    """
    requests = [{"method": call.method, "path": call.path, "body": dict(call.body)} for call in calls]
    return Call("POST", "/v1/planned", {"at": at, "what": title.rstrip("?"), "calls": requests})


def loss_of(error: FarmError, replicas: ReplicaPair | None) -> tuple[str, FarmError]:
    """Return the kind of data loss that the user could accept to overcome `error`, and the error to show.

    The error is reworded for the console, and names the mirror of `replicas`. Returns "" and `error` itself if
    accepting a loss would not help, or `replicas` is None.
    """
    if not error.accept or replicas is None:
        return "", error
    step = remedy_of(error) + say("command.accept_below")
    return error.accept, reworded(error, subject=replicas.name, next_step=step)


def with_prediction(seen: Seen, asked: CommandQuestion, preview: Preview, predicted: PredictionData) -> CommandQuestion:
    """Return the confirmation page `asked` with each node's share of the first group's clients, before and after.

    The shares afterwards come from farmd's prediction `predicted`; `preview` may replace the changed node's cell.
    """
    group = next((group for group in seen.status["groups"] if seen.rules(group)), "")
    now = {member["name"]: part["effective_weight"] for member in seen.living if (part := group_share(member, group))}
    after = zip(seen.nodes, _shares(seen, predicted["weights"].get(group, {})), strict=True)
    then = tuple(preview.own if preview.own and member["name"] == preview.node else slab for member, slab in after)
    return replace(asked, now=_shares(seen, now), then=then)


def _shares(seen: Seen, weights: Mapping[str, int]) -> tuple[Slab, ...]:
    """Return a cell for each serving node, with its percentage of the total of `weights`."""
    node_weights, whole = (weights.get(member["name"]) for member in seen.nodes), sum(weights.values())
    return tuple(
        Slab("serves", f"{100 * weight / whole:.0f} %") if weight else Slab("", say("state.no_clients"))
        for weight in node_weights
    )


_ABOUT_NODES = {
    "alone": _alone_question,
    "drain": _drain_question,
    "examine": _checkup_question,
    "ready": _undrain_question,
    "remove-node": _remove_node_question,
    "weight": _weight_question,
}
