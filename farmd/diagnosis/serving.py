# SPDX-License-Identifier: Apache-2.0
"""Finds the nodes that answer the clients of each service. Pure.

A service is a module, a group of rules without a module, or a mirror without one. The view says who gets the clients,
and each node's own status says whether it answers them. A node that could not be asked is judged by the view alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.diagnosis.clients import ServiceClients
from farmd.findings.catalogue.network import VIP_CLAIMED
from farmd.findings.finding import Finding
from farmd.model.nodes import SILENT, MemberState, Role
from farmd.model.unavailability import Unavailability

if TYPE_CHECKING:
    from farmd.diagnosis.proxied import ProxiedRequests
    from farmd.model.answers import FarmStatus, MemberData, MirrorData, ModuleData, ProblemData, RuleData

_IN_VIEW = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED, MemberState.UNHEARD)


@dataclass(frozen=True, slots=True)
class Serving:
    """Who answers the clients of one service. `nodes` is empty if nobody does, even at only one of its ports."""

    name: str
    nodes: Sequence[str]
    is_stopped: bool
    """People have stopped it everywhere."""
    standbys: Sequence[str]
    """The nodes that are ready to take it over."""
    modules: Mapping[str, ModuleData]
    replicas: Mapping[str, MirrorData]
    """By node, as `modules`."""
    dead_ports: Sequence[str] = ()
    """The ports at which no node answers, if others work."""
    client_findings: Sequence[Finding] = ()
    """What only the traffic of several nodes shows."""


def serving(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> Iterator[Serving]:
    """Yield each service, by name. `view` is the one of `statuses` whose members count."""
    names = {one["name"] for status in statuses.values() for one in status.get("modules", ())}
    names.update(view.get("pairs", ()), (rule["group"] for rule in view["rules"]))
    mirrors = [(node, one) for node, status in statuses.items() for one in status.get("mirrors", ())]
    for name in sorted(names.union(one["name"] for _, one in mirrors)):
        replicas = {node: one for node, one in mirrors if one["name"] == name and one["wanted"]}
        if name in names:
            yield _of_group(name, view, statuses, replicas)
        else:
            usable = [node for node, one in replicas.items() if one["serving"]]
            # A standby speaks for a primary that was not asked.
            primaries = [node for node in usable if replicas[node]["role"] == "primary" or len(replicas) == 1]
            standbys = [node for node in usable if node not in primaries and replicas[node]["in_sync"]]
            yield Serving(name, primaries, not replicas, standbys, {}, replicas)


def proxied_requests(name: str, statuses: Mapping[str, FarmStatus]) -> ProxiedRequests | None:
    """Return what the proxies have counted for a service; None if it is behind none."""
    if not any(proxy["application"] == name for status in statuses.values() for proxy in status.get("proxies", ())):
        return None
    from farmd.diagnosis.proxied import ProxiedRequests  # Most clusters have no proxy.

    return ProxiedRequests(name, statuses)


def is_about_rule(problem: ProblemData, rule: RuleData) -> bool:
    """Return whether a problem is a failed probe of this rule."""
    values = problem.get("values", {})
    return "server" in values and all(values.get(key) == rule.get(key) for key in ("vip", "protocol", "port"))


def _of_group(
    name: str, view: FarmStatus, statuses: Mapping[str, FarmStatus], replicas: Mapping[str, MirrorData]
) -> Serving:
    modules = {node: one for node, own in statuses.items() for one in own.get("modules", ()) if one["name"] == name}
    ready = (node for node, one in modules.items() if one["state"] == "SECOND" and one["readiness"] == "Ready")
    pair = view.get("pairs", {}).get(name)
    members = [one for one in view["members"] if one["role"] == Role.NODE and (not pair or one["name"] in pair)]
    running = [one for one in members if _runs(name, one, view, statuses.get(one["name"]))]
    clients = proxied_requests(name, statuses) or ServiceClients(name, statuses)
    if not running and clients.are_served:
        running = [one for one in members if _is_last_resort(name, one, modules.get(one["name"]))]
    elif clients.all_fail and all("traffic" in statuses.get(one["name"], ()) for one in running):
        running = []
    rules = [rule for rule in view["rules"] if rule["group"] == name]
    dead = [rule for rule in rules if not any(_answers(rule, one, view, statuses.get(one["name"])) for one in running)]
    is_wanted = not modules or any(one["wanted"] or one["trouble"] for one in modules.values())
    return Serving(
        name,
        nodes=[] if dead else [one["name"] for one in running],
        is_stopped=not (is_wanted or (pair and any(one["state"] in SILENT for one in members))),
        standbys=[node for node in ready if statuses[node]["lease"]["valid"]],
        modules=modules,
        replicas=replicas,
        dead_ports=[] if dead == rules else list(dict.fromkeys(f"{one['ports']}/{one['protocol']}" for one in dead)),
        client_findings=list(clients.findings()),
    )


def _runs(name: str, member: MemberData, view: FarmStatus, own: FarmStatus | None) -> bool:
    """Return whether a node gets the service's clients and runs its application."""
    share = next((one for one in member["groups"] if one["group"] == name), None)
    is_idle = (
        share and view["view"] and (not share["buckets"] or share.get("hindrance") == Unavailability.NOT_WELL.word)
    )
    if is_idle or member["state"] not in _IN_VIEW:
        return False
    if own is None:
        heard = [one["state"] not in SILENT for one in view["members"] if one["voter"]]
        return view["lease"]["valid"] or 2 * sum(heard) > len(heard)
    mirrors = (one for one in own.get("mirrors", ()) if one["name"] == name)
    if not own["lease"]["valid"] or any(one["role"] == "primary" and not one["serving"] for one in mirrors):
        return False
    if any(one.get("module") == name and _has_ended(one) for one in own["problems"]):
        return False
    # After a restart of farmd, a module is ready but not `serving` until its first check has ended.
    for module in own.get("modules", ()):
        if module["name"] == name:
            return module["state"] in ("UP", "PRIM", "ALONE") and (module["serving"] or module["readiness"] == "Ready")
    return bool(share)


def _has_ended(problem: ProblemData) -> bool:
    from farmd.findings.catalogue.probes import FLOATING_SERVICE_ENDED  # Seldom needed.

    return FLOATING_SERVICE_ENDED.matches(problem)


def _is_last_resort(name: str, member: MemberData, module: ModuleData | None) -> bool:
    """Return whether a node is not healthy, but keeps its clients because no other node is."""
    shares = (one for one in member["groups"] if one["group"] == name and one["buckets"])
    runs = member["state"] in _IN_VIEW and (module is None or module["state"] == "UP")
    return runs and any(one.get("hindrance") == Unavailability.NOT_WELL.word for one in shares)


def _answers(rule: RuleData, member: MemberData, view: FarmStatus, own: FarmStatus | None) -> bool:
    """Return whether a node listens for a rule, and the probes of its peers get through."""
    if any(is_about_rule(one, rule) and one["values"]["server"] == member["name"] for one in (own or view)["problems"]):
        return False
    if own is None or any(map(VIP_CLAIMED.matches, own["problems"])):  # That host takes only some clients.
        shares = (one for one in member["groups"] if one["group"] == rule["group"])
        return all(one.get("hindrance") != Unavailability.NO_LISTENER.word for one in shares)
    return all(one["served"] for one in own.get("services", ()) if one["rule"] == rule["name"])
