# SPDX-License-Identifier: Apache-2.0
"""The board of the overview page: a row for each service, a column for each node, and in each cell a `Tile`. Pure.

A tile is filled (the server `serves`), outlined (it is `ready`), dashed (`busy`), outlined in the colour of warnings
(it `waits`) or of errors (it `fails`), hatched (`gone`), or empty: the service is not on that server.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from urllib.parse import quote

from farmd.interfaces.console.seen import Seen, group_share
from farmd.interfaces.console.texts import abbreviated_list, count, moment, say
from farmd.interfaces.console.views.replicas import ReplicaPair, mirrors, replica_pair
from farmd.model.answers import MemberData, MirrorData, ModuleData, RuleData
from farmd.model.cluster.nodes import SILENT, MemberState
from farmd.status.diagnosis import NodeRow, NodeStanding, ServiceState
from farmd.status.traffic.rates import percent_text


@dataclass(frozen=True, slots=True)
class Statement:
    """One of the three headline statements of a page. `act` is the label and the URL of its button."""

    mark: str
    tone: str
    says: str
    detail: str = ""
    act: tuple[str, str] | None = None
    runbook: str = ""
    """A topic of the manual, or a finding's code."""


@dataclass(frozen=True, slots=True)
class Tile:
    """A cell of the board, which shows what one node does for one service: a state, a word and a remark."""

    state: str
    word: str = ""
    note: str = ""
    is_by_view: bool = False
    """The cell shows only the node's share from the view, and not the reason for it."""


class ServiceKind(StrEnum):
    """The kind of service in a row of the board. The value is the first part of its page's URL."""

    MODULE = "modules"
    RULES = "rules"
    """Rules of farm.toml that belong to no module: farmd shares their clients out and does nothing else."""
    MIRROR = "mirrors"


@dataclass(frozen=True, slots=True)
class Service:
    """Something that the cluster does for clients. `name` is that of its module, group or mirror."""

    kind: ServiceKind
    name: str
    title: str
    what: str

    @property
    def href(self) -> str:
        """The URL of this service's page."""
        return f"/{self.kind}/{quote(self.name, safe='')}"


def services(seen: Seen, *, with_jobs: bool = False) -> list[Service]:
    """List the cluster's services: modules, then groups of rules without a module, then mirrors without one.

    The module that runs an application's workers and timers is listed only `with_jobs`.
    """
    modules = seen.module_names()
    hidden = {} if with_jobs else seen.health.jobs_modules
    all_services = []
    for name in (module for module in modules if module not in hidden):
        hosts = abbreviated_list(seen.applications[name]["hosts"]) if name in seen.applications else ""
        all_services.append(Service(ServiceKind.MODULE, name, name, hosts or describe_endpoints(seen.rules(name))))
    for group in seen.status["groups"]:
        if group not in modules and (rules := seen.rules(group)):
            title = rules[0]["name"] if len(rules) == 1 else rules[0]["vip"]
            what = _ports(rules) if {rule["vip"] for rule in rules} == {title} else describe_endpoints(rules)
            all_services.append(Service(ServiceKind.RULES, group, title, what))
    for name in sorted({mirror["name"] for status in seen.everybody() for mirror in status.get("mirrors", [])}):
        if name not in modules:
            directory = next(mirror["directory"] for _, mirror in mirrors(seen, name))
            all_services.append(Service(ServiceKind.MIRROR, name, name, directory))
    return all_services


def describe_endpoints(rules: Sequence[RuleData]) -> str:
    """Describe the VIPs and ports of `rules` for a page, with a line for each VIP."""
    by_vip: dict[str, list[RuleData]] = {}
    for rule in rules:
        by_vip.setdefault(rule["vip"], []).append(rule)
    return "\n".join(say("overview.rule_what", vip=vip, ports=_ports(vip_rules)) for vip, vip_rules in by_vip.items())


def _ports(rules: Sequence[RuleData]) -> str:
    if any(rule["ports"] == "any" for rule in rules):
        return say("overview.any_port")
    ports = (rule["ports"] + ("" if rule["protocol"] == "tcp" else f"/{rule['protocol']}") for rule in rules)
    return say("overview.ports", ports=", ".join(dict.fromkeys(ports)))


def tiles(seen: Seen, service: Service) -> dict[str, Tile]:
    """Return the overview board's cells for `service`: what each node does for it, by node name.

    Witnesses have no cell. While the service is down, a cell that would say "serves" says "fails".
    """
    cells = {member["name"]: _tile(seen, service, member) for member in seen.nodes}
    for row in seen.rows[service.name].nodes if service.name in seen.rows else ():
        if row.node in cells:
            cells[row.node] = _with_cause(cells[row.node], row)
    if service.name in seen.health.named(ServiceState.DOWN):
        cells |= {name: Tile("fails", say("state.fails")) for name, cell in cells.items() if cell.state == "serves"}
    return cells


def _with_cause(tile: Tile, row: NodeRow) -> Tile:
    """Return the cell `tile` marked with the diagnosis of its node's `row`: updating, slow, behind or faulty.

    A cell that shows the reason already is returned unchanged.
    """
    share = say("state.assigned", share=percent_text(row.assigned_share, " "))
    if row.state is NodeStanding.UPDATING:
        return Tile("busy", say("state.no_clients"), say("state.planned"))
    if row.state is NodeStanding.SLOW:
        return Tile("waits", say("state.slow"), share)
    if row.state is NodeStanding.BEHIND and tile.state != "busy":
        return Tile("waits", say("state.behind"), tile.note if tile.state == "waits" else "")
    if row.state is NodeStanding.FAULTY and tile.is_by_view:
        return Tile("fails", say("state.faulty") if tile.state == "serves" else tile.word, row.code.replace("-", " "))
    return tile


