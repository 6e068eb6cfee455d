# SPDX-License-Identifier: Apache-2.0
"""Looks, plans, asks and acts, again and again, until clients are served.

It looks again after each answer: a missing node may have returned while the person was thinking.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

from farmd.base.envelope import envelope
from farmd.base.errors import FarmError, Refused, TimedOut
from farmd.base.phrases import listed
from farmd.diagnosis import ClusterDiagnosis, ServiceState, diagnose
from farmd.diagnosis.cluster import is_explained
from farmd.diagnosis.replicas import PairLeft, ReplicaContent, pairs_left
from farmd.findings.catalogue import recovery
from farmd.operations.clients import Clients
from farmd.operations.module_condition import start_failure
from farmd.operations.progress import Progress, Steps, in_thread, is_restarting, retry, slow_call, wait
from farmd.operations.recover.commands import give_command, has_ended
from farmd.operations.recover.consent import RecoveryConsent
from farmd.operations.recover.plan import RecoveryChoices, RecoveryPlan, RecoveryVerb, missing_nodes, plan_recovery
from farmd.operations.recover.report import action_text, plan_data, plan_text, remaining_steps, section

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

    def __init__(self, cluster: Clients, choices: RecoveryChoices, consent: RecoveryConsent) -> None:
        """Raises FarmError if this server is in no cluster, or if a name is unknown."""
        self._cluster = cluster
        self._choices = choices
        self._consent = consent
        self._me = ""
        self._health = self._ask_nodes()
        self._plan = RecoveryPlan()
        self._shown = plan_data(self._health, self._plan, {})
        self._done: list[dict[str, Any]] = []
        self._accepted: list[dict[str, Any]] = []
        self._check_names()

    def preview(self) -> Steps[None]:
        """Show the plan, and change nothing."""
        yield from self._settle(0)
        if self._plan == RecoveryPlan():
            yield self._result(dry_run=True)
        else:
            yield self._result((yield from self._describe(dry_run=True)), dry_run=True)

    def carry_out(self, within_s: float) -> Steps[None]:
        """End the outage. Services get `within_s` to serve; with 0 nobody waits for them."""
        tried: list[RecoveryPlan] = []
        while True:
            yield from self._settle(within_s)
            plan = self._plan
            if not self._consent.covers(plan) or (plan.obstacles and not plan.actions):
                yield Progress("plan", (yield from self._describe()), values=self._shown, is_in_answer=True)
                if self._choose():
                    continue
            if not plan.actions:
                break
            if not self._consent.covers(plan):
                self._consent.obtain(plan)
                self._accepted += (one for one in self._shown["losses"] if one not in self._accepted)
                continue
            tried.append(plan)
            if tried.count(plan) > _TRIES:
                raise recovery.RECOVERY_STUCK.error()
            try:
                yield from self._act()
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
        client = self._cluster.client()
        is_started = self._me or os.path.exists(self._cluster.socket)  # After a boot, its engine follows in seconds.
        answer = retry(client.status, _RESTART_S if is_started else 0, is_restarting, _POLL_S)
        if not answer.data["farm"] or is_explained(answer.data):
            raise recovery.NOTHING_TO_RECOVER.error()
        self._me = answer.node
        return diagnose(answer.data, client.other_statuses(answer.data, self._cluster.timeout_s))

    def _pairs(self) -> list[PairLeft]:
        return list(pairs_left(self._health.view, self._health.statuses))

    def _check_names(self) -> None:
        choices = self._choices
        pairs = {pair.name: pair for pair in self._pairs()}
        members = [one["name"] for one in self._health.view["members"]]
        modules = {
            "--keep": choices.keep,
            "--restore": choices.restore,
            "--restored": choices.restored,
            "--accept-loss": self._consent.accept_loss,
        }
        for option, names in modules.items():
            _require_known(option, names, "mirror module", pairs)
        _require_known("--off", self._consent.off, "node", members)
        for name, node in choices.keep.items():
            present = [one for one in pairs[name].nodes if one not in missing_nodes(self._health)]
            _require_known("--keep", [node], f"running node with a replica of {name}", present)
        for name in set(choices.restore) & set(choices.restored):
            raise recovery.OPTIONS_CONTRADICT.error(options=[f"--restore {name}", f"--restored {name}"])

    def _look(self) -> None:
        self._health = self._ask_nodes()
        self._plan = plan_recovery(self._health, self._choices)
        clients = {node: replace(self._on(node), timeout_s=_KNOCK_S).client() for node in self._plan.must_be_off}
        knocks = {node: in_thread(client.status)[1] for node, client in clients.items()}
        if answering := [node for node, knock in knocks.items() if not knock.exception()]:
            self._plan = plan_recovery(self._health, self._choices, answering)

    def _settle(self, within_s: float) -> Steps[None]:
        """Look until there is a steady plan, or all is served. Without either, give up after `within_s`."""
        began_s = time.monotonic()
        since_s = began_s

        def is_settled() -> bool:
            nonlocal since_s
            before = _outline(self._plan)
            self._look()
            plan = self._plan
            now_s = time.monotonic()
            if _outline(plan) != before:
                since_s = now_s
            if plan.actions and self._consent.covers(plan):
                return True
            if plan != RecoveryPlan():
                return now_s - since_s >= _steady_s(plan)
            if not (awaited := self._awaited()):
                return True
            is_in_vain = all(map(self._needs_person, awaited))
            return now_s - since_s >= _DOUBTFUL_S and (is_in_vain or now_s - began_s >= within_s)

        yield from wait(
            is_settled,
            within_s + _SETTLE_S,
            what="the cluster",
            why=lambda: f": {self._health.summary}",
            every_s=_POLL_S,
            ignores=(),
        )

    def _awaited(self) -> list[str]:
        """Return the services that are down. With `--restore`, return those that are not ready for their backup."""
        if restores := [pair for pair in self._pairs() if pair.name in self._choices.restore]:
            return [pair.name for pair in restores if not (pair.primary and has_ended(pair.primary.module))]
        return self._health.named(ServiceState.DOWN)

    def _needs_person(self, service: str) -> bool:
        """Return whether waiting is of no use: its start has failed, or it waits for a backup."""
        primaries = (pair.primary for pair in self._pairs() if pair.name == service and pair.primary)
        is_stuck = any(start_failure(one.module) or one.mirror.get("restoring") for one in primaries)
        return is_stuck and service not in self._choices.restore

    # ---- asking and acting ----

    def _describe(self, *, dry_run: bool = False) -> Steps[str]:
        last_writes = {}
        for pair in self._pairs():
            # A resync has written a half-synced replica last, which says nothing about the age of its data.
            whole = (one for one in pair.replicas if one.content in (ReplicaContent.CONSISTENT, ReplicaContent.NEW))
            for one in whole if pair.is_split or not self._health.of(pair.name).nodes else ():
                with suppress(FarmError):  # No decision rests on it.
                    ask = partial(self._on(one.node).client().last_write, pair.name)
                    last_writes[pair.name, one.node] = (yield from slow_call(ask, "the age of a replica")).data["at"]
        self._shown = plan_data(self._health, self._plan, last_writes)
        ends_here = not (dry_run or self._plan.actions)  # Then a question or the error says the first obstacle.
        obstacles = self._shown["obstacles"][1:] if ends_here else self._shown["obstacles"]
        return plan_text(self._shown | {"obstacles": obstacles}, datetime.now(UTC))

    def _choose(self) -> bool:
        """Ask whose files count, where only a person can say. Returns whether one was chosen."""
        keep = dict(self._choices.keep)
        for one in filter(recovery.REPLICA_NOT_CHOSEN.matches, self._plan.obstacles):
            question = f"Whose files of {one.service} do you keep?"
            if self._consent.choose and (node := self._consent.choose(question, one.values["nodes"])):
                keep[one.service] = node
        has_chosen = keep != self._choices.keep
        self._choices = replace(self._choices, keep=keep)
        return has_chosen

    def _act(self) -> Steps[None]:
        for action in self._plan.actions:
            yield Progress(action.verb, f"-> {action_text(action)}", action.node, asdict(action))
            yield from give_command(self._on(action.node), action)
            self._done.append({**asdict(action), "text": action_text(action)})
            if action.verb is RecoveryVerb.ALONE:
                return  # Only now can the registers be read, and other nodes may join.

    # ---- the end ----

    def _still_down(self, down: list[str]) -> FarmError:
        health = self._health
        problem = next((one for one in health.problems if one.get("module") in down), None)
        return recovery.STILL_DOWN.error(
            services=down,
            cause=problem["text"] if problem else health.of(down[0]).why,
            remedy=problem["next_step"] if problem else health.remedy,
            modules=[pair.name for pair in self._pairs() if pair.primary and start_failure(pair.primary.module)],
        )

    def _result(self, text: str = "", *, dry_run: bool = False) -> Progress:
        health = self._health
        remaining = list(remaining_steps(health))
        lines = [] if self._done else ["Nothing to recover: the cluster needs no decision."]
        lines += (f"{one.name} is served by {listed(one.nodes)}." for one in health.services if one.nodes)
        lines += (f"{name} is not served yet." for name in health.named(ServiceState.DOWN))
        lines += [section("What remains to do", remaining)] if remaining else []
        data = {**self._shown, **health.as_data(), "dry_run": dry_run, "remaining": remaining}
        if not dry_run:
            data |= {"actions": self._done, "losses": self._accepted if self._done else [], "obstacles": []}
        answer = envelope("Recovery", data, node=self._me)
        return Progress("done", text or "\n".join(lines), outcome="done", kind="result", answer=answer)


def _require_known(option: str, names: Collection[str], what: str, known: Collection[str]) -> None:
    for name in names:
        if name not in known:
            raise recovery.UNKNOWN_NAME.error(option=option, name=repr(name), what=what, known=known)


def _outline(plan: RecoveryPlan) -> object:
    """Return the plan without the values of its obstacles, which may change from look to look."""
    return replace(plan, obstacles=()), [one.kind for one in plan.obstacles]


def _steady_s(plan: RecoveryPlan) -> float:
    if plan.actions:
        is_doubtful = not plan.must_be_off and any(one.verb is RecoveryVerb.ALONE for one in plan.actions)
    else:
        is_doubtful = any(map(recovery.MISSING_NODE_RUNS.matches, plan.obstacles))  # All that must be mended first.
    return _DOUBTFUL_S if is_doubtful else _STEADY_S
