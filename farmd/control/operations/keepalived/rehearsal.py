# SPDX-License-Identifier: Apache-2.0
"""Rehearses a failover of floating VIPs: stops their modules on the owners, compares what answers, and goes back."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.keepalived import (
    NOTHING_TO_REHEARSE,
    REHEARSAL_LOSES,
    REHEARSAL_STUCK,
    REHEARSAL_UNREADY,
)
from farmd.base.phrases import some_of
from farmd.control.operations.keepalived.vip_survey import VipSurvey
from farmd.control.operations.progress import Polls, Progress, Steps, ignoring_errors
from farmd.model.plans import ChangePlan, PlanStep, Risk

ENDS_CONNECTIONS = Risk("connections-cut", "Each floating VIP moves away and back, which ends its connections")
_WITHIN_S = 60.0
_READY_S = 10.0


def plan_rehearsal(survey: VipSurvey) -> ChangePlan:
    """Return the plan of `rehearse`. Raises FarmError if `survey` has no floating VIP."""
    if not survey.modules:
        raise NOTHING_TO_REHEARSE.error()
    names = some_of([module.name for module in survey.modules])
    steps = (
        PlanStep("rehearse", f"Move {names} to a standby, and see that the same ports answer there"),
        PlanStep("back", "Move each back to its node"),
    )
    return ChangePlan("Rehearse a failover", steps, (ENDS_CONNECTIONS,))


def rehearse(survey: VipSurvey) -> Steps[str]:
    """Rehearse a failover: move each floating VIP in `survey` to a standby and back, and return a summary.

    The moves end the VIPs' connections. Raises FarmError if a module has no standby or does not move, or if a port no
    longer answers.
    """
    roles = _Roles(survey)
    if unready := (yield from roles.wait(lambda name: bool(roles.owners[name] and roles.standbys[name]), _READY_S)):
        raise REHEARSAL_UNREADY.error(module=unready)
    homes = dict(roles.owners)
    before = yield from survey.take_baseline()
    try:
        yield Progress("rehearse", "stopping each module on its owner")
        yield from roles.move_off(homes)
        successors = some_of(sorted(set(roles.owners.values())))
        lost = yield from survey.lost(before)
    except (FarmError, KeyboardInterrupt):
        roles.start_stopped()
        raise
    yield from roles.move_back(homes)
    if lost:
        raise REHEARSAL_LOSES.error(services=some_of(lost), nodes=successors)
    if lost := (yield from survey.lost(before)):
        raise REHEARSAL_LOSES.error(services=some_of(lost), nodes=some_of(sorted(set(homes.values()))))
    return f"The rehearsal has passed: everything answered on {successors}, too, and each VIP is back on its node"


class _Roles:
    """Tracks the owner and standbys of each rehearsed module, and moves the modules."""

    def __init__(self, survey: VipSurvey) -> None:
        self._survey = survey
        self._stopped: list[tuple[str, str]] = []
        self.owners = {module.name: "" for module in survey.modules}
        self.standbys: dict[str, set[str]] = {name: set() for name in self.owners}

    def wait(self, is_there: Callable[[str], bool], within_s: float = _WITHIN_S) -> Steps[str]:
        """Poll the modules' roles for up to `within_s`, until `is_there` holds for each module's name.

        Return "" on success, or else the name of a module for which it does not hold.
        """
        for poll in Polls(within_s):
            with ignoring_errors():
                self._poll()
                if all(map(is_there, self.owners)):
                    break
            yield from poll.remind("the modules' roles")
        return next((name for name in self.owners if not is_there(name)), "")

    def move_off(self, nodes: Mapping[str, str]) -> Steps[None]:
        """Stop each module on the node that `nodes` maps it to, and wait until another node owns it."""
        for name, node in nodes.items():
            self._stopped.append((name, node))
            self._order(name, node, "stop")
        if name := (yield from self.wait(lambda name: self.owners[name] not in ("", nodes.get(name)))):
            raise REHEARSAL_STUCK.error(module=name, node="another node")

    def move_back(self, homes: Mapping[str, str]) -> Steps[None]:
        """Move each module back to its former owner in `homes`, even if the module has no failback."""
        self.start_stopped()
        yield Progress("rehearse", "moving the modules back")
        if name := (
            yield from self.wait(
                lambda name: homes[name] in {self.owners[name], *self.standbys[name]} and bool(self.owners[name])
            )
        ):
            raise REHEARSAL_STUCK.error(module=name, node=homes[name])
        try:
            while away := {name: node for name, node in self.owners.items() if node != homes[name]}:
                yield from self.move_off(away)
        finally:
            self.start_stopped()

    def start_stopped(self) -> None:
        """Start the modules that `move_off` has stopped. An error on one node is raised only after trying all."""
        errors = []
        while self._stopped:
            try:
                self._order(*self._stopped.pop(), "start")
            except FarmError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _order(self, name: str, node: str, verb: str) -> None:
        client = self._survey.cluster.patient(_WITHIN_S).on(node).client()
        client.order_module(name, verb)

    def _poll(self) -> None:
        cluster = self._survey.cluster
        statuses = [
            (node, module)
            for node in self._survey.nodes
            for module in cluster.on(node).client().modules().data["modules"]
        ]
        for name in self.owners:
            self.owners[name] = next(
                (node for node, module in statuses if module["name"] == name and module["serving"]), ""
            )
            self.standbys[name] = {
                node for node, module in statuses if (module["name"], module["state"]) == (name, "SECOND")
            }
