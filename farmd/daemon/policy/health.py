# SPDX-License-Identifier: Apache-2.0
"""Decides from the engine's report whether this node should get new clients, for the health URLs. Pure.

The answer is yes only if every condition is known to hold right now. In doubt, a balancer must send no clients here.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from farmd.base.phrases import some_of
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import ClusterConfig, Delivery, FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.host.net.listeners import Listener
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.network.rules import Address, Rule, with_listeners
from farmd.modules.machine import ModuleState, Readiness

FARM_PATH = "/health"
RULE_PATH = "/health/rule/"
"""Followed by a rule's name, or by VIP:port/protocol (an IPv6 VIP in brackets)."""
MODULE_PATH = "/health/module/"
"""Followed by a module's name; for a module of mode `mirror` also by NAME/primary or NAME/secondary."""


@dataclass(frozen=True, slots=True)
class Health:
    """A health URL's answer: whether new clients may come, and a `reason` of one line without secrets."""

    healthy: bool
    reason: str


@dataclass(frozen=True, slots=True)
class ModuleQuestion:
    """What a path below `MODULE_PATH` asks. `/primary` asks the same as the path without a role."""

    name: str
    is_for_secondary: bool


@dataclass(frozen=True, slots=True)
class ModuleHere:
    """The state of a module on this node."""

    state: ModuleState
    readiness: Readiness
    serving: bool | None
    """Whether its application is healthy here; None until a new farmd has checked it."""


def module_at(path: str, config: FarmConfig) -> ModuleQuestion | None:
    """Return the module and role that the health URL `path` asks about.

    Returns None if it names no module, or a role that the module does not have.
    """
    for module in config.modules:
        roles = ("",) if module.pair is None else ("", "/primary", "/secondary")
        for role in roles:
            if path == f"{MODULE_PATH}{module.name}{role}":
                return ModuleQuestion(module.name, role == "/secondary")
    return None


def classify_module(
    config: FarmConfig,
    report: EngineReport,
    now_ns: int,
    asked: ModuleQuestion,
    here: ModuleHere | None,
    served: Collection[Listener],
) -> Health:
    """Return the health URL's answer for a module: whether this node should get its new clients, and why.

    If `asked` is for the secondary, the answer says whether this node is the ready standby. `served` are the listeners
    on this node, and `now_ns` is CLOCK_BOOTTIME.

    `here` is the module's state on this node; None on a node that never runs it.
    """
    if why := _why_node_unfit(config, report, now_ns):
        return Health(False, why)
    if here is None:
        return Health(False, f"module {asked.name} is not on {config.me.name}")
    state = f"module {asked.name} is {here.state} ({here.readiness}) on {config.me.name}"
    if asked.is_for_secondary:
        return Health((here.state, here.readiness) == (ModuleState.SECOND, Readiness.READY), state)
    rules = [rule for rule in config.rules if config.groups[rule.group].name == asked.name]
    # The view knows who has the clients, also while farmd starts again. But if a module that runs on one node fails,
    # its supervisor knows that before the view does.
    if rules and not (here.serving is False and asked.name in config.single):
        return classify(config, report, now_ns, rules, served)
    return Health(True, state) if here.serving else Health(False, f"{state}, and serves no clients there")


def rules_at(path: str, config: FarmConfig) -> tuple[Rule, ...] | None:
    """Return the rules that the health URL `path` asks about; None for an unknown path.

    `FARM_PATH` leaves out the rules of modules that run on one node at a time, because a standby node is healthy, too.
    """
    if path == FARM_PATH:
        return tuple(rule for rule in config.rules if rule.group in shared_groups(config))
    if not path.startswith(RULE_PATH):
        return None
    wanted = path.removeprefix(RULE_PATH)
    matching = tuple(rule for rule in config.rules if wanted in (rule.name, rule.served_at))
    return matching or None


def classify(
    config: FarmConfig, report: EngineReport, now_ns: int, rules: Sequence[Rule], served: Collection[Listener]
) -> Health:
    """Return whether new clients of `rules` may come to this node at `now_ns` (CLOCK_BOOTTIME), and why.

    The node must have a lease, a share in the group of each rule, and a listener for each among `served`. Without
    rules, it must have a share in all shared groups.
    """
    if why := _why_node_unfit(config, report, now_ns):
        return Health(False, why)
    groups = sorted({rule.group for rule in rules}) or shared_groups(config)
    for group in groups:
        if why := _why_no_share(config, report, group):
            return Health(False, why)
    for rule in unserved(config, rules, served):
        return Health(False, no_listener_text(config, rule))
    return Health(True, f"{config.me.name} takes new clients")


