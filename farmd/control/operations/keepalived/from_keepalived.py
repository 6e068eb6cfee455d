# SPDX-License-Identifier: Apache-2.0
"""Takes VIPs over from a running keepalived, and gives them back if that fails.

A floating VIP is at its owner's own MAC address, as under keepalived. So clients notice nothing while it stays there:

1. The modules come without VIPs. A check lets them run only on the node where keepalived has the VIP.
2. They get their VIPs. That node now has each VIP twice, and the filter lets its clients in.
3. keepalived stops, the backups first.
4. The modules get their hooks and failback.
5. All that answered at the VIPs after step 1 must answer again.

The farm of an LVS director's real servers cannot share a VIP with that director, so it gets its VIPs only after step 3.

farmd runs no commands for farmctl on other nodes. So a module stops keepalived when it starts, and the other way round.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.keepalived import (
    CANNOT_TAKE_OVER,
    GIVEN_BACK,
    KEEPALIVED_KEEPS_VIP,
    KEEPALIVED_LACKS_VIPS,
    KEEPALIVED_NOT_SWITCHED,
    LINES_ARE_LOST,
    NOT_GIVEN_BACK,
    TAKE_OVER_LOSES,
    TAKE_OVER_REVISION_LATE,
    TAKE_OVER_UNSERVED,
)
from farmd.base.phrases import listed, some_of
from farmd.config.farm import reader
from farmd.config.keepalived.folder import read_import
from farmd.config.module import store
from farmd.config.module.folder import MODULES
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import review
from farmd.config.module.source import copy_folder
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig
from farmd.config.module.writer import render_module
from farmd.control.operations.change import commit
from farmd.control.operations.clients import Clients
from farmd.control.operations.keepalived.directors import start_directors, stop_directors
from farmd.control.operations.keepalived.rehearsal import ENDS_CONNECTIONS
from farmd.control.operations.keepalived.vip_survey import Ports, VipAnswers, VipSurvey
from farmd.control.operations.module_changes.module_change import is_managed, refuse_other_edits
from farmd.control.operations.progress import Polls, Progress, Steps, ignoring_errors, wait
from farmd.model.answers import ModuleData
from farmd.model.plans import ChangePlan, PlanStep, Risk

_STOP = "systemctl disable --now keepalived"
_START = "systemctl enable --now keepalived"
_NOTES = "take-over.json"
_SWITCH = "keepalived-off"
_HOLDS = "keepalived-has-vip"
_WITHIN_S = 30.0
_WATCH_S = (3.0, 15.0)
"""The least and the most time for which the modules must serve without keepalived."""
_STOP_KEEPING_ROUTES = """#!/bin/sh
# keepalived removes its routes. They are put back at once, because hooks come only with the last step.
for family in 4 6; do ip -$family route save table all proto 18 >"$SAFEUSERVAR/routes$family"; done
( {command} ) || exit
for family in 4 6; do ip -$family route restore <"$SAFEUSERVAR/routes$family"; done
exit 0
"""
"""For the modules that release f4aa1ade has imported: they have hooks in place of routes."""


@dataclass(frozen=True, slots=True)
class TakeOverOptions:
    """The options of a take-over. `folder` is what the import has written, and `stop` and `start` are the commands for
    keepalived. `VipSurvey` takes the ports.
    """

    folder: Path
    stop: str = ""
    start: str = ""
    force: bool = False
    added: Ports = frozenset()
    ignored: Ports = frozenset()


@dataclass(frozen=True, slots=True)
class _Beginning:
    """The facts that can be found out only while keepalived runs. They are kept in the import's folder until the
    take-over ends.
    """

    has_directors: bool = False
    """keepalived runs outside of the cluster."""
    answers: VipAnswers | None = None


def floating_survey(cluster: Clients, config: Path, wanted: TakeOverOptions) -> VipSurvey:
    """Return a `VipSurvey` that can test the floating VIPs of the modules imported from keepalived.

    It covers the modules of the import in `wanted.folder` whose take-over has finished, according to `config`.
    """
    names = read_import(wanted.folder).modules
    now = reader.load(config)
    modules = [
        module for module in now.modules if module.name in names and module.floating and not _is_in_take_over(module)
    ]
    return VipSurvey(cluster, [node.name for node in now.nodes], modules, wanted.added, wanted.ignored)


def _plan(vips: str, servers: Sequence[str], modules: Sequence[ModuleConfig], *, rehearses: bool) -> ChangePlan:
    steps = [
        PlanStep("add", f"Add {some_of([module.name for module in modules], 8)}, and give them the VIPs"),
        PlanStep("stop", f"Stop keepalived on {listed(servers)}"),
        PlanStep("compare", "Compare the ports that answer. After any failure, keepalived gets the VIPs back"),
    ]
    risks = [Risk("keepalived-stops", "keepalived stays stopped")]
    if not all(module.floating for module in modules):
        risks.append(Risk("connections-cut", "Most open connections of virtual servers end"))
    if rehearses:
        steps.append(PlanStep("rehearse", "Rehearse a failover"))
        risks.append(ENDS_CONNECTIONS)
    return ChangePlan(f"Take {vips} over from keepalived", tuple(steps), tuple(risks))


def take_over(cluster: Clients, config: Path, wanted: TakeOverOptions, *, rehearses: bool = False) -> Steps[str]:
    """Move the VIPs from keepalived to the modules imported into `wanted.folder`, and return a summary.

    With `rehearses`, the plan also has the rehearsal that the caller will run. After a failure or Ctrl-C keepalived
    gets the VIPs back, and the error is raised. A second run resumes a run that was killed.
    """
    record = read_import(wanted.folder)
    modules = [review(wanted.folder / name, lambda _: None) for name in record.modules]
    if record.lost and not wanted.force:
        raise LINES_ARE_LOST.error(places=listed(record.lost[:8]))
    _refuse_unfit(cluster, config, modules)
    work = _TakeOver(cluster, config, wanted, modules, record.nodes)
    servers = yield from work.find_keepalived()
    vips = some_of(list(dict.fromkeys(str(vip) for module in modules for vip in module.vips)), 8)
    cluster.agree(lambda: _plan(vips, servers, modules, rehearses=rehearses))
    try:
        owners = yield from work.take_vips()
    except (FarmError, KeyboardInterrupt) as error:
        cause = f"{error.subject}: {error.cause}" if isinstance(error, FarmError) else "it was interrupted"
        yield Progress("give-back", f"{cause}. Going back to keepalived")
        try:
            yield from work.give_vips_back()
        except FarmError as second:
            names = listed([*record.modules, _SWITCH])
            raise NOT_GIVEN_BACK.error(
                cause=cause, second=f"{second.subject}: {second.cause}", modules=names
            ) from error
        if not isinstance(error, FarmError):
            raise
        raise GIVEN_BACK.error(cause=cause, remedy=error.next_step.rstrip(".")) from error
    places = "; ".join(f"{name} is on {node}" for name, node in owners.items())
    if work.has_directors:
        return f"farmd serves {vips}: {places}. See that keepalived stays off on the directors"
    return f"farmd serves {vips}: {places}. keepalived is stopped; its files are as they were"


def _refuse_unfit(cluster: Clients, config: Path, modules: Sequence[ModuleConfig]) -> None:
    """Raise FarmError if this cluster cannot take over from keepalived with the imported `modules`."""
    if not is_managed(config):
        remedy = "Run it on a node of a cluster that `farmctl init` has made"
        raise CANNOT_TAKE_OVER.error(cause="this node cannot change the files of other nodes", remedy=remedy)
    refuse_other_edits(cluster, config, _SWITCH)
    now = reader.load(config)
    existing = {module.name: module for module in now.modules}
    for module in modules:
        is_ours = module.name not in existing or _is_in_take_over(existing[module.name])
        if not is_ours or not module.vips or module.has_one_owner != module.floating:
            cause = f"module {module.name} {'has no floating or shared VIP' if is_ours else 'exists already'}"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy=f"See `farmctl status --verbose`, and {module.file}")
        store.fit_into_cluster(config, module.folder, {})
    for node in now.nodes:
        cluster.on(node.name).client().modules()


class _TakeOver:
    """The steps of a take-over from keepalived, and of giving the VIPs back."""

    def __init__(
        self, cluster: Clients, config: Path, wanted: TakeOverOptions, modules: list[ModuleConfig], nodes: list[str]
    ) -> None:
        self._cluster = cluster.patient(_WITHIN_S)
        self._config = config
        self._wanted = wanted
        self._modules = modules
        self._floating = [module for module in modules if module.floating]
        self._farms = [module for module in modules if not module.floating]
        self._everyone = [node.name for node in reader.load(config).nodes]
        self._nodes = nodes
        """Where keepalived runs."""
        self._survey = VipSurvey(self._cluster, self._everyone, modules, wanted.added, wanted.ignored)
        self._farm_survey = replace(self._survey, modules=self._farms)
        self._notes = StateFile.optional(_Beginning, wanted.folder / _NOTES)
        self._beginning = _Beginning()
        self._masters: set[str] = set()
        self._has_stopped = self._has_module(_SWITCH)
        """keepalived may be stopped somewhere."""

    @property
    def has_directors(self) -> bool:
        """Whether keepalived runs outside of the cluster."""
        return self._beginning.has_directors

    def find_keepalived(self) -> Steps[list[str]]:
        """Return the servers on which keepalived will be stopped, or `["the directors"]` if they are outside the
        cluster.

        Changes nothing on the servers. A resumed take-over loads its saved survey instead of asking the nodes.
        """
        if self._has_stopped:
            self._beginning = self._notes.read() or self._beginning
        elif self._farms:
            self._beginning = yield from self._find_directors()
        if self.has_directors:
            self._nodes = []
        return self._nodes or ["the directors"]

    def _find_directors(self) -> Steps[_Beginning]:
        """Find out whether the LVS directors are outside the cluster, and return that as the take-over's first facts.

        Also remembers which nodes hold a VIP. Raises FarmError for a layout that cannot be taken over.
        """
        surveys = yield from self._farm_survey.ask()
        for node, data in surveys.items():
            for vip, interface in data["hidden"].items():
                remedy = f"Add it to lo there, and then take it off {interface}"
                raise CANNOT_TAKE_OVER.error(cause=f"{node} has {vip} on {interface}", remedy=remedy)
        vips = {str(vip) for module in self._farms for vip in module.vips}
        outside = vips.difference(*(data["held"] for data in surveys.values()))
        if unseen := outside.difference(*(data["resolved"] for data in surveys.values())):
            cause = f"no director answers for {min(unseen)} in the nodes' networks"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy="Start keepalived, or do without it: `farmctl module add`")
        self._masters = {node for node, data in surveys.items() if data["held"]}
        if outside and (self._masters or self._floating):
            cause = f"a director outside of the cluster has {min(outside)}, and the import has other VIPs for the nodes"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy="Import that director's file by itself, as DIRECTOR=FILE")
        return _Beginning(has_directors=bool(outside))

    def take_vips(self) -> Steps[dict[str, str]]:
        """Move the VIPs from keepalived to the modules, and return the node or nodes that serve each module, by module.

        Adds the modules to the cluster and stops keepalived. Raises FarmError if a module is not served, or a port no
        longer answers; the caller must then call `give_vips_back`.
        """
        if not self._has_stopped:
            yield Progress("follow", "adding the modules without their VIPs")
            yield from self._apply([_without_vips(module) for module in self._modules])
            yield from self._wait_for_owners(
                "See that keepalived runs, and that the module's checks pass on its master"
            )
            yield from self._record_answers()
            if self._floating:
                yield Progress("share", "giving them their floating VIPs, beside keepalived")
            self._add_switch()
            yield from self._apply(self._beside_keepalived())
        owners = yield from self._wait_for_owners("See `farmctl status --verbose`")
        self._masters.update(owners[module.name] for module in self._floating)
        self._has_stopped = True
        for node in sorted(self._nodes, key=lambda node: node in self._masters):
            yield Progress("stop", f"stopping keepalived on {node}", node)
            yield from self._order_switch_module(node, "start")
        if self._farms and not self._farms_have_vips():
            if self.has_directors:
                yield from stop_directors(self._farm_survey, self._wanted.stop)
            yield Progress("share", "giving the farms their VIPs")
            yield from self._apply([_for_take_over(module) for module in self._farms])
        yield from self._verify_served()
        yield Progress("finish", "adding hooks and failback" if self._floating else "finishing the modules")
        yield from self._apply(self._modules, remove=[_SWITCH], as_written=True)
        yield from self._compare_answers()
        owners = yield from self._wait_for_owners("See whether a hook stops the service")
        self._delete_notes()
        return owners

    def give_vips_back(self) -> Steps[None]:
        """Undo the take-over: start keepalived, masters first, and remove the modules.

        Floating VIPs are served until keepalived has them.
        """
        if self._has_stopped:
            had_finished = not self._has_module(_SWITCH)
            if had_finished:
                self._add_switch(is_stopped=True)
            # Linux has no two equal IPv6 routes, so farmd's would keep keepalived's out.
            modules = [
                replace(
                    module,
                    routes=tuple(route for route in module.routes if route.is_rule or not route.ip.startswith("-6")),
                )
                for module in self._beside_keepalived()
            ]
            if had_finished or self._farms_have_vips() or modules != self._beside_keepalived():
                yield from self._apply(modules)
            for node in self._nodes if had_finished else ():
                yield from self._order_switch_module(node, "start")
            for node in sorted(self._nodes, key=lambda node: node not in self._masters):
                yield from self._order_switch_module(node, "stop")
            if self.has_directors:
                yield from start_directors(self._farm_survey, self._wanted.start)
            # keepalived may have no master for the reason for which the modules have no owner.
            elif not (yield from wait(self._is_back, _WITHIN_S, what="keepalived to take the VIPs")):
                raise KEEPALIVED_LACKS_VIPS.error()
        yield from self._apply([], remove=[_SWITCH, *(module.name for module in self._modules)])
        self._delete_notes()
        if self._has_stopped and self._beginning.answers:
            with suppress(FarmError):  # keepalived has the VIPs, whatever comes of this.
                if lost := (yield from self._survey.missing(self._beginning.answers)):
                    text = f"still no answer from {some_of(lost)}: start what has stopped"
                    yield Progress("give-back", text, values={"services": lost}, kind="warning")

    def _beside_keepalived(self) -> list[ModuleConfig]:
        """Return the modules as they may run beside keepalived: without hooks, and those with
        shared VIPs without VIPs.
        """
        return [*map(_for_take_over, self._floating), *map(_without_vips, self._farms)]

    def _farms_have_vips(self) -> bool:
        """Return whether one of the imported farm modules has its VIPs in this node's configuration already."""
        names = {module.name for module in self._farms}
        return any(module.vips for module in reader.load(self._config).modules if module.name in names)

    def _record_answers(self) -> Steps[None]:
        """Survey which ports answer at the VIPs under keepalived, and save the result for the later comparison."""
        self._beginning = replace(self._beginning, answers=(yield from self._survey.take_baseline()))
        with suppress(OSError):  # Only a take-over that is killed needs the file.
            self._notes.save(self._beginning)

    def _delete_notes(self) -> None:
        with suppress(OSError):
            self._notes.path.unlink()

    def _compare_answers(self) -> Steps[None]:
        """Raise FarmError if a port that answered at the VIPs under keepalived does not answer now."""
        if self._beginning.answers is None:
            yield Progress(
                "compare", "what answered under keepalived is not known: try the VIPs yourself", kind="warning"
            )
            return
        yield Progress("compare", "comparing what answers at the VIPs with what did under keepalived")
        if lost := (yield from self._survey.lost(self._beginning.answers)):
            raise TAKE_OVER_LOSES.error(services=some_of(lost))

    def _apply(
        self, modules: Sequence[ModuleConfig], remove: Sequence[str] = (), *, as_written: bool = False
    ) -> Steps[None]:
        """Add `modules` to the cluster, remove the modules named in `remove`, and wait until all nodes follow.

        With `as_written`, each module keeps the module.toml of the import instead of a rendered one.
        """
        for module in modules:
            with tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
                copy_folder(module.folder, folder := Path(temporary) / module.name)
                if not as_written:
                    (folder / MODULE_FILE).write_text(render_module(module))
                store.add(self._config, folder)
        for name in filter(self._has_module, remove):
            store.remove(self._config, name)
        yield from commit(self._cluster)
        ours = {_SWITCH, *(module.name for module in self._modules)}
        stored = [module for module in reader.load(self._config).modules if module.name in ours]
        made = self._cluster.client().configuration().data["revision"]["number"]

        def has_it(node: str) -> bool:
            """Return whether `node` has the new revision in force, with the expected modules and their VIPs."""
            client = self._cluster.on(node).client()
            now = client.configuration().data
            wanted = {module.name: len(module.vips) for module in stored if module.is_on(node)}
            loaded = {
                module["name"]: len(module["vips"])
                for module in client.modules().data["modules"]
                if module["name"] in ours
            }
            return now["revision"]["number"] >= made and now["is_in_force"] and loaded == wanted

        if not (yield from wait(lambda: all(map(has_it, self._everyone)), _WITHIN_S, what="all nodes to follow")):
            raise TAKE_OVER_REVISION_LATE.error(number=made)

    def _add_switch(self, *, is_stopped: bool = False) -> None:
        """Store the helper module whose start stops keepalived, and whose stop starts keepalived again.

        The module also tells a later run that keepalived may be stopped. `is_stopped` says that keepalived is stopped
        on all nodes already.
        """
        stop = "true" if is_stopped or not self._nodes else self._wanted.stop or _STOP
        start = (self._wanted.start or _START) if self._nodes else "true"
        script = "#!/bin/sh\n{command}\n" if any(module.routes for module in self._modules) else _STOP_KEEPING_ROUTES
        with tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
            folder = Path(temporary) / _SWITCH
            (folder / "bin").mkdir(parents=True)
            (folder / MODULE_FILE).write_text('boot = "off"\n')
            (folder / "bin" / "start_both").write_text(script.format(command=stop))
            (folder / "bin" / "poststop").write_text(f"#!/bin/sh\n{start}\n")
            store.add(self._config, folder)

    def _has_module(self, name: str) -> bool:
        return (self._config.absolute().parent / MODULES / name).is_dir()

    def _order_switch_module(self, node: str, verb: str) -> Steps[None]:
        """Send the command `verb` to the helper module on `node`, and wait. Raises FarmError if it fails or times out.

        `start` stops keepalived, and `stop` starts keepalived again.
        """
        client, failure = self._cluster.on(node).client(), ""
        has_accepted = yield from wait(lambda: bool(client.order_module(_SWITCH, verb)), _WITHIN_S)
        for _ in Polls(_WITHIN_S) if has_accepted else ():
            with ignoring_errors():
                data = client.module(_SWITCH).data
                if verb == "start" and (data["restarts"] or data["trouble"]):
                    failure = data["decisions"][-1]["cause"] if data["decisions"] else data["trouble"]
                if failure:
                    break
                if (data["state"], data["readiness"]) == (("UP", "Ready") if verb == "start" else ("STOP", "NotReady")):
                    return
        raise KEEPALIVED_NOT_SWITCHED.error(
            node=node, verb="stop" if verb == "start" else "start", cause=failure or "no answer in time"
        )

    def _module_statuses(self, module: ModuleConfig) -> dict[str, ModuleData]:
        nodes = (node for node in self._everyone if module.is_on(node) and module.weights.get(node) != 0)
        return {node: self._cluster.on(node).client().module(module.name).data for node in nodes}

    def _wait_for_owners(self, step: str) -> Steps[dict[str, str]]:
        """Wait until each imported module is served, and return its serving nodes as text, by module name.

        A floating module's owner counts only when its checks have answered. After a timeout it raises FarmError, with
        `step` as the advice.
        """
        owners: dict[str, str] = {}
        for module in self._modules:
            statuses: dict[str, ModuleData] = {}
            for poll in Polls(_WITHIN_S):
                with ignoring_errors():
                    statuses = self._module_statuses(module)
                    serving = [node for node, data in statuses.items() if data["serving"]]
                    owners[module.name] = _serving_node(statuses) if module.floating else listed(serving)
                    if owners[module.name]:
                        break
                yield from poll.remind(f"an owner of {module.name}")
            else:
                raise _unserved_error(module, statuses, step)
        return owners

    def _verify_served(self) -> Steps[None]:
        """Wait for a round of checks, then raise FarmError if a module is unserved or keepalived still has a VIP.

        keepalived's last scripts may have stopped a service, and a stop command may have missed keepalived.
        """
        slowest_s = max(
            (check.interval_s * check.fall for module in self._floating for check in module.checks), default=0
        )
        until_s = time.monotonic() + min(max(slowest_s + 1, _WATCH_S[0]), _WATCH_S[1])
        yield Progress("watch", "watching the modules' checks")
        yield from wait(lambda: time.monotonic() > until_s, _WATCH_S[1])
        for module in self._modules:
            statuses = self._module_statuses(module)
            if not _serving_node(statuses):
                raise _unserved_error(
                    module, statuses, "See whether a notify script stops the service when keepalived ends"
                )
            if node := _keepalived_master(statuses):
                raise KEEPALIVED_KEEPS_VIP.error(node=node)

    def _is_back(self) -> bool:
        """Return whether keepalived has the VIP of every module that is being served."""
        return all(
            _keepalived_master(statuses) or not _serving_node(statuses)
            for statuses in map(self._module_statuses, self._modules)
        )


