# SPDX-License-Identifier: Apache-2.0
"""Changes one node after the other, each while the others have its clients.

    with Roll(cluster, "update of shop", pace, module="shop") as roll:
        yield from roll.each(roll.nodes, lambda node: roll.around(node, update(node)))

Leaving the block gives every node its clients back, as far as its own checks allow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Self

from farmd.base.phrases import counted, listed
from farmd.base.terminal import printable
from farmd.findings.catalogue import rolling as found
from farmd.model.rolling import DRAIN_S, CheckOutcome, RollData, RollStage
from farmd.operations.clients import Clients
from farmd.operations.progress import Progress, Steps, wait
from farmd.operations.roll_leases import NodeGone, RollLeases

_MOVE_S = 10.0
_RETURN_S = 90.0
"""A node whose check fails just then has a hold-down, of up to a minute."""
_CHECK_AGAIN_S = 0.4


@dataclass(frozen=True, slots=True)
class RollPace:
    """How long a node's checks get to pass, and its requests to end."""

    check_s: float
    drain_s: float = DRAIN_S
    force: bool = False
    """Go on with a node whose clients no other can take."""


class Roll:
    """One rolling operation. `each` is the whole of it; `take_out`, `check` and `give_back` are a node's turn."""

    def __init__(self, cluster: Clients, what: str, pace: RollPace, *, module: str = "", path: str = "") -> None:
        """`what` names it for people. It changes a `module`, or the shared `path`."""
        self.leases = RollLeases(cluster)
        self.what = what
        self.turn = ""
        """How far it is, for `status`."""
        self._pace = pace
        self._module = module
        self._path = path
        self._served: dict[str, set[str]] = {}
        self._keeps: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        try:
            self.leases.take(self.what, self._module, self._path)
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

    def take_out(self, node: str, *, is_harmless: bool = False, drain_s: float | None = None) -> Steps[None]:
        """Move a node's new clients to the others, and let its requests end.

        `is_harmless`: what follows is known to work. So no connection is cut, and the last node may keep its clients.
        """
        state = self.leases.state(node)
        served = self._served[node] = well_served(state)
        may_keep = is_harmless or self._pace.force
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

        drain_s = self._pace.drain_s if drain_s is None else drain_s
        is_moved = yield from wait(has_moved, _MOVE_S, ignores=())
        if is_moved and not (yield from wait(is_empty, drain_s, what=f"the requests on {node}", why=left, ignores=())):
            is_moved = yield from wait(has_moved, _MOVE_S, ignores=())
        if groups := stranded():
            raise found.ROLL_LAST_NODE.error(node=node, groups=groups)
        if not is_moved:
            raise found.ROLL_CLIENTS_UNMOVED.error(node=node, moved="left", within_s=_MOVE_S)
        self._enter(node, RollStage.OUT, cuts=not is_harmless)
        if (count := state["connections"]) and not is_harmless:
            text = f"{node}: cut {counted(count, 'connection')} after {drain_s:g} s; --within gives them longer"
            yield Progress("cut", text, node, {"count": count}, kind="warning")
        if groups := self._keeps[node]:
            text = f"{node} keeps its clients of {listed(groups)}, because no other node can take them"
            yield Progress("last-node", text, node, {"groups": groups}, kind="warning")

    def check(self, node: str, within_s: float | None = None) -> Steps[int]:
        """Wait until new probes of a node's checks pass, and return their number. Raises with a check's words."""
        modules = self.leases.held[node]["modules"]
        outcomes: list[CheckOutcome] = []

        def passes() -> bool:
            outcomes[:] = self.leases.ask(node, lambda it: it.run_checks(modules=modules)).data["checks"]
            return all(one["passes"] for one in outcomes)

        within_s = self._pace.check_s if within_s is None else within_s
        if not (yield from wait(passes, within_s, what=f"the checks on {node}", every_s=_CHECK_AGAIN_S, ignores=())):
            bad = next(one for one in outcomes if not one["passes"])
            said = printable(bad["said"])
            raise found.ROLL_CHECK_FAILED.error(node=node, module=bad["module"], check=bad["check"], said=said)
        return len(outcomes)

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


def _unrelieved(state: RollData, groups: set[str]) -> list[str]:
    return [one["name"] for one in state["groups"] if one["name"] in groups and not one["has_relief"]]
