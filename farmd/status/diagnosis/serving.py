# SPDX-License-Identifier: Apache-2.0
"""Finds the nodes that answer the clients of each service. Pure.

A service is a module, a group of rules without a module, or a mirror without one. The view says who gets the clients,
and each node's own status says whether it answers them. A node that could not be asked is judged by the view alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.balancing import CLIENTS_GET_ERRORS
from farmd.base.findings.catalogue.network import VIP_CLAIMED
from farmd.base.findings.finding import Finding
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.libvirt_needs import GUEST_CHECK
from farmd.model.upload_folders import UPLOADS_CONDITION
from farmd.status.diagnosis.clients import ServiceClients

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData, MirrorData, ModuleData, ProblemData, RuleData
    from farmd.status.diagnosis.proxied import ProxiedRequests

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
    """The findings that only the traffic of several nodes together shows."""
    is_in_maintenance: bool = False


def serving(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> Iterator[Serving]:
    """Yield which nodes serve each service, in the order of the names. `view` is the status whose members count."""
    names = {module["name"] for status in statuses.values() for module in status.get("modules", ())}
    names.update(view.get("pairs", ()), (rule["group"] for rule in view["rules"]))
    mirrors = [(node, mirror) for node, status in statuses.items() for mirror in status.get("mirrors", ())]
    for name in sorted(names.union(mirror["name"] for _, mirror in mirrors)):
        replicas = {node: mirror for node, mirror in mirrors if mirror["name"] == name and mirror["wanted"]}
        if name in names:
            yield _of_group(name, view, statuses, replicas)
        else:
            usable = [node for node, replica in replicas.items() if replica["serving"]]
            # A standby speaks for a primary that was not asked.
            primaries = [node for node in usable if replicas[node]["role"] == "primary" or len(replicas) == 1]
            standbys = [node for node in usable if node not in primaries and replicas[node]["in_sync"]]
            yield Serving(name, primaries, not replicas, standbys, {}, replicas)


def proxied_requests(name: str, statuses: Mapping[str, FarmStatus]) -> ProxiedRequests | None:
    """Return what the proxies have counted for the service `name`; None if it is behind no proxy."""
    if not any(proxy["application"] == name for status in statuses.values() for proxy in status.get("proxies", ())):
        return None
    from farmd.status.diagnosis.proxied import ProxiedRequests  # Most clusters have no proxy.

    return ProxiedRequests(name, statuses)


def _count_applications(name: str, statuses: Mapping[str, FarmStatus]) -> int:
    """Return how many applications stand behind the service `name`; 0 if it is no proxy."""
    proxies = (proxy for status in statuses.values() for proxy in status.get("proxies", ()))
    return len({proxy["application"] for proxy in proxies if proxy["module"] == name})


def _fronts_maintenance(name: str, statuses: Mapping[str, FarmStatus]) -> bool:
    """Return whether the service `name` is a proxy that holds requests or shows a maintenance page, or just did."""
    modules = {entry["module"] for status in statuses.values() for entry in status.get("maintenance", ())}
    proxies = (proxy for status in statuses.values() for proxy in status.get("proxies", ()))
    return any(proxy["module"] == name and proxy["application"] in modules for proxy in proxies)


def is_about_rule(problem: ProblemData, rule: RuleData) -> bool:
    """Return whether `problem` is a failed probe of the VIP, protocol and port of `rule`."""
    values = problem.get("values", {})
    return "server" in values and all(values.get(key) == rule.get(key) for key in ("vip", "protocol", "port"))


def _of_group(
    name: str, view: FarmStatus, statuses: Mapping[str, FarmStatus], replicas: Mapping[str, MirrorData]
) -> Serving:
    """Work out which nodes serve the module or group `name`, which are its standbys, and which ports are dead."""
    modules = {
        node: module
        for node, status in statuses.items()
        for module in status.get("modules", ())
        if module["name"] == name
    }
    ready = (node for node, module in modules.items() if module["state"] == "SECOND" and module["readiness"] == "Ready")
    pair = view.get("pairs", {}).get(name)
    members = [
        member for member in view["members"] if member["role"] == Role.NODE and (not pair or member["name"] in pair)
    ]
    running = [member for member in members if _runs(name, member, view, statuses.get(member["name"]))]
    clients = proxied_requests(name, statuses) or ServiceClients(name, statuses)
    # One site may have all requests of a proxy. Its failures are its own, and say nothing about the others.
    is_excused = _fronts_maintenance(name, statuses)
    is_shared = is_excused or _count_applications(name, statuses) > 1
    if not running and clients.are_served:
        running = [member for member in members if _is_last_resort(name, member, modules.get(member["name"]))]
    elif not (running or clients.all_fail):
        running = [member for member in members if _lacks_only_uploads(name, member, statuses.get(member["name"]))]
    elif (
        clients.all_fail and not is_shared and all("traffic" in statuses.get(member["name"], ()) for member in running)
    ):
        running = []
    rules = [rule for rule in view["rules"] if rule["group"] == name]
    dead = [
        rule
        for rule in rules
        if not any(_answers(rule, member, view, statuses.get(member["name"])) for member in running)
    ]
    is_wanted = not modules or any(module["wanted"] or module["trouble"] for module in modules.values())
    return Serving(
        name,
        nodes=[] if dead else [member["name"] for member in running],
        is_stopped=not (is_wanted or (pair and any(member["state"] in SILENT for member in members))),
        standbys=[node for node in ready if statuses[node]["lease"]["valid"]],
        modules=modules,
        replicas=replicas,
        dead_ports=[] if dead == rules else list(dict.fromkeys(f"{rule['ports']}/{rule['protocol']}" for rule in dead)),
        client_findings=[
            finding
            for finding in (() if is_excused else clients.findings())
            if not (is_shared and CLIENTS_GET_ERRORS.matches(finding))
        ],
    )


def _runs(name: str, member: MemberData, view: FarmStatus, own: FarmStatus | None) -> bool:
    """Return whether `member` gets the clients of the service `name` and runs its application.

    `own` is that node's own status; with None it is judged by `view` alone.
    """
    share = next((entry for entry in member["groups"] if entry["group"] == name), None)
    is_idle = (
        share and view["view"] and (not share["buckets"] or share.get("hindrance") == Unavailability.NOT_WELL.word)
    )
    if is_idle or member["state"] not in _IN_VIEW:
        return False
    if own is None:
        heard = [voter["state"] not in SILENT for voter in view["members"] if voter["voter"]]
        return view["lease"]["valid"] or 2 * sum(heard) > len(heard)
    mirrors = (mirror for mirror in own.get("mirrors", ()) if mirror["name"] == name)
    if not own["lease"]["valid"] or any(mirror["role"] == "primary" and not mirror["serving"] for mirror in mirrors):
        return False
    if any(problem.get("module") == name and _has_ended(problem) for problem in own["problems"]):
        return False
    for module in own.get("modules", ()):
        if module["name"] == name:
            return module["state"] in ("UP", "PRIM", "ALONE") and (module["serving"] or _may_be_unchecked(module))
    return bool(share)


def _may_be_unchecked(module: ModuleData) -> bool:
    """Return whether `module` may serve though it does not say so, as after farmd's restart until its first check.

    The view shows when a module with clients fails its checks. A guest keeps its group even then.
    """
    states = {check["resource"]: check["state"] for check in module["checks"]}
    return module["readiness"] == "Ready" and (GUEST_CHECK not in states or "init" in states.values())


def _has_ended(problem: ProblemData) -> bool:
    """Return whether `problem` says that the service on a floating VIP has ended."""
    from farmd.base.findings.catalogue.probes import FLOATING_SERVICE_ENDED  # Seldom needed.

    return FLOATING_SERVICE_ENDED.matches(problem)


def _is_last_resort(name: str, member: MemberData, module: ModuleData | None) -> bool:
    """Return whether `member` is not healthy for the service `name`, but keeps its clients as no other node is."""
    shares = (share for share in member["groups"] if share["group"] == name and share["buckets"])
    runs = member["state"] in _IN_VIEW and (module is None or module["state"] == "UP")
    return runs and any(share.get("hindrance") == Unavailability.NOT_WELL.word for share in shares)


def _lacks_only_uploads(name: str, member: MemberData, own: FarmStatus | None) -> bool:
    """Return whether `member` is a last resort for the service `name`, and only its uploads speak against it."""
    conditions = own.get("conditions", ()) if own and own["lease"]["valid"] else ()
    unmet = [
        condition["name"] for condition in conditions if condition["group"] == name and condition["state"] != "met"
    ]
    return unmet == [UPLOADS_CONDITION] and _is_last_resort(name, member, None)


def _answers(rule: RuleData, member: MemberData, view: FarmStatus, own: FarmStatus | None) -> bool:
    """Return whether `member` listens for `rule`, and the probes of its peers get through.

    `own` is that node's own status; with None it is judged by `view` alone.
    """
    if any(
        is_about_rule(problem, rule) and problem["values"]["server"] == member["name"]
        for problem in (own or view)["problems"]
    ):
        return False
    if own is None or any(map(VIP_CLAIMED.matches, own["problems"])):  # That host takes only some clients.
        shares = (share for share in member["groups"] if share["group"] == rule["group"])
        return all(share.get("hindrance") != Unavailability.NO_LISTENER.word for share in shares)
    return all(service["served"] for service in own.get("services", ()) if service["rule"] == rule["name"])