def _without_vips(module: ModuleConfig) -> ModuleConfig:
    """Return `module` without VIPs, rules and routes. A floating module then runs only where keepalived has its VIP."""
    quiet = _for_take_over(module, ModuleAction.WAIT if module.floating else ModuleAction.NONE)
    return replace(quiet, vips=(), rules=(), routes=())


def _is_in_take_over(module: ModuleConfig) -> bool:
    """Return whether `module` is in the form that it has during a take-over, with the check for keepalived's VIP."""
    return any(check.name == _HOLDS for check in module.checks)


def _for_take_over(module: ModuleConfig, action: ModuleAction = ModuleAction.NONE) -> ModuleConfig:
    """Return `module` without hooks and failback, and with a check for whether keepalived has its VIP locally.

    `action` is what the module does while that check fails.
    """
    command = f"ip -o address show to {module.vips[0]} | grep -qv '^1: lo '"
    holds = ModuleCheck(CheckKind.COMMAND, _HOLDS, command, CheckPhase.BEFORE, action, 1.0, 5.0, fall=1)
    return replace(module, hooks=(), failback=False, failback_delay_s=0.0, checks=(*module.checks, holds))


def _serving_node(seen: Mapping[str, ModuleData]) -> str:
    """Return a node that serves a module and whose checks have all answered, or "" if there is none.

    `seen` has the module's status on each node, by node name.
    """
    serving = (node for node, data in seen.items() if data["serving"])
    return next((node for node in serving if all(check["state"] != "init" for check in seen[node]["checks"])), "")


def _keepalived_master(seen: Mapping[str, ModuleData]) -> str:
    """Return the node on which keepalived has a module's VIP, or "" if there is none.

    `seen` has the module's status on each node, by node name.
    """
    checks = ((node, check) for node, data in seen.items() for check in data["checks"])
    return next(
        (node for node, check in checks if check["resource"].endswith(f".{_HOLDS}") and check["state"] == "up"), ""
    )


def _unserved_error(module: ModuleConfig, seen: Mapping[str, ModuleData], step: str) -> FarmError:
    """Return the error for a `module` that no node serves, with each node's reason and `step` as the remedy.

    `seen` has the module's status on each node, by node name.
    """
    causes = "; ".join(
        f"on {node}, {data['waits_for'] or data['trouble'] or data['state']}" for node, data in seen.items()
    )
    return TAKE_OVER_UNSERVED.error(module=module.name, cause=causes or "the nodes do not answer", remedy=step)
