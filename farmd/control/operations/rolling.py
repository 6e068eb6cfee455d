# SPDX-License-Identifier: Apache-2.0
"""Changes one node after the other, each while the others have its clients.

    with Roll(cluster, "update of shop", pace, module="shop") as roll:
        yield from roll.each(roll.nodes, lambda node: roll.around(node, update(node)))

Leaving the block gives every node its clients back, as far as its own checks allow.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from operator import methodcaller
from typing import Any, Self

from farmd.base.findings.catalogue import rolling
from farmd.base.phrases import counted, listed
from farmd.base.terminal import printable
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Polls, Progress, Steps, wait
from farmd.control.operations.roll_leases import NodeGone, RollLeases
from farmd.model.rolling import DRAIN_S, START_S, CheckOutcome, RollData, RollStage

_MOVE_S = 10.0
_RETURN_S = 90.0
"""A node whose check fails just then has a hold-down, of up to 30 s."""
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
    """One rolling operation. `for_each_node` runs it over the nodes; `take_out`, `check` and `give_back` are
    a node's step.
    """

    def __init__(self, cluster: Clients, what: str, pace: RollPace, *, inherits: str = "", **subject: Any) -> None:
        """Set up a rolling operation that operators know as `what`.

        `subject` says what it changes: a `module`, shared `paths` or each `whole_node`.

        For `inherits`, see `RollLeases`.
        """
        self.leases = RollLeases(cluster, inherits)
        self.what = what
        self.turn = ""
        """How far the operation is, such as "node 2 of 3", for `status`."""
        self._pace = pace
        self._subject = subject
        self._served: dict[str, set[str]] = {}
        self._keeps: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        """Take the operation's lease on each node. After a failure, give back those that were taken."""
        try:
            self.leases.take(self.what, **self._subject)
        except BaseException:
            self.leases.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Give the leases back, so that every node gets its clients again as far as its checks allow."""
        self.leases.end()

    @property
    def nodes(self) -> list[str]:
        """The leased nodes in rolling order: last come irreplaceable nodes, primaries, and the local node."""
        held = self.leases.held

        def importance(node: str) -> tuple[bool, ...]:
            """Return the sort key that puts `node` later the harder it is to spare."""
            return (
                bool(_groups_without_relief(held[node], well_served(held[node]))),
                held[node]["is_primary"],
                node == self.leases.me,
            )

        return sorted(held, key=importance)

    def for_each_node(self, nodes: Sequence[str], take_turn: Callable[[str], Steps[None]]) -> Steps[list[str]]:
        """Run `take_turn` for each of `nodes` in order, and return the nodes that have finished.

        A node that dies is skipped with a warning. Any other error ends the loop and is raised. Raises FarmError if no
        node has finished.
        """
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
            raise rolling.ROLL_NO_NODE.error(what=self.what)
        return finished

    def while_drained(self, node: str, action: Steps[None]) -> Steps[None]:
        """Drain `node`, run `action`, wait until the node's checks pass, and give it its clients back."""
        yield from self.take_out(node)
        yield from action
        yield from self.check(node)
        yield from self.give_back(node)

    def take_out(self, node: str, *, is_proven: bool = False, cuts: bool = True) -> Steps[None]:
        """Move the clients of `node` to the other nodes, and wait until its requests have ended or the drain time is
        over.

        Raises FarmError if the clients do not move, or no peer can take them. `is_proven`: the coming change is known
        to work, so the last node may keep its clients. `cuts`: reset the connections that are left, which the change
        would break; they go on at another node.
        """
        state = self.leases.state(node)
        served = well_served(state)
        self._served[node] = served | self._served.get(node, set())
        may_keep = is_proven or self._pace.force
        self._keeps[node] = _groups_without_relief(state, served)
        self._enter_stage(node, RollStage.DRAINING)
        yield Progress("drain", f"{node}: lets its requests end ({self.turn})", node)

        def stranded() -> list[str]:
            """Return the groups whose clients no peer can take now, and that the node may not keep either."""
            shared = {group["name"] for group in state["groups"] if group["has_peers"]}
            return [] if may_keep else [name for name in self._keeps[node] if name in shared]

        def has_moved() -> bool:
            """Fetch the node's state, and return whether all its clients that can move have moved."""
            nonlocal state
            state = self.leases.state(node)
            if (keeps := _groups_without_relief(state, served)) != self._keeps[
                node
            ]:  # Another node has failed, or is back.
                self._keeps[node] = keeps
                self._enter_stage(node, RollStage.DRAINING)
            return not stranded() and not any(group["serves"] and group["has_relief"] for group in state["groups"])

        drain_s = self._pace.drain_s
        if is_moved := (yield from wait(has_moved, _MOVE_S, ignores=())):
            for poll in Polls(drain_s):
                if has_moved() and state["connections"] == 0:
                    break
                left = f": {counted(state['connections'], 'connection')} left" if state["connections"] else ""
                yield from poll.remind(f"the requests on {node}", left)
            else:
                is_moved = yield from wait(has_moved, _MOVE_S, ignores=())
        if groups := stranded():
            raise rolling.ROLL_LAST_NODE.error(node=node, groups=groups)
        if not is_moved:
            raise rolling.ROLL_CLIENTS_UNMOVED.error(node=node, moved="left", within_s=_MOVE_S)
        self._enter_stage(node, RollStage.OUT, cuts=cuts)
        if (count := state["connections"]) and cuts:
            text = f"{node}: cut {counted(count, 'connection')} after {drain_s:g} s; --within gives them longer"
            yield Progress("cut", text, node, {"count": count}, kind="warning")
        if groups := self._keeps[node]:
            text = f"{node} keeps its clients of {listed(groups)}, because no other node can take them"
            yield Progress("last-node", text, node, {"groups": groups}, kind="warning")

    def check(self, node: str, within_s: float | None = None, excused: Collection[tuple[str, str]] = ()) -> Steps[int]:
        """Rerun the checks of `node` until they pass, and return how many pass.

        After `within_s` (None: the pace's `check_s`), raises FarmError with a failure's text. `excused` are the
        (module, check) pairs that may go on failing.
        """
        outcomes = yield from self._run_checks(node, self._pace.check_s if within_s is None else within_s)
        for bad in _failing(outcomes, excused):
            message = printable(bad["said"])
            raise rolling.ROLL_CHECK_FAILED.error(node=node, module=bad["module"], check=bad["check"], said=message)
        return sum(outcome["passes"] for outcome in outcomes)

    def recover(self, node: str, excused: Collection[tuple[str, str]] = ()) -> Steps[None]:
        """Restart the modules whose checks fail on `node`, and raise FarmError if the checks still fail afterwards.

        `excused` are the (module, check) pairs that may go on failing. These starts count against no restart limit.
        """
        outcomes = yield from self._run_checks(node, min(self._pace.check_s, _RECOVER_S))
        if broken := sorted({outcome["module"] for outcome in _failing(outcomes, excused)}):
            for module in broken:
                yield from self._start(node, module, "restart" if self._is_wanted(node, module) else "start")
            yield from self.check(node, max(self._pace.check_s, START_S), excused)

    def start_given_up(self, node: str, modules: Iterable[str]) -> Steps[None]:
        """Start those of the failing `modules` that are stopped or pause on `node`: new files may mend them.

        Only modules that the rolling operation covers on that node are started.
        """
        for module in sorted(set(modules).intersection(self.leases.held[node]["modules"])):
            status = self.leases.ask(node, methodcaller("module", module)).data
            if not status["wanted"] or status.get("fails"):
                yield from self._start(node, module, "start")

    def _is_wanted(self, node: str, module: str) -> bool:
        """Return whether `module` is meant to run on `node`: neither an operator nor farmd has stopped it."""
        return self.leases.ask(node, lambda client: client.module(module)).data["wanted"]

    def _start(self, node: str, module: str, verb: str) -> Steps[None]:
        self.leases.ask(node, lambda client: client.order_module(module, verb))
        yield Progress(verb, f"{node}: starts {module} again", node)

    def _run_checks(self, node: str, within_s: float) -> Steps[list[CheckOutcome]]:
        """Run the checks on `node` until all pass or `within_s` is over, and return the last round's outcomes."""
        modules = self.leases.held[node]["modules"]
        for poll in Polls(within_s, _CHECK_AGAIN_S):
            outcomes = self.leases.ask(node, lambda client: client.run_checks(modules=modules)).data["checks"]
            if not _failing(outcomes):
                break
            yield from poll.remind(f"the checks on {node}")
        return outcomes

    def give_back(self, node: str, share_percent: int = 0) -> Steps[None]:
        """Give a node the clients that it had, or only `share_percent` of all clients, and wait until it has them."""
        served = self._served.get(node, set())
        if share_percent:  # The weight comes first, or the canary would have its whole share for a moment.
            self._enter_stage(node, RollStage.OUT, share_percent=share_percent)
            yield from self._await(node, lambda state: state["is_weighed"])
        self._enter_stage(node, RollStage.CANARY if share_percent else RollStage.SERVING, share_percent=share_percent)
        yield from self._await(node, lambda state: state["is_drained"] or served <= well_served(state))
        if served and not share_percent:
            yield Progress("back", f"{node}: has its clients again", node)

    def _await(self, node: str, holds: Callable[[RollData], bool]) -> Steps[None]:
        """Wait until `holds` accepts the state of `node`. Raises FarmError after `_RETURN_S`."""
        what = f"the clients of {node}"
        if not (yield from wait(lambda: holds(self.leases.state(node)), _RETURN_S, what=what, ignores=())):
            raise rolling.ROLL_CLIENTS_UNMOVED.error(node=node, moved="returned", within_s=_RETURN_S)

    def _enter_stage(self, node: str, stage: RollStage, **wanted: Any) -> None:
        """Tell `node` to enter the rolling operation's `stage`. `wanted` are more options of `Client.steer_roll`."""
        self.leases.steer(node, "stage", stage=stage, turn=self.turn, keeps=self._keeps.get(node), **wanted)


def well_served(state: RollData) -> set[str]:
    """Return the groups in which a node is healthy and gets clients."""
    return {group["name"] for group in state["groups"] if group["serves"] and group["is_well"]}


def _failing(outcomes: list[CheckOutcome], excused: Collection[tuple[str, str]] = ()) -> list[CheckOutcome]:
    """Return the `outcomes` that have failed, except those whose module and check are `excused`."""
    failed = (outcome for outcome in outcomes if not outcome["passes"])
    return [outcome for outcome in failed if (outcome["module"], outcome["check"]) not in excused]


def _groups_without_relief(state: RollData, groups: set[str]) -> list[str]:
    """Return those of `groups` in which no other node can take the clients of the node with this `state`."""
    return [group["name"] for group in state["groups"] if group["name"] in groups and not group["has_relief"]]
