# SPDX-License-Identifier: Apache-2.0
"""What the local API says about a module on this node: its state, its findings, and the decisions about it."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

from farmd.base.findings.catalogue.backups import (
    BACKUP_FAILED,
    BACKUP_HELD,
    BACKUP_HELD_TOO_LONG,
    BACKUP_OVERDUE,
    BACKUP_UNFINISHED,
)
from farmd.base.findings.catalogue.modules import (
    CHECK_FAILS,
    CHECK_NEVER_PASSED,
    CHECKS_PAUSED,
    MODULE_FAILED,
    MODULE_FAILED_WITH_REMEDY,
    MODULE_NOT_IN_FORCE,
    MODULE_NOT_SERVING,
    MODULE_SERVES_UNWELL,
    MODULE_STARTING,
    MODULE_WAITS,
    MODULE_WAITS_TO_RETRY,
    MODULE_WAITS_WITH_REMEDY,
    OWNER_CHECK_FAILS,
    PRIMARY_NOT_SERVING,
    STANDBY_CHECK_FAILS,
    STANDBY_STOPPED,
    STANDBY_TEST_FAILED,
)
from farmd.base.findings.catalogue.trials import STANDBY_NOT_TRIED, STANDBY_WOULD_NOT_SERVE
from farmd.base.findings.finding import Finding
from farmd.base.findings.trials import failure_of
from farmd.base.phrases import duration, state_word
from farmd.config.module.values import CheckKind, ModuleConfig, ModuleMode
from farmd.daemon.runtime.events import KEEP, EventLog
from farmd.model.answers import ApplicationPart, CheckData, DecisionData, EventData, ModuleData, TrialData
from farmd.model.libvirt_needs import GUEST_CHECK
from farmd.model.runtime.resources import ResourceState
from farmd.modules.apps import layout
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.workers import WORKER_RESTART
from farmd.status.stories.book import FAILURES, MIRROR_ENDS

_DECISIONS = 50
"""How many decisions are kept for each module."""


def data_of(supervisor: ModuleSupervisor, decided: list[DecisionData]) -> ModuleData:
    """Return the API's status of the module of `supervisor`, with `decided`, the recent decisions about it."""
    machine, config = supervisor.machine, supervisor.config
    state, readiness = supervisor.displayed_state
    checks, seen = supervisor.checks, supervisor.checks.last_messages()
    if supervisor.serving is False and checks.awaits_answer():  # None: a new farmd has adopted a running application.
        readiness = Readiness.TRANSIENT
    missing = supervisor.waits_for
    data = ModuleData(
        name=config.name,
        mode=config.mode,
        state=state,
        readiness=readiness,
        since=supervisor.since,
        wanted=machine.wanted,
        serving=bool(supervisor.serving),
        waits_for=missing.why,
        way_out=missing.remedy,
        trouble=machine.failure or supervisor.unconfigured,
        fails=bool(machine.rests_for or supervisor.lacks.remedy),
        restarts=machine.loops.count(time.monotonic()),
        services=list(config.services),
        vips=[str(vip) for vip in config.vips],
        checks=[
            CheckData(
                resource=name,
                state=ResourceState.UNKNOWN if name in checks.not_run() else state,
                text=seen.get(name, "set by a script"),
                took_ms=checks.took_ms(name),
                untried=name in checks.untried.resources,
            )
            for name, state in sorted(checks.states().items())
        ],
        decisions=decided,
        paused=supervisor.is_paused,
        at_boot=supervisor.at_boot,
        stopping=supervisor.is_stopping,
        takeover="manual" if config.pair and not config.pair.by_itself else "auto",
    )
    if standing := supervisor.workload.standing():
        data["guest"] = standing
    return data


def application_part(module: ModuleConfig, name: str, jobs_module: str) -> ApplicationPart:
    """Return what `module` adds to the application `name`, whose other module is `jobs_module`, or "" for none."""
    prefix = layout.unit(name, "worker-")
    checks = (check for check in module.checks if check.kind is CheckKind.SERVICE and check.target.startswith(prefix))
    return ApplicationPart(
        name=name,
        hosts=list(module.site.hosts) if module.site else [],
        path=str(layout.folder(name)),
        jobs_module=jobs_module,
        workers={check.target.removeprefix(prefix): check.resource for check in checks},
    )


def module_findings(
    module: ModuleData, *, is_in_force: bool = True, serves_unwell: bool = False, weighted: Collection[str] = ()
) -> Iterator[Finding]:
    """Yield the problems and warnings of the module whose status is `module`.

    `is_in_force` says that the cluster uses the module's VIPs and rules as this node's files have them. With
    `serves_unwell`, a module that does not serve is reported as MODULE_SERVES_UNWELL instead of MODULE_NOT_SERVING.
    `weighted` names the checks that only shift the node's priority.
    """
    name = module["name"]
    if module.get("paused"):
        yield CHECKS_PAUSED(module=name)
    if finding := _gravest_finding(module, weighted, is_in_force=is_in_force):
        yield (
            MODULE_SERVES_UNWELL(**finding.values) if serves_unwell and finding.kind is MODULE_NOT_SERVING else finding
        )
    if finding := _backup_finding(module):
        yield finding
    for check in module["checks"]:
        if check.get("untried") and check["state"] == "down":
            yield CHECK_NEVER_PASSED(module=name, check=check["resource"], cause=check["text"])


