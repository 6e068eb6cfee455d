# SPDX-License-Identifier: Apache-2.0
"""Checks the removal of modules, and works out what stops and what runs on. It only reads."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.catalogue.applications import JOBS_MODULE_NOT_REMOVED
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.operations import MODULE_FOLDER_MISSING, PEER_MAY_BE_NEWER, REMOVAL_LACKS_QUORUM
from farmd.base.phrases import listed
from farmd.client import Client
from farmd.config.module.folder import check_name
from farmd.config.module.proxying import UNIT_PREFIX as PROXY_PREFIX
from farmd.config.toml_text import tables
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes import module_advice
from farmd.control.operations.module_changes.module_change import is_managed, refuse_other_edits
from farmd.control.operations.module_changes.way_back import WayBack
from farmd.control.operations.progress import is_restarting, retry
from farmd.control.revisions.change_lock import has_majority
from farmd.model.answers import MemberData, ModuleData, RuleData
from farmd.model.cluster.nodes import SILENT, Role
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.modules.apps.translation import application_of, module_values, provided_databases
from farmd.modules.databases.job import REDIS_FOLDERS

_RESTART_S, _AGAIN_S = 5.0, 0.3


@dataclass(frozen=True, slots=True)
class PlannedRemoval:
    """What the removal of the module `name` does."""

    name: str
    text: str = ""
    """Its module.toml; "" for a package."""
    modules: tuple[str, ...] = ()
    """The modules that go: an application may have two."""
    states: Mapping[str, ModuleData] = field(default_factory=dict)
    """The status of `name` on those of its nodes that answer."""
    stops: tuple[tuple[str, str], ...] = ()
    """Each module and node that is stopped before the revision, in that order."""
    kept: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By node, the units that run on afterwards."""
    replicas: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """By node, the status of its mirror."""

    @property
    def is_application(self) -> bool:
        """Whether it was made from a farm-app.toml."""
        return bool(application_of(self.text))

    @property
    def way_back(self) -> WayBack | None:
        """How this node gives it back; None if each node's farmd does that."""
        return _way_back_of(self.text)

    @property
    def best_informed(self) -> str:
        """The node to ask about its mirror: the primary, if that answers."""
        return max(self.replicas, key=lambda node: self.replicas[node].get("role") == "primary")


