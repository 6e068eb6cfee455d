# SPDX-License-Identifier: Apache-2.0
"""SafeKit's documented behaviour as a second, simple model beside the machine and the rules; and proof that it sees.

In one thing farmd is kinder: a wait for what is missing does not count as a failure, as it ends by itself.

Each mutant is a fault that somebody could make: with it the same comparison has to fail.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from farmd.config.module import failover_rules
from farmd.config.module.failover_rules import parse_rules
from farmd.config.module.values import ModuleAction, ModuleMode
from farmd.model.runtime.resources import ResourceState
from farmd.modules import decisions, machine
from farmd.modules.decisions import evaluate
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import ModuleMachine, ScriptCall
from tests.support.modules.machine import Run

MAX_LOOP = 3

STARTS = {"farm": ["start_both"], "light": ["start_both", "start_prim", "start_sec"]}
STOPS = {"farm": ["stop_both"], "light": ["stop_sec", "stop_prim", "stop_both"]}
"""From the reference's picture of the automaton."""


@dataclass
class Reference:
    """What SafeKit's guide says, for scripts that take no time."""

    mode: str
    state: str = "STOP"
    failures: int = 0
    missing: bool = False
    scripts: list[str] = field(default_factory=list)

    def step(self, what: str) -> list[str]:
        """The scripts that run because of it."""
        self.scripts = []
        runs = self.state in ("UP", "ALONE")
        if what in ("start", "stop", "restart", "stopstart"):
            self.failures = 0  # An administrator's command forgives.
        if what == "start" and self.state == "STOP":
            self._wait()
        elif what == "stop" and self.state != "STOP":
            self._leave()
        elif what in ("restart", "fail restart") and runs and self._allowed(what):
            self.scripts += [*STOPS[self.mode], *self._forced(), *STARTS[self.mode]]
        elif what in ("stopstart", "fail stopstart") and runs and self._allowed(what):
            self._leave()
            self._wait()
        elif what == "fail stop" and runs:
            self._leave()
        elif what == "missing" and not self.missing:
            self.missing = True
            if runs:
                self._leave()
                self._wait()
        elif what == "back" and self.missing:
            self.missing = False
            if self.state == "WAIT":
                self._run()
        return self.scripts

    def _allowed(self, what: str) -> bool:
        """The fourth failure in the interval stops the module."""
        if not what.startswith("fail"):
            return True
        self.failures += 1
        if self.failures > MAX_LOOP:
            self._leave()
        return self.failures <= MAX_LOOP

    def _wait(self) -> None:
        self.scripts += ["transition", "prestart"]
        self.state = "WAIT"
        if not self.missing:
            self._run()

    def _run(self) -> None:
        self.scripts += ["transition", *STARTS[self.mode]]
        self.state = "UP" if self.mode == "farm" else "ALONE"

    def _leave(self) -> None:
        if self.state == "WAIT":
            self.scripts += ["poststop", "transition"]
        else:
            self.scripts += [*STOPS[self.mode], "transition", *self._forced(), "poststop", "transition"]
        self.state = "STOP"

    def _forced(self) -> list[str]:
        return [f"{name} force" for name in STOPS[self.mode]]


STEPS = [
    *("start", "start", "stop", "restart", "stopstart", "missing", "back"),
    *("fail restart", "fail restart", "fail stopstart", "fail stop"),
]


def first_difference(seeds: range) -> str:
    """Where the machine does something else than the reference; "" if nowhere."""
    for seed in seeds:
        chance = random.Random(seed)
        mode = ModuleMode.FARM if seed % 2 else ModuleMode.LIGHT
        run, model = Run(mode, MAX_LOOP), Reference(mode.value)
        for step in chance.choices(STEPS, k=30):
            ran, expected = run.take(_order(run.machine, step)), model.step(step)
            if (ran, run.machine.state) != (expected, model.state):
                return f"seed {seed}, {step}: {ran} to {run.machine.state}, not {expected} to {model.state}"
    return ""


def _order(one: ModuleMachine, step: str) -> list[Any]:
    kind, _, action = step.partition(" ")
    if kind == "fail":
        # Checks look only while the application runs.
        return one.fail(ModuleAction(action), "x", 0.0) if one.serves else []
    if kind in ("missing", "back"):
        return one.update_wait_cause("x" if kind == "missing" else "", 0.0, unsure=False)
    return one.start() if kind == "start" else one.stop() if kind == "stop" else one.command(ModuleAction(kind))


def test_the_machine_does_what_the_reference_says() -> None:
    assert first_difference(range(300)) == ""


