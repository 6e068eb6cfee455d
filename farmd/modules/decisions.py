# SPDX-License-Identifier: Apache-2.0
"""From what checks say to what is due: default rules, the module's own, and the values that decided. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.failover_rules import Comparison, Expression, FailoverRule, matches, parse_rules, resources_of
from farmd.config.module.values import CheckKind, ModuleAction, ModuleCheck, ModuleConfig
from farmd.model.resources import ResourceState

Resources = Mapping[str, ResourceState]
"""`class.id` -> state."""

ANSWERS = tuple(kind for kind, syntax in CHECK_SYNTAX.items() if syntax.asks_application)
"""Kinds of checks that ask the application itself."""
_CLASS_LABELS = {
    CheckKind.INTERFACE: "interface_failure",
    CheckKind.ADDRESS: "ip_failure",
    CheckKind.MODULE: "module_failure",
}
"""SafeKit has one rule for all checks of these classes, by these names."""
_PREFIXES = {CheckKind.TCP: "t", CheckKind.PING: "p", CheckKind.SCRIPT: "c"}


@dataclass(frozen=True, slots=True)
class RuleVerdict:
    """A rule whose condition is true, with the resources that made it so."""

    rule: FailoverRule
    causes: tuple[tuple[str, ResourceState], ...]


@dataclass(frozen=True, slots=True)
class Due:
    """What rules ask for now."""

    waits_for: str
    """The cause of the first `wait` that holds; "" if none does."""
    unsure: bool
    """A resource that a `wait` asks about is still `init`."""
    action: ModuleAction
    """The strongest of the other actions that hold."""
    cause: str
    verdicts: tuple[RuleVerdict, ...]

    @property
    def resources(self) -> set[str]:
        """The resources because of which `action` is due."""
        return {name for one in self.verdicts if one.rule.action is self.action for name, _ in one.causes}

    def why(self, action: ModuleAction) -> dict[str, object]:
        """For an event's data: the label of the rule that asks for `action`, and the values that make it do so."""
        for one in self.verdicts:
            if one.rule.action is action:
                return {"failover_rule": one.rule.label, "resources": {name: str(state) for name, state in one.causes}}
        return {}


def failover_rules(config: ModuleConfig) -> tuple[FailoverRule, ...]:
    """The module's own rules, then a default rule for each check, unless an own rule has the same label."""
    own = parse_rules(config.failover)
    if not config.default_rules:
        return own
    taken = {rule.label for rule in own}
    weighted = {check.kind for check in config.checks if check.weight}
    defaults = [_default(check, weighted) for check in config.checks if check.action is not ModuleAction.NONE]
    return (*own, *dict.fromkeys(rule for rule in defaults if rule.label not in taken))


def decide(rules: tuple[FailoverRule, ...], resources: Resources, texts: dict[str, str]) -> Due:
    """What is due. `texts` says in words what each resource's check saw last."""
    verdicts = evaluate(rules, resources)
    waits = [one for one in verdicts if one.rule.action is ModuleAction.WAIT]
    others = [one for one in verdicts if one.rule.action is not ModuleAction.WAIT]
    strongest = max(others, key=lambda one: one.rule.action.strength, default=None)
    asked = [name for rule in rules if rule.action is ModuleAction.WAIT for name in resources_of(rule.condition)]
    unsure = any(
        state is ResourceState.INIT and any(matches(name, resource) for name in asked)
        for resource, state in resources.items()
    )
    return Due(
        waits_for=_words(waits[0], texts) if waits else "",
        unsure=unsure,
        action=ModuleAction.NONE if strongest is None else strongest.rule.action,
        cause="" if strongest is None else _words(strongest, texts),
        verdicts=tuple(verdicts),
    )


def is_about_answers(due: Due, checks: Sequence[ModuleCheck]) -> bool:
    """Whether a restart is due only because the application, which runs, answers badly or not at all."""
    asked = {check.resource for check in checks if check.kind in ANSWERS}
    return due.action in (ModuleAction.RESTART, ModuleAction.STOPSTART, ModuleAction.SWAP) and due.resources <= asked


def evaluate(rules: tuple[FailoverRule, ...], resources: Resources) -> list[RuleVerdict]:
    """Every rule whose condition is true for these resources, in the order of `rules`."""
    found = []
    for rule in rules:
        causes: dict[str, ResourceState] = {}
        if _holds(rule.condition, resources, causes):
            found.append(RuleVerdict(rule, tuple(sorted(causes.items()))))
    return found


def _default(check: ModuleCheck, weighted: set[CheckKind]) -> FailoverRule:
    """A rule for a whole class would also act on its checks with a weight, which only shift the priority."""
    if check.kind in _CLASS_LABELS and check.action is _class_action(check.kind):
        resource = check.resource if check.kind in weighted else f"{check.kind}.?"
        label = _CLASS_LABELS[check.kind]
    else:
        resource, label = check.resource, f"{_PREFIXES.get(check.kind, check.kind)}_{check.name}"
    return FailoverRule(label, Comparison(resource, ResourceState.DOWN), check.action)


def _class_action(kind: CheckKind) -> ModuleAction:
    return ModuleAction.STOPSTART if kind is CheckKind.ADDRESS else ModuleAction.WAIT


def _words(verdict: RuleVerdict, texts: dict[str, str]) -> str:
    """The causes in words: what the checks saw, or the resources' values."""
    said = [texts.get(name) or f"{name} is {state}" for name, state in verdict.causes]
    return "; ".join(said) or f"rule {verdict.rule.label} holds"


def _holds(expression: Expression, resources: Resources, causes: dict[str, ResourceState]) -> bool:
    if isinstance(expression, Comparison):
        return _compare(expression, resources, causes)
    if expression.operator == "!":
        return not _holds(expression.parts[0], resources, causes)
    results = [_holds(part, resources, causes) for part in expression.parts]  # All: the causes should be complete.
    return all(results) if expression.operator == "&&" else any(results)


def _compare(comparison: Comparison, resources: Resources, causes: dict[str, ResourceState]) -> bool:
    meant = {name: state for name, state in resources.items() if matches(comparison.resource, name)}
    fitting = {name: state for name, state in meant.items() if (state is comparison.state) is comparison.equal}
    holds = bool(fitting) and (len(fitting) == len(meant) or not comparison.resource.endswith(".*"))
    if holds:
        causes |= fitting
    return holds