class RemovalSurvey:
    """What the nodes of `cluster` say about their modules now. In a cluster that was set up by hand, only this one."""

    def __init__(self, cluster: Clients) -> None:
        self._cluster = cluster
        client = patient_client(cluster)
        own = client.kept_services()
        self.me, self.farm_toml, self.applied = own.node, Path(own.data["farm_toml"]), own.data["modules"]
        self.is_managed = is_managed(self.farm_toml)
        self._status = client.status().data
        self._configuration = client.configuration().data
        self._members = {member["name"]: member for member in self._status["members"]}
        self._states = {self.me: _states_by_name(client)}
        self._kept = {self.me: own.data["kept"]}
        for name, member in self._members.items() if self.is_managed else ():
            if name != self.me and member["role"] == Role.NODE and member["state"] not in SILENT:
                with suppress(FarmError):  # It does its part when it is back.
                    retry(partial(self._ask, name), _RESTART_S, is_restarting, _AGAIN_S)

    def on(self, node: str) -> Clients:
        """Return the clients of `node`."""
        return self._cluster.on(None if node == self.me else node)

    def is_wanted(self, module: str, node: str) -> bool:
        """Return whether `module` was meant to run on `node`."""
        return self._states[node][module]["wanted"]

    def examine(self, names: Sequence[str], stopped: Collection[str] = ()) -> list[PlannedRemoval]:
        """Return what removing the modules `names` does. Raises FarmError if one of them must not go now.

        Nothing runs on of the modules `stopped`. Whether the nodes accept the files without them is not asked.
        """
        if names and self.is_managed:
            refuse_other_edits(self._cluster, self.farm_toml, names[0])
            _refuse_without_majority(names[0], self._status["members"])
        return [self._examine(name, may_keep=name not in stopped) for name in names]

    def plan(self, removals: Sequence[PlannedRemoval]) -> tuple[list[PlanStep], list[Risk]]:
        """Return the steps and the risks of `removals`."""
        steps = [
            PlanStep("stop", f"Stop {module} on {node}", node) for removal in removals for module, node in removal.stops
        ]
        modules = listed([module for removal in removals for module in removal.modules])
        where = "all nodes, in one revision" if self.is_managed else "this node"
        steps.append(PlanStep("remove-module", f"Remove {modules} from {where}. The files are kept"))
        steps += [step for removal in removals for step in self.afterwards(removal)]
        nodes = [name for name, member in self._members.items() if member["role"] == Role.NODE]
        for node in (node for node in nodes if self.is_managed and node not in self._states):
            steps.append(PlanStep("later", f"{node} does not answer, and does its part when it is back", node))
        risks = [Risk("module-removed", self._cost(removal)) for removal in removals]
        removed = {module for removal in removals for module in removal.modules}
        for name, text in self._configuration["modules"].items():
            used = removed.intersection(database.module for database in provided_databases(text).values())
            if used and name not in removed:
                risks.append(
                    Risk("database-in-use", f"{name} has its database in {listed(sorted(used))}, and will fail")
                )
        return steps, risks

    def afterwards(self, removal: PlannedRemoval) -> Iterator[PlanStep]:
        """Yield what runs where after `removal`, and where its data are."""
        name = removal.name
        if way_back := removal.way_back:
            yield PlanStep("give-back", f"{self.me} gives {way_back.what}", self.me)
            return
        for node, units in removal.kept.items():
            text = f"{listed(units)} runs on {node} without farmd"
            if removal.replicas:
                address = self._members[node].get("address", node) if node in self._members else node
                text = (
                    f"{listed(units)} restarts on {node} without farmd, on ordinary directories. "
                    f"Clients reach it at {address} only if its own settings listen there"
                )
            yield PlanStep("run-on", text, node)
        if removal.replicas and not removal.kept:
            node = removal.best_informed
            where = module_advice.server_with_data(removal.states[node], removal.replicas[node], "", node)
            yield PlanStep("keep-data", f"No node runs {name} afterwards. Its data are on {where}")

    def _ask(self, node: str) -> None:
        client = self.on(node).client()
        states = _states_by_name(client)
        try:
            self._kept[node] = client.kept_services().data["kept"]
        except NotFound:  # Release 7227c079 leaves a removed module's units as they are, and ends no mirror in use.
            self._kept[node] = {name: _left_running(data) for name, data in states.items()}
        self._states[node] = states

    def _examine(self, name: str, *, may_keep: bool) -> PlannedRemoval:
        texts: dict[str, str] = self._configuration["modules"]
        if name not in self.applied:
            raise NO_SUCH_MODULE.error(module=name, known=", ".join(self.applied) or "none")
        removal = PlannedRemoval(name, texts.get(name, ""), (name,), self._states_of(name))
        if application := application_of(removal.text):
            if name != application and application in texts:  # The next deployment would bring it back.
                raise JOBS_MODULE_NOT_REMOVED.error(module=name, application=application)
            modules = sorted((other for other in texts if application_of(texts[other]) == application), reverse=True)
            removal = replace(removal, modules=tuple(modules))
        elif not (folder := self.farm_toml.parent / "modules" / name).is_dir():
            raise MODULE_FOLDER_MISSING.error(module=name, folder=folder)
        if any(Path(path).is_relative_to(REDIS_FOLDERS) for path in module_values(removal.text).get("directories", ())):
            may_keep = False  # Only its module tells that unit where its settings are.
        kept = {node: units for node in removal.states if may_keep and (units := self._kept[node].get(name))}
        if module_values(removal.text).get("mode") == "mirror" or _has_mirror(removal.states):
            removal = self._with_replicas(removal)
            kept = {node: units for node, units in kept.items() if self._has_the_data(removal, node)}
        if way_back := removal.way_back:
            way_back.check(self._cluster, name, removal.text, removal.replicas.get(self.me, {}))
        stops = []
        for module in removal.modules:
            states = self._states_of(module)
            # Where it runs comes last: else another node would take it over.
            running = [node for node, data in states.items() if data["state"] in ("PRIM", "ALONE")]
            stops += [(module, node) for node in sorted(states, key=running.__contains__) if node not in kept]
        return replace(removal, stops=tuple(stops), kept=kept)

    def _states_of(self, module: str) -> dict[str, ModuleData]:
        return {node: self._states[node][module] for node in sorted(self._states) if module in self._states[node]}

    def _with_replicas(self, removal: PlannedRemoval) -> PlannedRemoval:
        """Return `removal` with its mirror's status. Raises Refused if a replica that is away may be the newer one."""
        name = removal.name
        if not removal.states:
            raise PEER_MAY_BE_NEWER.error(module=name, peer=" or ".join(module_values(removal.text).get("nodes", ())))
        clients = {node: self.on(node).client() for node in removal.states}
        removal = replace(
            removal,
            states={node: client.module(name).data for node, client in clients.items()},
            replicas={node: replica_status(client, name) for node, client in clients.items()},
        )
        node = removal.best_informed
        module_advice.refuse_newer_peer(removal.states[node], removal.replicas[node])
        return removal

    def _has_the_data(self, removal: PlannedRemoval, node: str) -> bool:
        """Return whether the application of a mirror may run on on `node`, because no other node will run it."""
        replica = removal.replicas[node]
        if module_advice.has_not_begun(replica):
            return removal.states[node].get("first_on") == node
        may_move = not self.is_managed and replica.get("peer", {}).get("connected")  # Its standby keeps the module.
        return replica.get("role") == "primary" and not may_move

    def _cost(self, removal: PlannedRemoval) -> str:
        name = removal.name
        if removal.is_application:
            return f"This stops {name} on all nodes, and removes its user and its secrets"
        services = [unit for data in removal.states.values() for unit in data["services"]]
        if any(unit.startswith(PROXY_PREFIX) for unit in services):
            return f"The HAProxy of {name} stops, and the VIP has the own ports of the modules behind it again"
        goes_on = removal.kept or removal.way_back
        text = f"farmd no longer watches {name}" if goes_on else f"This stops {name}"
        # The rule of a mirror's port goes with it.
        remaining = [] if removal.replicas else tables(self._configuration["farm_toml"]).get("rule", [])
        rules = [rule for rule in self._status["rules"] if rule["group"] == name]
        lost = [
            rule["vip"] if rule["ports"] == "any" else f"{rule['vip']} port {rule['ports']}"
            for rule in rules
            if not _is_among(rule, remaining)
        ]
        if lost:
            text += f". Nothing answers at {listed(list(dict.fromkeys(lost)))} any more"
        return text


