# SPDX-License-Identifier: Apache-2.0
"""Examines the cluster, plans, asks the operator and acts, in a loop until clients are served.

The cluster is examined again after each answer: a missing node may have returned while the operator was thinking.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

from farmd.base.envelope import envelope
from farmd.base.errors import FarmError, Refused, TimedOut
from farmd.base.findings.catalogue import recovery
from farmd.base.net.codec import to_json
from farmd.base.phrases import listed
from farmd.control.operations.clients import Clients
from farmd.control.operations.clock import in_thread
from farmd.control.operations.module_changes.module_condition import start_failure
from farmd.control.operations.progress import Polls, Progress, Steps, is_restarting, retry, slow_call
from farmd.control.operations.recover.commands import give_command, has_ended
from farmd.control.operations.recover.consent import change_plan, consent_for, is_part_of
from farmd.control.operations.recover.plan import (
    RecoveryChoices,
    RecoveryPlan,
    RecoveryVerb,
    missing_nodes,
    plan_recovery,
)
from farmd.control.operations.recover.report import action_text, plan_data, remaining_steps, section, situation_text
from farmd.model.plans import ChangePlan
from farmd.status.diagnosis import ClusterDiagnosis, ServiceState, diagnose
from farmd.status.diagnosis.cluster import is_explained
from farmd.status.diagnosis.replicas import PairLeft, ReplicaContent, pairs_left

_POLL_S = 0.5
_KNOCK_S = 1.5
_RESTART_S = 20.0
_STEADY_S = 3.0
"""A plan counts when it has stayed the same for this long. In the middle of a failover much looks wrong."""
_DOUBTFUL_S = 20.0
"""The same for what is also seen while nodes boot: an obstacle, or no lease although no node is missing."""
_SETTLE_S = 40.0
_TRIES = 4


class Recovery:
    """One run of `farmctl recover`."""

    def __init__(
        self, cluster: Clients, choices: RecoveryChoices, choose: Callable[[str, Sequence[str]], str] | None = None
    ) -> None:
        """Fetch the cluster's state. Raises FarmError if this server is in no cluster, or a chosen name is unknown.

        `choose` asks the operator for one of some answers.
        """
        self._cluster = cluster
        self._choices = choices
        self._choose = choose
        self._agreed: list[RecoveryPlan] = []
        self._me = ""
        self._health = self._ask_nodes()
        self._plan = RecoveryPlan()
        self._shown = plan_data(self._health, self._plan, {})
        self._done: list[dict[str, Any]] = []
        self._accepted: list[dict[str, Any]] = []
        self._check_names()

    def check_named(self, off: Collection[str], accept_loss: Collection[str]) -> None:
        """Raise FarmError unless `off` has only members, and `accept_loss` only mirror modules."""
        _require_known("--off", off, "node", [member["name"] for member in self._health.view["members"]])
        _require_known("--accept-loss", accept_loss, "mirror module", [pair.name for pair in self._pairs()])

    def preview(self) -> Steps[ChangePlan]:
        """Yield what is left of the cluster as a result, and return the plan. Change nothing."""
        yield from self._wait_for_steady_plan(0)
        if self._plan == RecoveryPlan():
            yield self._result(dry_run=True)
        else:
            yield self._result((yield from self._describe(dry_run=True)), dry_run=True)
        return change_plan(self._plan)

    def carry_out(self, within_s: float) -> Steps[None]:
        """Plan the recovery, get the operator's consent, and carry it out, planning again until no action is left.

        Waits up to `within_s` for the services to serve (0: do not wait). Raises FarmError if an obstacle remains, the
        same plan keeps coming back, or a service stays down.
        """
        tried: list[RecoveryPlan] = []
        while True:
            yield from self._wait_for_steady_plan(within_s)
            plan = self._plan
            if not is_part_of(plan, self._agreed) or (plan.obstacles and not plan.actions):
                yield Progress("plan", (yield from self._describe()), values=self._shown, is_in_answer=True)
                if self._ask_which_replica():
                    continue
            if not plan.actions:
                break
            if not is_part_of(plan, self._agreed):
                self._cluster.agree(partial(change_plan, plan))  # The next round looks at the cluster again.
                self._agreed.append(plan)
                self._accepted += (loss for loss in self._shown["losses"] if loss not in self._accepted)
                continue
            tried.append(plan)
            if tried.count(plan) > _TRIES:
                raise recovery.RECOVERY_STUCK.error()
            try:
                yield from self._run_actions()
            except (Refused, TimedOut):  # farmd acts too, so the plan may be out of date.
                if tried.count(plan) == _TRIES:
                    raise
                time.sleep(_STEADY_S)
        if plan.obstacles:
            raise plan.obstacles[0].as_error()
        if within_s and (down := self._awaited()):
            raise self._still_down(down)
        yield self._result()

    # ---- looking ----

    def _on(self, node: str) -> Clients:
        return self._cluster.on(None if node == self._me else node)

    def _ask_nodes(self) -> ClusterDiagnosis:
        """Fetch the statuses of all nodes that answer, and return the cluster's diagnosis.

        Also remembers the local node's name. Raises FarmError if it has no cluster to recover.
        """
        client = self._cluster.client()
        is_started = self._me or os.path.exists(self._cluster.socket)  # After a boot, its engine follows in seconds.
        answer = retry(client.status, _RESTART_S if is_started else 0, is_restarting, _POLL_S)
        if not answer.data["farm"] or is_explained(answer.data):
            raise recovery.NOTHING_TO_RECOVER.error()
        self._me = answer.node
        return diagnose(answer.data, client.other_statuses(answer.data, self._cluster.timeout_s))

    def _pairs(self) -> list[PairLeft]:
        """Return what is left of each mirror module, according to the last diagnosis."""
        return list(pairs_left(self._health.view, self._health.statuses))

    def _check_names(self) -> None:
        """Raise FarmError if an option names an unknown module or node, or if options contradict each other."""
        choices = self._choices
        pairs = {pair.name: pair for pair in self._pairs()}
        modules = {"--keep": choices.keep, "--restore": choices.restore, "--restored": choices.restored}
        for option, names in modules.items():
            _require_known(option, names, "mirror module", pairs)
        for name, node in choices.keep.items():
            present = [pair_node for pair_node in pairs[name].nodes if pair_node not in missing_nodes(self._health)]
            _require_known("--keep", [node], f"running node with a replica of {name}", present)
        for name in set(choices.restore) & set(choices.restored):
            raise recovery.OPTIONS_CONTRADICT.error(options=[f"--restore {name}", f"--restored {name}"])

    def _refresh_plan(self) -> None:
        """Diagnose the cluster again and make a new plan, testing whether the nodes that must be off still answer."""
        self._health = self._ask_nodes()
        self._plan = plan_recovery(self._health, self._choices)
        clients = {node: replace(self._on(node), timeout_s=_KNOCK_S).client() for node in self._plan.must_be_off}
        knocks = {node: in_thread(client.status)[1] for node, client in clients.items()}
        if answering := [node for node, knock in knocks.items() if not knock.exception()]:
            self._plan = plan_recovery(self._health, self._choices, answering)

    def _wait_for_steady_plan(self, within_s: float) -> Steps[None]:
        """Plan again and again until the recovery plan stays the same, or all services are served.

        The newest plan is left in `_plan`. Waits up to `within_s` for services that are down, and up to `_SETTLE_S`
        more for a steady plan. A timeout is no error.
        """
        began_s = since_s = time.monotonic()
        for poll in Polls(within_s + _SETTLE_S, _POLL_S):
            before = _outline(self._plan)
            self._refresh_plan()
            plan, now_s = self._plan, time.monotonic()
            if _outline(plan) != before:
                since_s = now_s
            if plan.actions and is_part_of(plan, self._agreed):
                return
            if plan != RecoveryPlan():
                is_settled = now_s - since_s >= _steady_s(plan)
            elif awaited := self._awaited():
                is_in_vain = all(map(self._needs_person, awaited))
                is_settled = now_s - since_s >= _DOUBTFUL_S and (is_in_vain or now_s - began_s >= within_s)
            else:
                return
            if is_settled:
                return
            yield from poll.remind("the cluster", f": {self._health.summary}")

    def _awaited(self) -> list[str]:
        """Return the services that are down. With `--restore`, return those that are not ready for their backup."""
        if restores := [pair for pair in self._pairs() if pair.name in self._choices.restore]:
            return [pair.name for pair in restores if not (pair.primary and has_ended(pair.primary.module))]
        return self._health.named(ServiceState.DOWN)

    def _needs_person(self, service: str) -> bool:
        """Return whether waiting for `service` is of no use: its start has failed, or it waits for a backup."""
        primaries = (pair.primary for pair in self._pairs() if pair.name == service and pair.primary)
        is_stuck = any(start_failure(primary.module) or primary.mirror.get("restoring") for primary in primaries)
        return is_stuck and service not in self._choices.restore

    # ---- asking and acting ----

    def _describe(self, *, dry_run: bool = False) -> Steps[str]:
        """Return what is left as text, after asking the nodes when their replicas were last written.

        Also keeps the plan's JSON data for the result. If there are no actions, the first obstacle is left out unless
        `dry_run` is set, because a question or an error will state it.
        """
        last_writes = {}
        for pair in self._pairs():
            # A resync has written a half-synced replica last, which says nothing about the age of its data.
            whole = (
                replica
                for replica in pair.replicas
                if replica.content in (ReplicaContent.CONSISTENT, ReplicaContent.NEW)
            )
            for replica in whole if pair.is_split or not self._health.of(pair.name).nodes else ():
                with suppress(FarmError):  # No decision rests on it.
                    ask = partial(self._on(replica.node).client().last_write, pair.name)
                    last_writes[pair.name, replica.node] = (yield from slow_call(ask, "the age of a replica")).data[
                        "at"
                    ]
        self._shown = plan_data(self._health, self._plan, last_writes)
        ends_here = not (dry_run or self._plan.actions)  # Then a question or the error says the first obstacle.
        obstacles = self._shown["obstacles"][1:] if ends_here else self._shown["obstacles"]
        return situation_text(self._shown | {"obstacles": obstacles}, datetime.now(UTC))

    def _ask_which_replica(self) -> bool:
        """Ask the operator which replica to keep wherever farmd cannot decide. Return whether one was chosen."""
        keep = dict(self._choices.keep)
        for obstacle in filter(recovery.REPLICA_NOT_CHOSEN.matches, self._plan.obstacles):
            question = f"Whose files of {obstacle.service} do you keep?"
            if self._choose and (node := self._choose(question, obstacle.values["nodes"])):
                keep[obstacle.service] = node
        has_chosen = keep != self._choices.keep
        self._choices = replace(self._choices, keep=keep)
        return has_chosen

    def _run_actions(self) -> Steps[None]:
        """Carry out the plan's actions in order. Stop after one that forces a quorum, which needs a new plan."""
        for action in self._plan.actions:
            yield Progress(action.verb, f"-> {action_text(action)}", action.node, asdict(action))
            pair_nodes = [node for pair in self._pairs() if pair.name == action.module for node in pair.nodes]
            yield from give_command(self._on(action.node), action, consent_for(action, self._plan, pair_nodes))
            self._done.append({**asdict(action), "text": action_text(action)})
            if action.verb is RecoveryVerb.ALONE:
                return  # Only now can the registers be read, and other nodes may join.

    # ---- the end ----

    def _still_down(self, down: list[str]) -> FarmError:
        health = self._health
        problem = next((candidate for candidate in health.problems if candidate.get("module") in down), None)
        return recovery.STILL_DOWN.error(
            services=down,
            cause=problem["text"] if problem else health.of(down[0]).why,
            remedy=problem["next_step"] if problem else health.remedy,
            modules=[pair.name for pair in self._pairs() if pair.primary and start_failure(pair.primary.module)],
        )

    def _result(self, text: str = "", *, dry_run: bool = False) -> Progress:
        """Return the final step, with `text` or else a summary of what is served and what remains to do.

        Its JSON answer lists the actions that were carried out, or with `dry_run` those that are planned.
        """
        health = self._health
        remaining = list(remaining_steps(health))
        lines = [] if self._done else ["Nothing to recover: the cluster needs no decision."]
        lines += (
            f"{service.name} is served by {listed(service.nodes)}." for service in health.services if service.nodes
        )
        lines += (f"{name} is not served yet." for name in health.named(ServiceState.DOWN))
        lines += [section("What remains to do", remaining)] if remaining else []
        data = {**self._shown, **health.as_data(), "dry_run": dry_run, "remaining": remaining}
        if dry_run:
            data["plan"] = to_json(change_plan(self._plan))
        else:
            data |= {"actions": self._done, "losses": self._accepted if self._done else [], "obstacles": []}
        answer = envelope("Recovery", data, node=self._me)
        return Progress("done", text or "\n".join(lines), outcome="done", kind="result", answer=answer)


def _require_known(option: str, names: Collection[str], what: str, known: Collection[str]) -> None:
    """Raise FarmError if one of the `names` given to `option` is not in `known`. `what` is the kind of name."""
    for name in names:
        if name not in known:
            raise recovery.UNKNOWN_NAME.error(option=option, name=repr(name), what=what, known=known)


def _outline(plan: RecoveryPlan) -> object:
    """Return a comparable form of `plan`, without its obstacles' values, which may change from poll to poll."""
    return replace(plan, obstacles=()), [obstacle.kind for obstacle in plan.obstacles]


def _steady_s(plan: RecoveryPlan) -> float:
    """Return how long `plan` must stay unchanged before it counts; longer if booting nodes could explain it."""
    if plan.actions:
        is_doubtful = not plan.must_be_off and any(action.verb is RecoveryVerb.ALONE for action in plan.actions)
    else:
        is_doubtful = any(map(recovery.MISSING_NODE_RUNS.matches, plan.obstacles))  # All that must be mended first.
    return _DOUBTFUL_S if is_doubtful else _STEADY_S