def _gravest_finding(module: ModuleData, weighted: Collection[str], *, is_in_force: bool) -> Finding | None:
    """Return the gravest problem in the status `module`, or None if it has none.

    `weighted` names the checks that only shift the node's priority. `is_in_force` says that the cluster uses the
    module's VIPs and rules as this node's files have them.
    """
    name, remedy = module["name"], module.get("way_out", "")
    if module["trouble"]:
        return (MODULE_FAILED_WITH_REMEDY if remedy else MODULE_FAILED)(
            module=name, cause=module["trouble"], remedy=remedy
        )
    if not is_in_force:
        return MODULE_NOT_IN_FORCE(module=name)
    if module["waits_for"]:
        kind = MODULE_WAITS_WITH_REMEDY if remedy else MODULE_WAITS_TO_RETRY if module.get("fails") else MODULE_WAITS
        return kind(module=name, cause=module["waits_for"], remedy=remedy)
    if module["mode"] == ModuleMode.MIRROR and not module["wanted"]:
        return STANDBY_STOPPED(module=name)
    if module["wanted"] and not module["serving"] and module["state"] != ModuleState.SECOND:
        return _not_serving(module)
    if (
        module["state"] == ModuleState.SECOND
        and "trial" in module
        and (finding := _drill_finding(name, module["trial"]))
    ):
        return finding
    failing = [check for check in module["checks"] if check["state"] == "down" and not check.get("untried")]
    if module["wanted"] and (cause := next((check["text"] for check in failing if check["resource"] in weighted), "")):
        return (OWNER_CHECK_FAILS if module["serving"] else STANDBY_CHECK_FAILS)(module=name, cause=cause)
    workers = module["application"]["workers"].values() if "application" in module else ()
    failing = [check for check in failing if check["resource"] not in workers]  # These have a finding of their own.
    return CHECK_FAILS(module=name, cause=failing[0]["text"]) if module["serving"] and failing else None


def _backup_finding(module: ModuleData) -> Finding | None:
    """Return a finding if the module's backups are suspended, have failed or are overdue; else None.

    Only the primary reports it, because the standby may be gone.
    """
    name, backup = module["name"], module.get("backup")
    if backup is None or module["state"] not in (ModuleState.PRIM, ModuleState.ALONE):
        return None
    if backup.get("held") and not backup["overdue"]:
        return BACKUP_HELD(module=name)
    if not backup["overdue"]:
        return BACKUP_FAILED(module=name, cause=backup["failure"]) if backup["failure"] else None
    age = duration(backup["age_seconds"])
    if backup.get("held"):
        return BACKUP_HELD_TOO_LONG(module=name, age=age)
    if backup["failure"]:
        return BACKUP_OVERDUE(module=name, age=age, cause=backup["failure"])
    return BACKUP_UNFINISHED(module=name, age=age)


def _drill_finding(module: str, trial: TrialData) -> Finding | None:
    """Return a finding if the last standby drill of `module` failed, or an automatic one could not be run.

    Only automatic drills keep their result current, so only their failure makes the cluster unhealthy.
    """
    if failure := failure_of(trial):
        kind = STANDBY_WOULD_NOT_SERVE if trial.get("automatic") else STANDBY_TEST_FAILED
        return kind(module=module, result=failure)
    if trial.get("automatic") and not trial["good"] and not trial.get("lacks_data"):  # The primary names those data.
        return STANDBY_NOT_TRIED(module=module, result=trial["text"])
    return None


def _not_serving(module: ModuleData) -> Finding:
    """Return the finding for a module that should run here but does not serve: it is starting, or a check fails."""
    name, state, readiness = module["name"], module["state"], module["readiness"]
    checks = [check for check in module["checks"] if not check.get("untried")]
    cause = next((check["text"] for check in checks if check["state"] != "up"), f"{state_word(state)} ({readiness})")
    if (state, readiness) == (ModuleState.WAIT, Readiness.TRANSIENT) and module["services"]:
        return MODULE_STARTING(module=name, cause=cause, unit=module["services"][0])
    is_started = readiness == Readiness.READY or any(check["state"] == "init" for check in checks)
    has_clients = module["vips"] or any(check["resource"] == GUEST_CHECK for check in checks)
    should_serve = state in (ModuleState.PRIM, ModuleState.ALONE) and is_started and has_clients
    return (PRIMARY_NOT_SERVING if should_serve else MODULE_NOT_SERVING)(module=name, cause=cause)


class DecisionLog:
    """Caches the decisions until a new event comes, because `status` and other nodes ask each second."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._known: Mapping[str, list[DecisionData]] = {}
        self._last_id = 0

    def of(self, module: str) -> list[DecisionData]:
        """Return the recent decisions about `module`, oldest first."""
        if self._last_id != self._events.last_id:
            self._known, self._last_id = decisions(self._events.since(0, KEEP)), self._events.last_id
        return self._known.get(module, [])


def decisions(events: Iterable[EventData]) -> dict[str, list[DecisionData]]:
    """Extract from `events` the failures, commands and mirror failures of each module, by module name.

    Each list has the module's last `_DECISIONS` entries, oldest first.
    """
    by_module: defaultdict[str, list[DecisionData]] = defaultdict(list)
    for event in events:
        data, kind = event["data"], event["type"]
        name = data.get("mirror") if kind in MIRROR_ENDS else data.get("module")
        is_command = kind.startswith("module.") and kind.endswith("_requested")
        default_cause = f"{data.get('by', 'somebody')} ordered it" if is_command else event["text"]
        if name and (kind in (*FAILURES, *MIRROR_ENDS, WORKER_RESTART) or is_command):
            by_module[name].append(
                DecisionData(
                    at=event["at"],
                    rule=data.get("failover_rule", ""),
                    action=re.sub("[._-]", " ", kind.removeprefix("module.").removesuffix("_requested")),
                    cause=data.get("cause", default_cause),
                    resources=data.get("resources", {}),
                )
            )
    return {name: module_decisions[-_DECISIONS:] for name, module_decisions in by_module.items()}