def shared_groups(config: FarmConfig) -> list[int]:
    """Return the indexes of the groups whose clients the nodes share.

    Each other group is a module's, and has all clients on one node.
    """
    return [group.index for group in config.groups if group.name not in config.single]


def owned_modules(config: FarmConfig, report: EngineReport) -> list[ModuleConfig]:
    """Return the modules with one owner whose clients all come to this node now; none without a lease.

    `report` must be from an engine that goes by `config`.
    """
    view = report.view
    if view is None or not report.has_lease:
        return []
    owners = {group.name: {node for node in view.members if view.weights[group.index][node]} for group in config.groups}
    return [module for module in config.modules if module.has_one_owner and owners.get(module.name) == {config.me.id}]


def unserved(config: FarmConfig, rules: Sequence[Rule], served: Collection[Listener]) -> tuple[Rule, ...]:
    """Return those of `rules` for which none of the listeners `served` exists on this node, although one should."""
    expected = {rule.index for rule in with_listeners(config.service_rules)}
    idle = {rule.index for rule in config.rules} - expected
    return tuple(
        rule
        for rule in rules
        if rule.index not in idle
        and not any(
            listener.takes(rule.protocol, place, rule.ports)
            for listener in served
            for place in _reached_at(config, rule)
        )
    )


def no_listener_text(config: ClusterConfig, rule: Rule) -> str:
    """Return the sentence that says that nothing on this node listens for `rule`."""
    where = f"{rule.protocol} port{'s' * (len(rule.ports) > 1)} {rule.ports_text}"
    return f"rule {rule.name}: nothing on {config.me.name} listens on {where}"


def named(rules: Sequence[Rule]) -> str:
    """Name `rules` for a message: one rule as `web (192.0.2.100:80)`, several rules by their names."""
    return rules[0].place if len(rules) == 1 else some_of([rule.name for rule in rules])


def _reached_at(config: ClusterConfig, rule: Rule) -> tuple[Address, ...]:
    """Return the addresses at which packets of `rule` arrive: the VIP and, behind a load balancer, this node's own."""
    if config.delivery is not Delivery.EXTERNAL:
        return (rule.vip,)
    return (rule.vip, *config.me.addresses)


def _why_node_unfit(config: ClusterConfig, report: EngineReport, now_ns: int) -> str:
    """Return why this node can take no clients at all, such as a missing lease; "" if it can."""
    name, view = config.me.name, report.view
    if config.me.role is not Role.NODE:
        return f"{name} is a witness and serves nothing"
    own_state = next((peer.state for peer in report.peers if peer.id == config.me.id), None)
    if own_state is MemberState.UNFIT:
        return f"clients cannot reach {name}"
    if report.phase in ("leaving", "closed"):
        return f"{name} is leaving the cluster"
    if view is None or config.me.id not in view.members:
        return f"{name} is not in the cluster's view"
    return f"{name} has no lease: it hears no majority of the voters" if report.deadline_ns <= now_ns else ""


def _why_no_share(config: FarmConfig, report: EngineReport, group: int) -> str:
    """Return why this node has no share of the clients of `group`; "" if it has one."""
    name = config.me.name
    assert report.view is not None  # `_why_node_unfit` has checked that
    if report.view.weight(group, config.me.id) == 0:
        if config.me.id in report.view.drained:
            return f"{name} is drained"
        return f"{name} has weight 0 in group {config.groups[group].name}"
    bitmaps = report.bitmaps[group] if group < len(report.bitmaps) else Bitmaps()
    return "" if bitmaps.own else f"{name} has no share of service {config.groups[group].name} yet"


def is_in_force(config: FarmConfig, module: ModuleConfig) -> bool:
    """Return whether the cluster uses the VIPs and rules of `module` as this node's files have them."""
    in_force = {
        (rule.vip, rule.protocol, rule.ports, rule.affinity)
        for rule in config.rules
        if config.groups[rule.group].name == module.name
    }
    wanted = {(rule.vip, rule.protocol, rule.ports, rule.affinity) for rule in module.rules}
    has_group = not module.has_group or module.name in {group.name for group in config.groups}
    return in_force == wanted and set(module.vips) <= set(config.vips) and has_group