def _tile(seen: Seen, service: Service, member: MemberData) -> Tile:
    """Return the cell that shows what the node `member` does for `service`."""
    replicas = None if service.kind is ServiceKind.RULES else replica_pair(seen, service.name)
    if replicas is not None and member["name"] not in (*replicas.servers, *replicas.reports):
        return Tile("")
    if member["state"] in SILENT:
        if service.kind is ServiceKind.MODULE and _is_light(seen, service.name):
            return Tile("")
        since = say("state.since", at=moment(member["since"], seen.at)) if member["since"] else ""
        return Tile("gone", say("state.unheard" if seen.is_cut_off else "state.silent"), since)
    if service.kind is ServiceKind.MIRROR and replicas is not None:
        mirror = dict(mirrors(seen, service.name)).get(member["name"])
        return Tile("") if mirror is None else _mirror_tile(mirror, replicas)
    if service.kind is ServiceKind.MODULE:
        module = seen.module(service.name, member["name"])
        if module is None:
            # If it did not answer, its share is known from the view.
            return Tile("") if seen.of(member["name"]) is not None else _share_tile(member, service.name)
        if module["wanted"] and not seen.has_lease(member["name"]):
            return Tile("waits", say("state.no_clients"), say("state.no_majority"))
        if replicas is not None and replicas.is_new:
            return Tile("waits", say("state.waits"), say("data.no_data_yet"))
        if (module_cell := _module_tile(module, replicas)) is not None:
            return module_cell
        if group_share(member, service.name) is None:  # It has no address for clients.
            return Tile("serves", say("state.runs"))
    if not seen.has_lease(member["name"]):
        return Tile("waits", say("state.no_clients"), say("state.no_majority"))
    return _share_tile(member, service.name)


def _is_light(seen: Seen, module: str) -> bool:
    """Return whether any node reports `module` as a single instance (mode "light").

    For such a module, no node knows whether a silent node ran it.
    """
    modules = (data for status in seen.everybody() for data in status.get("modules", []))
    return any(data["name"] == module and data["mode"] == "light" for data in modules)


def _share_tile(member: MemberData, group: str) -> Tile:
    """Return the board's cell with the share of `group`'s clients that the node `member` serves.

    Without a share it says that the node is draining, is drained or has no clients. It is empty if the node is not in
    the group.
    """
    left = "" if member["connections"] is None else say("state.left", n=count("connection", member["connections"]))
    part = group_share(member, group)
    if part is not None and part["buckets"]:
        is_drained = member["state"] in (MemberState.DRAINING, MemberState.DRAINED)
        note = say("state.last_resort" if is_drained else "state.clients")
        return Tile("serves", f"{part['share']:.0%}".replace("%", " %"), note, is_by_view=not is_drained)
    if member["state"] == MemberState.DRAINING:
        return Tile("busy", say("state.drains"), left)
    if member["state"] == MemberState.DRAINED:
        return Tile("waits", say("state.drained"))
    if part is None:
        return Tile("")
    return Tile("waits", say("state.no_clients"), part.get("hindrance", "").replace("-", " "), is_by_view=True)


def _module_tile(module: ModuleData, replicas: ReplicaPair | None) -> Tile | None:
    """Return the board's cell for the state that one node reports for `module`, such as stopped or primary.

    `replicas` is the module's mirror, or None if it has none. Return None if the module is healthy and shares its
    clients with other nodes: the caller then shows the node's share.
    """
    state, readiness = module["state"], module["readiness"]
    if state == "STOP":
        return Tile("", say("state.stopped"), module["trouble"])
    if state == "WAIT" and readiness == "NotReady":
        return Tile("waits", say("state.waits"), module["waits_for"])
    if readiness == "Transient":
        return Tile("busy", say("state.catching" if state == "SECOND" else "state.starting"))
    if readiness == "NotReady":
        bad = next((check["text"] for check in module["checks"] if check["state"] != "up"), "")
        return Tile("waits", say("state.no_clients"), bad)
    if state == "SECOND":  # The standby of a light module has no replica.
        return Tile("ready", say("state.ready"), "" if replicas is None else replicas.second_has)
    if state == "PRIM":
        return Tile("serves", say("state.serves"), say("state.primary"))
    if state == "ALONE" and module["mode"] == "mirror":
        return Tile("serves", say("state.alone"), say("state.only_replica"))
    return Tile("serves", say("state.runs")) if state == "ALONE" else None


def _mirror_tile(mirror: MirrorData, replicas: ReplicaPair) -> Tile:
    """Return the cell for one node's role in `mirror`, a mirror without a module."""
    role, in_sync = mirror["role"], mirror["in_sync"]
    if role == "primary":
        if not mirror["serving"]:
            return Tile("waits", say("state.waits"), mirror["why"])
        if in_sync:
            return Tile("serves", say("state.serves"), say("state.primary"))
        return Tile("serves", say("state.alone"), say("state.only_replica"))
    if role == "stopped":
        why = mirror["why"] if mirror["wanted"] else ""
        return Tile("", say("state.stopped"), why)
    if in_sync:
        return Tile("ready", say("state.ready"), replicas.second_has)
    return Tile("waits", say("state.waits"), mirror["why"])


def state_of(member: MemberData, now: str) -> str:
    """Describe the state of the node `member` in words, with the time at which that state began.

    `now` is the present in RFC 3339; the date is shown only for another day.
    """
    at = moment(member["since"], now)
    if member["state"] == MemberState.UP and not at:
        return say("node.up_now")
    return say(f"node.{member['state']}", at=at)
