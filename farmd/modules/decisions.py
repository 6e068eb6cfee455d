# SPDX-License-Identifier: Apache-2.0
"""Evaluates a module's own and default failover rules against the states of its checks. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from farmd.config.app.values import WEB
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.failover_rules import Comparison, Expression, FailoverRule, matches, parse_rules, resources_of
from farmd.config.module.values import CheckKind, ModuleAction, ModuleCheck, ModuleConfig, service_checks
from farmd.model.runtime.resources import ResourceState
from farmd.modules.apps import layout

Resources = Mapping[str, ResourceState]
"""`class.id` -> state."""

ANSWERS = (*(kind for kind, syntax in CHECK_SYNTAX.items() if syntax.asks_application), CheckKind.CONTAINERS)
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
    """The actions that a module's failover rules call for now, with their causes."""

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
        return {name for verdict in self.verdicts if verdict.rule.action is self.action for name, _ in verdict.causes}

    def event_data(self, action: ModuleAction) -> dict[str, object]:
        """Return an event's data for `action`: the label of the failover rule that calls for it, and that rule's
        causes.

        The result is empty if no rule calls for `action`.
        """
        for verdict in self.verdicts:
            if verdict.rule.action is action:
                return {
                    "failover_rule": verdict.rule.label,
                    "resources": {name: str(state) for name, state in verdict.causes},
                }
        return {}


def worker_checks(config: ModuleConfig) -> tuple[ModuleCheck, ...]:
    """Return the checks of the module's workers. They move no clients; only `farmd.modules.workers` acts on them."""
    if config.application is None:
        return ()
    prefix = layout.unit(config.application.name, "worker-")
    return service_checks(unit for unit in config.services if unit.startswith(prefix))


def failover_rules(config: ModuleConfig) -> tuple[FailoverRule, ...]:
    """Return the module's own failover rules, then a default rule for each check that has an action.

    A default rule is left out if an own rule has its label; all are left out if `default_rules` is off.
    """
    own = parse_rules(config.failover)
    if not config.default_rules:
        return own
    taken = {rule.label for rule in own}
    weighted = {check.kind for check in config.checks if check.weight}
    workers = worker_checks(config)
    acting = (check for check in config.checks if check.action is not ModuleAction.NONE and check not in workers)
    defaults = [_default_rule(check, weighted) for check in acting]
    return (*own, *dict.fromkeys(rule for rule in defaults if rule.label not in taken))


def decide(rules: tuple[FailoverRule, ...], resources: Resources, texts: dict[str, str]) -> Due:
    """Evaluate the failover `rules`, and return the actions that are due.

    `texts` has the last message of each resource's check, from which the causes are worded.
    """
    verdicts = evaluate(rules, resources)
    waits = [verdict for verdict in verdicts if verdict.rule.action is ModuleAction.WAIT]
    others = [verdict for verdict in verdicts if verdict.rule.action is not ModuleAction.WAIT]
    strongest = max(others, key=lambda verdict: verdict.rule.action.strength, default=None)
    asked = [name for rule in rules if rule.action is ModuleAction.WAIT for name in resources_of(rule.condition)]
    unsure = any(
        state is ResourceState.INIT and any(matches(name, resource) for name in asked)
        for resource, state in resources.items()
    )
    return Due(
        waits_for=_describe_causes(waits[0], texts) if waits else "",
        unsure=unsure,
        action=ModuleAction.NONE if strongest is None else strongest.rule.action,
        cause="" if strongest is None else _describe_causes(strongest, texts),
        verdicts=tuple(verdicts),
    )


def is_about_answers(due: Due, checks: Sequence[ModuleCheck]) -> bool:
    """Return whether a restart is due only because the running application answers badly or not at all."""
    asked = {check.resource for check in checks if check.kind in ANSWERS}
    return due.action in (ModuleAction.RESTART, ModuleAction.STOPSTART, ModuleAction.SWAP) and due.resources <= asked


def services_to_restart(config: ModuleConfig, resources: Collection[str]) -> tuple[str, ...]:
    """Return the services that a restart is limited to if `resources` have caused it; empty means all.

    In an application those are the units that have failed, and never a worker. In other modules a service may stand on
    those before it.
    """
    checks = [check for check in config.checks if check.resource in resources]
    if config.application is None:
        return next((check.services for check in checks), ())
    workers = {check.target for check in worker_checks(config)}
    failed = {layout.unit(check.application, WEB) if check.application else check.target for check in checks}
    is_known = failed and failed <= set(config.services)
    services = tuple(unit for unit in config.services if (unit in failed if is_known else unit not in workers))
    return () if services == config.services else services


def evaluate(rules: tuple[FailoverRule, ...], resources: Resources) -> list[RuleVerdict]:
    """Return a verdict for every rule whose condition is true for `resources`, in the order of `rules`."""
    verdicts = []
    for rule in rules:
        causes: dict[str, ResourceState] = {}
        if _holds(rule.condition, resources, causes):
            verdicts.append(RuleVerdict(rule, tuple(sorted(causes.items()))))
    return verdicts


def _default_rule(check: ModuleCheck, weighted: set[CheckKind]) -> FailoverRule:
    """Return the default failover rule for `check`.

    Kinds in `weighted` get a rule per check: a rule for the whole class would also act on its checks with a weight,
    which only shift the priority.
    """
    if check.kind in _CLASS_LABELS and check.action is _class_action(check.kind):
        resource = check.resource if check.kind in weighted else f"{check.kind}.?"
        label = _CLASS_LABELS[check.kind]
    else:
        resource, label = check.resource, f"{_PREFIXES.get(check.kind, check.kind)}_{check.name}"
    return FailoverRule(label, Comparison(resource, ResourceState.DOWN), check.action)


def _class_action(kind: CheckKind) -> ModuleAction:
    """Return the action of SafeKit's default rule for all checks of the class `kind`."""
    return ModuleAction.STOPSTART if kind is CheckKind.ADDRESS else ModuleAction.WAIT


def _describe_causes(verdict: RuleVerdict, texts: dict[str, str]) -> str:
    """Return why the rule of `verdict` fired: its checks' messages from `texts`, or else its resources' states."""
    messages = [texts.get(name) or f"{name} is {state}" for name, state in verdict.causes]
    return "; ".join(messages) or f"rule {verdict.rule.label} holds"


def _holds(expression: Expression, resources: Resources, causes: dict[str, ResourceState]) -> bool:
    """Return whether a rule's `expression` is true, and add the resources that matched to `causes`."""
    if isinstance(expression, Comparison):
        return _compare(expression, resources, causes)
    if expression.operator == "!":
        return not _holds(expression.parts[0], resources, causes)
    results = [_holds(part, resources, causes) for part in expression.parts]  # All: the causes should be complete.
    return all(results) if expression.operator == "&&" else any(results)


def _compare(comparison: Comparison, resources: Resources, causes: dict[str, ResourceState]) -> bool:
    """Return whether `comparison` is true for `resources`, and if so add the matching resources to `causes`.

    A name that ends in `.*` needs all its resources to match; any other name needs one.
    """
    selected = {name: state for name, state in resources.items() if matches(comparison.resource, name)}
    fitting = {name: state for name, state in selected.items() if (state is comparison.state) is comparison.equal}
    holds = bool(fitting) and (len(fitting) == len(selected) or not comparison.resource.endswith(".*"))
    if holds:
        causes |= fitting
    return holds
