# SPDX-License-Identifier: Apache-2.0
"""Changes one node after the other, each while the others have its clients.

    with Roll(cluster, "update of shop", pace, module="shop") as roll:
        yield from roll.each(roll.nodes, lambda node: roll.around(node, update(node)))

Leaving the block gives every node its clients back, as far as its own checks allow.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Self

from farmd.base.phrases import counted, listed
from farmd.base.terminal import printable
from farmd.findings.catalogue import rolling as found
from farmd.model.rolling import DRAIN_S, START_S, CheckOutcome, RollData, RollStage
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, wait
from farmd.operations.roll_leases import NodeGone, RollLeases

_MOVE_S = 10.0
_RETURN_S = 90.0
"""A node whose check fails just then has a hold-down, of up to a minute."""
_CHECK_AGAIN_S = 0.4
_RECOVER_S = 5.0
"""An application gets so long to come back by itself."""


@dataclass(frozen=True, slots=True)
class RollPace:
    """How long a node's checks get to pass, and its requests to end."""

    check_s: float
    drain_s: float = DRAIN_S
    force: bool = False
    """Go on with a node whose clients no other can take."""


class Roll:
    """One rolling operation. `each` is the whole of it; `take_out`, `check` and `give_back` are a node's turn."""

    def __init__(self, cluster: Clients, what: str, pace: RollPace, *, inherits: str = "", **subject: Any) -> None:
        """`what` names it for people. It changes a `module`, shared `paths` or each `whole_node`.

        For `inherits`, see `RollLeases`.
        """
        self.leases = RollLeases(cluster, inherits)
        self.what = what
        self.turn = ""
        """How far it is, for `status`."""
        self._pace = pace
        self._subject = subject
        self._served: dict[str, set[str]] = {}
        self._keeps: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        try:
            self.leases.take(self.what, **self._subject)
        except BaseException:
            self.leases.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.leases.end()

    @property
    def nodes(self) -> list[str]:
        """The nodes with a lease. Those come last that have no relief, are a primary, or run this operation."""
        held = self.leases.held

        def importance(node: str) -> tuple[bool, ...]:
            return (
                bool(_unrelieved(held[node], well_served(held[node]))),
                held[node]["is_primary"],
                node == self.leases.me,
            )

        return sorted(held, key=importance)

    def refuse_older(self) -> None:
        """Raise Refused if a node's release cannot take part."""
        if self.leases.older:
            raise found.ROLL_PEER_TOO_OLD.error(nodes=self.leases.older, what=self.what)

    def each(self, nodes: Sequence[str], take_turn: Callable[[str], Steps[None]]) -> Steps[list[str]]:
        """Give each node its turn, until one fails. Returns those that have had it: a node that dies is skipped."""
        for node in self.leases.away:
            yield Progress("skipped", f"{node} is away, and misses the {self.what}", node, kind="warning")
        finished = []
        for number, node in enumerate(nodes, start=1):
            self.turn = f"node {number} of {len(nodes)}"
            try:
                yield from take_turn(node)
                finished.append(node)
            except NodeGone:
                yield Progress("skipped", f"{node} has dropped out of the {self.what}", node, kind="warning")
        if not finished:
            raise found.ROLL_NO_NODE.error(what=self.what)
        return finished

    def around(self, node: str, action: Steps[None]) -> Steps[None]:
        """Carry out `action` as the usual turn of a node."""
        yield from self.take_out(node)
        yield from action
        yield from self.check(node)
        yield from self.give_back(node)

    def take_out(self, node: str, *, is_proven: bool = False, cuts: bool = True) -> Steps[None]:
        """Move a node's clients to the others, and let its requests end.

        `is_proven`: what follows is known to work, so the last node may keep its clients.
        `cuts`: it would break the connections that are left. After a reset they go on at another node.
        """
        state = self.leases.state(node)
        served = well_served(state)
        self._served[node] = served | self._served.get(node, set())
        may_keep = is_proven or self._pace.force
        self._keeps[node] = _unrelieved(state, served)
        self._enter(node, RollStage.DRAINING)
        yield Progress("drain", f"{node}: lets its requests end ({self.turn})", node)

        def stranded() -> list[str]:
            shared = {one["name"] for one in state["groups"] if one["has_peers"]}
            return [] if may_keep else [name for name in self._keeps[node] if name in shared]

        def has_moved() -> bool:
            nonlocal state
            state = self.leases.state(node)
            if (keeps := _unrelieved(state, served)) != self._keeps[node]:  # Another node has failed, or is back.
                self._keeps[node] = keeps
                self._enter(node, RollStage.DRAINING)
            return not stranded() and not any(one["serves"] and one["has_relief"] for one in state["groups"])

        def is_empty() -> bool:
            return has_moved() and state["connections"] == 0

        def left() -> str:
            return f": {counted(state['connections'], 'connection')} left" if state["connections"] else ""

        drain_s = self._pace.drain_s
        is_moved = yield from wait(has_moved, _MOVE_S, ignores=())
        if is_moved and not (yield from wait(is_empty, drain_s, what=f"the requests on {node}", why=left, ignores=())):
            is_moved = yield from wait(has_moved, _MOVE_S, ignores=())
        if groups := stranded():
            raise found.ROLL_LAST_NODE.error(node=node, groups=groups)
        if not is_moved:
            raise found.ROLL_CLIENTS_UNMOVED.error(node=node, moved="left", within_s=_MOVE_S)
        self._enter(node, RollStage.OUT, cuts=cuts)
        if (count := state["connections"]) and cuts:
            text = f"{node}: cut {counted(count, 'connection')} after {drain_s:g} s; --within gives them longer"
            yield Progress("cut", text, node, {"count": count}, kind="warning")
        if groups := self._keeps[node]:
            text = f"{node} keeps its clients of {listed(groups)}, because no other node can take them"
            yield Progress("last-node", text, node, {"groups": groups}, kind="warning")

    def check(self, node: str, within_s: float | None = None, excused: Collection[tuple[str, str]] = ()) -> Steps[int]:
        """Wait until new probes of a node's checks pass, and return how many do. Raises with a check's words.

        `excused` are the modules and checks that may go on failing.
        """
        outcomes = yield from self._probe(node, self._pace.check_s if within_s is None else within_s)
        for bad in _failing(outcomes, excused):
            said = printable(bad["said"])
            raise found.ROLL_CHECK_FAILED.error(node=node, module=bad["module"], check=bad["check"], said=said)
        return sum(outcome["passes"] for outcome in outcomes)

    def recover(self, node: str, excused: Collection[tuple[str, str]] = ()) -> Steps[None]:
        """Start again what the operation has broken on a node, and `check` it. No limit counts these starts."""
        outcomes = yield from self._probe(node, min(self._pace.check_s, _RECOVER_S))
        if broken := sorted({outcome["module"] for outcome in _failing(outcomes, excused)}):
            for module in broken:
                yield from self._start(node, module, "restart" if self._is_wanted(node, module) else "start")
            yield from self.check(node, max(self._pace.check_s, START_S), excused)

    def start_given_up(self, node: str, modules: Iterable[str]) -> Steps[None]:
        """Start those of these failing modules that farmd has stopped for good. New files may have mended them."""
        for module in sorted(set(modules).intersection(self.leases.held[node]["modules"])):
            if not self._is_wanted(node, module):
                yield from self._start(node, module, "start")

    def _is_wanted(self, node: str, module: str) -> bool:
        return self.leases.ask(node, lambda it: it.module(module)).data["wanted"]

    def _start(self, node: str, module: str, verb: str) -> Steps[None]:
        self.leases.ask(node, lambda it: it.order_module(module, verb))
        yield Progress(verb, f"{node}: starts {module} again", node)

    def _probe(self, node: str, within_s: float) -> Steps[list[CheckOutcome]]:
        """Return the outcomes of the first round in which all checks pass, or of the last one."""
        modules = self.leases.held[node]["modules"]
        outcomes: list[CheckOutcome] = []

        def passes() -> bool:
            outcomes[:] = self.leases.ask(node, lambda it: it.run_checks(modules=modules)).data["checks"]
            return not _failing(outcomes)

        yield from wait(passes, within_s, what=f"the checks on {node}", every_s=_CHECK_AGAIN_S, ignores=())
        return outcomes

    def give_back(self, node: str, share_percent: int = 0) -> Steps[None]:
        """Give a node the clients that it had, or only `share_percent` of all clients, and wait until it has them."""
        served = self._served.get(node, set())
        if share_percent:  # The weight comes first, or the canary would have its whole share for a moment.
            self._enter(node, RollStage.OUT, share_percent=share_percent)
            yield from self._await(node, lambda state: state["is_weighed"])
        self._enter(node, RollStage.CANARY if share_percent else RollStage.SERVING, share_percent=share_percent)
        yield from self._await(node, lambda state: state["is_drained"] or served <= well_served(state))
        if served and not share_percent:
            yield Progress("back", f"{node}: has its clients again", node)

    def _await(self, node: str, holds: Callable[[RollData], bool]) -> Steps[None]:
        what = f"the clients of {node}"
        if not (yield from wait(lambda: holds(self.leases.state(node)), _RETURN_S, what=what, ignores=())):
            raise found.ROLL_CLIENTS_UNMOVED.error(node=node, moved="returned", within_s=_RETURN_S)

    def _enter(self, node: str, stage: RollStage, **wanted: Any) -> None:
        self.leases.steer(node, "stage", stage=stage, turn=self.turn, keeps=self._keeps.get(node), **wanted)


def well_served(state: RollData) -> set[str]:
    """Return the groups in which a node is healthy and gets clients."""
    return {one["name"] for one in state["groups"] if one["serves"] and one["is_well"]}


def _failing(outcomes: list[CheckOutcome], excused: Collection[tuple[str, str]] = ()) -> list[CheckOutcome]:
    failed = (outcome for outcome in outcomes if not outcome["passes"])
    return [outcome for outcome in failed if (outcome["module"], outcome["check"]) not in excused]


def _unrelieved(state: RollData, groups: set[str]) -> list[str]:
    return [one["name"] for one in state["groups"] if one["name"] in groups and not one["has_relief"]]