def _rows(change: Callable[[tuple[ScriptCall, ...]], tuple[ScriptCall, ...]]) -> dict[Any, Any]:
    return {key: replace(row, scripts=change(row.scripts)) for key, row in machine._TABLE.items()}


def _forgetful(self: LoopCounter, now_s: float) -> bool:
    self._at.append(now_s)
    return self.count(now_s) <= self.max_loop + 1


def _stays_wanted(self: ModuleMachine, kind: str, text: str, cause: str) -> list[Any]:
    self.failure = text
    return []


def _never_again(self: ModuleMachine, waits_for: str, now_s: float, *, unsure: bool) -> list[Any]:
    self.waits_for = waits_for
    return self.fail(ModuleAction.WAIT, waits_for, now_s) if waits_for and self.serves else []


MACHINE_MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "no forced stop": (machine, "_TABLE", _rows(lambda calls: tuple(one for one in calls if not one.force))),
    "stops in another order": (machine, "_TABLE", _rows(lambda calls: tuple(reversed(calls)))),
    "no transition script": (machine, "_TABLE", _rows(lambda calls: tuple(c for c in calls if c.name != "transition"))),
    "one failure more": (LoopCounter, "allow", _forgetful),
    "orders forgive nothing": (LoopCounter, "reset", lambda self: None),
    "it never gives up": (ModuleMachine, "_give_up", _stays_wanted),
    "what is back starts nothing": (ModuleMachine, "update_wait_cause", _never_again),
}


@pytest.mark.parametrize("name", MACHINE_MUTANTS)
def test_a_machine_with_a_fault_is_found_out(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MACHINE_MUTANTS[name])

    assert first_difference(range(300)) != ""


# -- failover rules ---------------------------------------------------------------------------------------------------

NAMES = ["tcp.a", "tcp.b", "ip.a", "ip.b"]


def _condition(chance: random.Random, depth: int) -> tuple[str, Callable[[dict[str, str]], bool]]:
    """A random condition as SafeKit writes it, and what it means, said in Python."""
    if depth and chance.random() < 0.6:
        left, right = _condition(chance, depth - 1), _condition(chance, depth - 1)
        if chance.random() < 0.25:
            return f"!({left[0]})", lambda values: not left[1](values)
        if chance.random() < 0.5:
            return f"({left[0]} && {right[0]})", lambda values: left[1](values) and right[1](values)
        return f"({left[0]} || {right[0]})", lambda values: left[1](values) or right[1](values)
    family, ident = chance.choice(["tcp", "ip"]), chance.choice(["a", "b", "*", "?"])
    state, equal = chance.choice(["up", "down"]), chance.random() < 0.8
    many = all if ident == "*" else any

    def holds(values: dict[str, str]) -> bool:
        meant = [
            value for name, value in values.items() if name.split(".")[0] == family and ident in ("*", "?", name[-1])
        ]
        return many((value == state) is equal for value in meant)

    return f"{family}.{ident} {'==' if equal else '!='} {state}", holds


def rule_difference(seeds: range) -> str:
    """A condition that is judged otherwise than it reads; "" if there is none."""
    for seed in seeds:
        chance = random.Random(seed)
        text, holds = _condition(chance, 3)
        values = {name: chance.choice(["up", "down"]) for name in NAMES}
        resources = {name: ResourceState(value) for name, value in values.items()}
        if bool(evaluate(parse_rules(f"x: if ({text}) then stop();"), resources)) is not holds(values):
            return f"{text} of {values}"
    return ""


def test_rules_mean_what_they_say() -> None:
    assert rule_difference(range(3000)) == ""


RULE_MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "? needs all": (decisions, "_compare", lambda one, all_, causes: _all(one, all_)),
    "names are ignored": (decisions, "matches", lambda pattern, name: pattern.split(".")[0] == name.split(".")[0]),
    "! is ignored": (decisions, "_holds", lambda one, all_, causes: _without_not(one, all_)),
}


def _all(one: Any, resources: Any) -> bool:
    meant = [state for name, state in resources.items() if failover_rules.matches(one.resource, name)]
    return bool(meant) and all((state is one.state) is one.equal for state in meant)


def _without_not(one: Any, resources: Any) -> bool:
    if isinstance(one, failover_rules.Comparison):
        return decisions._compare(one, resources, {})
    results = [_without_not(part, resources) for part in one.parts]
    return any(results) if one.operator == "||" else all(results)


@pytest.mark.parametrize("name", RULE_MUTANTS)
def test_rules_with_a_fault_are_found_out(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*RULE_MUTANTS[name])

    assert rule_difference(range(3000)) != ""