def plan_removal(cluster: Clients, module: str) -> ChangePlan:
    """Make all checks for the removal of `module`, and return its plan."""
    survey, what = RemovalSurvey(cluster), f"Remove module {module}"
    if is_only_here(survey, module):
        refuse_other_edits(cluster, survey.farm_toml, module)
        step = PlanStep("remove-module", f"Set the folder of {module} aside, which was never applied")
        return ChangePlan(what, (step,))
    removals = survey.examine([module])
    if survey.is_managed:
        check_files(cluster, removals)
    steps, risks = survey.plan(removals)
    return ChangePlan(what, tuple(steps), tuple(risks))


def is_only_here(survey: RemovalSurvey, module: str) -> bool:
    """Return whether `module` is a folder on this node that has never come into force."""
    check_name(module)
    return module not in survey.applied and (survey.farm_toml.parent / "modules" / module).is_dir()


def check_files(cluster: Clients, removals: Sequence[PlannedRemoval]) -> None:
    """Raise FarmError if a node would refuse the revision that makes `removals`."""
    patient_client(cluster).compare_configuration(ask_all=True, **wanted_without(removals))


def wanted_without(removals: Sequence[PlannedRemoval]) -> dict[str, Any]:
    """Return the arguments of `Client.change_configuration` that make all `removals` in one revision."""
    return {"module_tomls": {module: "" for removal in removals for module in removal.modules}}


def _refuse_without_majority(module: str, members: Sequence[MemberData]) -> None:
    """Raise Refused if the voters among `members` that are present lack a majority."""
    voters = {member["name"] for member in members if member["voter"]}
    away = [member["name"] for member in members if member["voter"] and member["state"] in SILENT]
    if away and not has_majority(voters, voters.difference(away)):
        raise REMOVAL_LACKS_QUORUM.error(module=module, away=away)


def replica_status(client: Client, module: str) -> Mapping[str, Any]:
    """Return the status of the mirror of `module` on the node of `client`, or {} if it has none."""
    return next((mirror for mirror in client.mirrors().data["mirrors"] if mirror["name"] == module), {})


def _states_by_name(client: Client) -> dict[str, ModuleData]:
    return {data["name"]: data for data in client.modules().data["modules"]}


def _has_mirror(states: Mapping[str, ModuleData]) -> bool:
    return any(data["mode"] == "mirror" for data in states.values())


def _left_running(data: ModuleData) -> list[str]:
    is_users = not any(unit.startswith("farm-") for unit in data["services"])
    return data["services"] if is_users and data["mode"] == "farm" and data["state"] == "UP" else []


def _is_among(rule: RuleData, tables_of_rules: Sequence[Mapping[str, Any]]) -> bool:
    places = ((table.get("vip"), table.get("protocol", "tcp"), str(table.get("port"))) for table in tables_of_rules)
    return (rule["vip"], rule["protocol"], rule["ports"]) in places


def _way_back_of(text: str) -> WayBack | None:
    """Return the way back of the module whose module.toml is `text`; None if it needs none."""
    values = module_values(text)
    if "compose" in values:
        from farmd.control.operations.compose.remove import WAY_BACK

        return WAY_BACK
    if "libvirt" in values:
        from farmd.control.operations.module_changes.libvirt_guests import WAY_BACK

        return WAY_BACK
    return None
