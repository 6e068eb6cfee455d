# SPDX-License-Identifier: Apache-2.0
"""The operation that deploys or rolls back an application.

1. The cluster provides packages and databases. 2. The nodes build the release, and its migration is rehearsed. 3. The
modules get what it needs. 4. The files go from node to node as in any deployment, or in maintenance to all at once,
with the data. 5. The modules lose what only the old release needed. After a failure in 3 or 4 the modules get their
former texts, so a first deployment leaves only what was provided.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue import applications as findings
from farmd.base.findings.catalogue.migrations import CANARY_IN_MAINTENANCE
from farmd.base.findings.catalogue.releases import ARCHIVE_NOT_UNPACKED
from farmd.base.findings.consent import require_consent
from farmd.base.net.codec import from_json
from farmd.base.phrases import listed, paragraph
from farmd.config.app.reader import parse_app, read_app_text
from farmd.config.app.values import APP_FILE, AppConfig, Instances
from farmd.config.module.proxy_text import PROXY_MODULE
from farmd.control.operations import clock
from farmd.control.operations.apps import data, maintenance
from farmd.control.operations.apps.migration import (
    Migrating,
    dropped_writes,
    only_node,
    settle,
    switch_in_maintenance,
    unstopped_workers,
)
from farmd.control.operations.apps.modules import await_removal, change_modules, living_nodes
from farmd.control.operations.apps.plan import AppPlan, check_on_nodes, module_texts, plan_release, release_file
from farmd.control.operations.apps.provisions import (
    AppNeeds,
    Provisions,
    check_provisions,
    plan_provisions,
    provide,
    warn_of_hidden_variables,
)
from farmd.control.operations.apps.rehearsal import Outlook, build_release, examine, runs_data_of
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.archive import remove_unpacked, unpack
from farmd.control.operations.deploying.deploy import KIND as RELEASE_KIND
from farmd.control.operations.deploying.deploy import OnlyNode, release_plan, run_release_order
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.planning import is_busy, member_status, serving_nodes
from farmd.control.operations.progress import Progress, Steps, run, uninterrupted, wait
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.cluster.nodes import SILENT
from farmd.model.maintenance import HOLD_S
from farmd.model.migrations import MigrationWay
from farmd.model.plans import ChangePlan, Consent, Needs, PlanStep, Risk
from farmd.model.rolling import APP_CHECK_S, START_S, ReleaseOrder
from farmd.modules.apps import layout
from farmd.modules.apps.review import brought_data, review_release
from farmd.modules.apps.translation import module_changes, module_values

_IN_MAINTENANCE = "the nodes take no turns as below: all switch at once, in maintenance and with a copy of the data"
_FOLDER_S = 60
_STAYS_S = 3.0
"""A worker that cannot load its code mostly ends within this time."""


@dataclass(frozen=True, slots=True)
class AppOrder:
    """A release for the application `name`: the folder `release.source`, or for a rollback `release.version`."""

    name: str
    release: ReleaseOrder
    """Its `paths` and `owner` are ignored. Nobody but root may be able to write to its `source`."""
    vip: str = ""
    """For the proxy, if the cluster has none."""
    is_restricted: bool = False
    """The application must exist, and the release may name only hosts that it has already."""
    archive: str = ""
    """An uploaded file to unpack, in place of `release.source`. farmd deletes the file's folder afterwards."""
    needs: AppNeeds = field(default_factory=AppNeeds)
    """The needs that the caller has read in `farm-app.toml`, for the plan. The run reads that file itself."""


@dataclass(slots=True)
class AppState:
    """How far the deployment has changed the modules and the data."""

    former: dict[str, str] = field(default_factory=dict)
    """The module.toml that each changed module had before; "" if it did not exist."""
    new_modules: list[str] = field(default_factory=list)
    """The verdict leaves these out while the deployment runs."""
    maintenance: Migrating | None = None
    """While it is set, another node takes over from a leader that is lost."""


AppRun = Run[AppOrder, AppState]


def _deploy(deployment: AppRun) -> Steps[None]:
    """Carry out the order of `deployment`. A failure or Ctrl-C before the release is published undoes it all."""
    cluster, order = deployment.cluster, deployment.order
    if order.archive:
        order = _with_unpacked_archive(order)
    try:
        yield from _inherit_maintenance(deployment)
        text = _read_release(cluster, order)
        provisions = plan_provisions(cluster, order.name, AppNeeds.of(parse_app(text), order.release.source))
        plan = plan_release(cluster, text, vip=order.vip, databases=provisions.databases, pair=provisions.pair)
        if provisions.addition or provisions.random_secrets:
            consent = _consent_to(provisions, order, deployment.record.consent)
            check_provisions(cluster, provisions)
            yield from provide(cluster, provisions, order.vip, consent)
            plan = plan_release(cluster, text, vip=order.vip, databases=provisions.databases, pair=provisions.pair)
        yield from warn_of_hidden_variables(cluster, plan.app)
        order, outlook = replace(order, release=for_application(order, plan.app)), Outlook()
        if plan.has_release:
            outlook = yield from _look_ahead(deployment, order, plan)
            if outlook.builds:  # Other changes may have come in between.
                plan = plan_release(cluster, text, vip=order.vip, databases=provisions.databases, pair=provisions.pair)
            if outlook.needs_maintenance:
                _stop_check(deployment)({node["name"] for node in nodes_of(cluster) if node["state"] not in SILENT})
        check_on_nodes(cluster, plan)
        changed = {**plan.before_files, **plan.after_files}
        deployment.state.former = {module: plan.modules.get(module, "") for module in changed}
        deployment.state.new_modules = [module for module in changed if module not in plan.modules]
        deployment.save()
        try:
            last = yield from _release(deployment, order, plan, outlook)
        except (FarmError, KeyboardInterrupt):
            try:
                with uninterrupted():
                    yield from _undo(deployment)
            except FarmError as error:  # The first error is the one to mend.
                text = f"the modules are not restored: {error.cause}. Run `farmctl deploy --abort` later"
                if deployment.state.maintenance:
                    text = paragraph(error.subject, error.cause, error.next_step)
                yield Progress("back", text, kind="warning")
            raise
        with uninterrupted():
            yield from change_modules(cluster, plan.after_files)
        deployment.state = AppState()
        if last.outcome and not plan.has_release:
            yield Progress("served", f"{order.name} answers for {listed(plan.app.hosts)}", kind="result")
        yield last
    finally:
        if order.release.is_unpacked:
            remove_unpacked(order.release.source)


def for_application(order: AppOrder, app: AppConfig) -> ReleaseOrder:
    """Return the release of `order` with the folder, the owner and the time for a start that `app` has."""
    release = order.release
    owner = "" if release.action == "rollback" else layout.user(app.name)
    is_chosen = release.check_timeout_seconds != APP_CHECK_S
    start_s = release.check_timeout_seconds if is_chosen else math.ceil(app.start_timeout_s)
    return replace(release, paths=[str(layout.folder(app.name))], owner=owner, check_timeout_seconds=start_s)


def _look_ahead(deployment: AppRun, order: AppOrder, plan: AppPlan) -> Steps[Outlook]:
    """Build and examine the release of `order` while other operations go on. The history lists a failure."""
    cluster, release = deployment.cluster, order.release
    is_suspended = maintenance.is_suspended(cluster, order.name)
    if release.action == "rollback":
        risk = dropped_writes(cluster, order.name, release.version)
        _require_accepted(deployment, risk)
        if not (risk or is_suspended):
            return Outlook()
        return Outlook((yield from deployment.aside(build_release(cluster, release))), needs_maintenance=True)
    try:
        outlook = yield from deployment.aside(examine(cluster, plan.app, release, plan.modules))
    except FarmError as error:
        with suppress(FarmError):
            failure = f"{error.subject}: {error.cause}"
            run(sync(cluster, "restate", release.paths or (), note=release.note, failure=failure))
        raise
    if outlook.needs_maintenance and release.canary_percent:
        raise CANARY_IN_MAINTENANCE.error(application=order.name)
    if is_suspended:
        return replace(
            outlook, builds=outlook.builds or (yield from build_release(cluster, release)), needs_maintenance=True
        )
    return outlook


def _require_accepted(deployment: AppRun, risk: Risk | None) -> None:
    """Raise Refused unless `risk`, which may have arisen after the plan was shown, is accepted."""
    if risk:
        # A client sends its consent only if the plan asks for it.
        accept = (*deployment.record.consent.accept, *(deployment.order.release.accept or ()))
        require_consent(ChangePlan(deployment.record.what, (), (risk,)), Consent(accept=accept))


def _stop_check(deployment: AppRun) -> Callable[[set[str]], None]:
    """Return a function that gets the reached nodes, and raises Refused if old workers may go on without consent.

    The live release is read now: the sync agent does not describe it while another is staged.
    """
    text = release_file(deployment.cluster, deployment.order.name)
    nodes = [node["name"] for node in nodes_of(deployment.cluster)]

    def check(reached: set[str]) -> None:
        if text and (away := [node for node in nodes if node not in reached]):
            _require_accepted(deployment, unstopped_workers(parse_app(text), away))

    return check


def _inherit_maintenance(deployment: AppRun) -> Steps[None]:
    """Take over the maintenance that a stopped deployment has left, and end it if its data can go back."""
    deployment.state.maintenance = from_json(AppState, deployment.record.inherited).maintenance
    if deployment.state.maintenance and deployment.state.maintenance.copy:
        yield from _settle(deployment)


def _settle(deployment: AppRun) -> Steps[None]:
    if state := deployment.state.maintenance:
        save, is_ordered = partial(_save_maintenance, deployment), deployment.record.request == "abort"
        yield from settle(deployment.cluster, deployment.order.name, state, save, is_ordered=is_ordered)


def _save_maintenance(deployment: AppRun, state: Migrating | None) -> None:
    if state and (inherited := deployment.state.maintenance) and inherited.stamp != state.stamp:
        state.may_differ |= inherited.may_differ
    deployment.state.maintenance = state
    deployment.save()


def _with_unpacked_archive(order: AppOrder) -> AppOrder:
    """Unpack the archive of `order` beside it, and return the order for those files. Raises FarmError."""
    archive = Path(order.archive)
    try:
        with archive.open("rb") as stream:
            folder, _ = unpack(stream, archive.parent)
    except OSError as error:
        raise ARCHIVE_NOT_UNPACKED.error(folder=archive.parent, cause=reason(error)) from error
    return replace(order, release=replace(order.release, source=str(folder), is_unpacked=True))


def _plan(cluster: Clients, order: AppOrder) -> ChangePlan:
    """Return the plan of `order`. farmd cannot read the release, so the first step reviews it."""
    needs = order.needs
    if order.release.action == "rollback":
        needs = AppNeeds.of(parse_app(_earlier_app_text(cluster, order)))
    status = member_status(cluster)
    provisions = plan_provisions(cluster, order.name, needs)
    if not is_busy(status):
        check_provisions(cluster, provisions)
    plan = release_plan(status, order.release, order.name, serving_nodes(status))
    review = PlanStep("review", f"Check {APP_FILE}, and give the modules of {order.name} what the release needs")
    steps, risks = [*_migration_steps(order), *plan.steps], [*provisions.plan.risks, *plan.risks]
    if _may_need_maintenance(needs):
        text = f"In a maintenance, visitors wait for up to {HOLD_S} s, and then get the maintenance page"
        risks.append(Risk("maintenance", text, Needs.NOTHING))
    if order.release.action == "rollback" and (risk := dropped_writes(cluster, order.name, order.release.version)):
        what = "The proxies hold the requests. All nodes stop, get the release and its data, and start"
        steps, risks = [PlanStep("maintenance", what)], [*provisions.plan.risks, risk]
    elif needs.data and not provisions.data_mirror:
        text = f"{order.name} runs on one node, so its visitors wait while it restarts"
        risks.append(Risk("interrupted", text, Needs.NOTHING))
    return ChangePlan(plan.what, (review, *provisions.plan.steps, *steps), tuple(risks))


def _may_need_maintenance(needs: AppNeeds) -> bool:
    is_rehearsed = needs.migration is MigrationWay.AUTO and runs_data_of(needs)
    return is_rehearsed or needs.migration is MigrationWay.MAINTENANCE


def _migration_steps(order: AppOrder) -> list[PlanStep]:
    """Return what the plan says of the migration of a new release."""
    needs = order.needs
    if not needs.migration:
        return []
    if runs_data_of(needs):
        rehearse = "If the release has a migration, that is rehearsed on a clone of the data"
        ways = {
            MigrationWay.AUTO: f"Unless it only adds, {_IN_MAINTENANCE}",
            MigrationWay.ROLLING: "The old release serves beside it",
            MigrationWay.MAINTENANCE: f"Then {_IN_MAINTENANCE}",
        }
        return [PlanStep("rehearse", f"{rehearse}. {ways[needs.migration]}")]
    text = "farmd does not run its database, so it can neither rehearse nor undo the migration"
    if needs.migration is MigrationWay.MAINTENANCE:
        return [PlanStep("maintenance", f"All nodes switch at once, in maintenance: {text}")]
    return [
        PlanStep("migrate", f'The old release serves beside the new schema, unless migration = "maintenance": {text}')
    ]


def _consent_to(provisions: Provisions, order: AppOrder, given: Consent) -> Consent:
    """Return the consent that is `given` for `order`, if it covers `provisions`. Otherwise raise Refused."""
    consent = replace(given, plan="")
    # An upload has no room for consent.
    if (order.is_restricted and provisions.addition) or (order.archive and provisions.plan.risks):
        cause = f"the release adds {provisions.addition}"
        raise findings.APPLICATION_NOT_PERMITTED.error(application=order.name, cause=cause)
    require_consent(provisions.plan, consent)
    return consent


def _earlier_app_text(cluster: Clients, order: AppOrder) -> str:
    if not (text := release_file(cluster, order.name, order.release.version)):
        raise findings.NO_EARLIER_RELEASE.error(application=order.name)
    return text


def _read_release(cluster: Clients, order: AppOrder) -> str:
    """Return the `farm-app.toml` of the release in `order`. Raises FarmError if the order may not deploy it."""
    if order.release.action == "rollback":
        text = _earlier_app_text(cluster, order)
    else:
        text = read_app_text(Path(order.release.source))
    app = parse_app(text)
    if app.name != order.name:
        raise findings.APPLICATION_NOT_PERMITTED.error(application=order.name, cause=f"{APP_FILE} names {app.name}")
    if order.is_restricted:
        present = module_values(module_texts(cluster).get(order.name, ""))
        if "application" not in present:
            raise findings.APPLICATION_NOT_PERMITTED.error(application=order.name, cause="it does not exist yet")
        if new_hosts := [host for host in app.hosts if host not in present["site"]["hosts"]]:
            cause = f"it does not have the host name {listed(new_hosts)} yet"
            raise findings.APPLICATION_NOT_PERMITTED.error(application=order.name, cause=cause)
    if order.release.action != "rollback":
        review_release(app, Path(order.release.source))
    return text


def _release(deployment: AppRun, order: AppOrder, plan: AppPlan, outlook: Outlook) -> Steps[Progress]:
    """Add to the modules what `plan` needs, and take all nodes to the release. Return the last step, unyielded."""
    cluster, app, first_data = deployment.cluster, plan.app, {}
    if app.data and plan.is_new:
        yield from data.make_first_data(app, Path(order.release.source))
        first_data = {"data_of": app.name, "data_on": cluster.client().modules().node}
    elif order.release.action == "deploy" and (names := brought_data(app, Path(order.release.source))):
        yield Progress("data", data.data_left_out_text(names), kind="remark")
    yield from change_modules(cluster, plan.before_files, **first_data)
    if not plan.has_release:
        path = str(layout.folder(order.name))
        yield Progress("folder", f"making the user {layout.user(order.name)} and {path} on all nodes")
        yield from clear_folder(cluster, order.name, path)
    save = partial(_save_maintenance, deployment)
    if outlook.needs_maintenance:
        switch = switch_in_maintenance(cluster, app, order.release, outlook, save, _stop_check(deployment))
        return (yield from without_last(switch))
    primary = None
    if app.data:
        node = yield from data.await_primary(cluster, app.name)
        primary = only_node(cluster, app.name, node, order.release, save) if plan.has_release else OnlyNode(node)
    last = yield from without_last(
        run_release_order(cluster, order.release, primary=primary, is_migration_empty=outlook.is_migration_empty)
    )
    if plan.is_new and app.data:
        yield from data.await_standby(cluster, app.name)
    elif plan.is_new and any(worker.instances is Instances.ONE for worker in plan.app.workers):
        yield from _await_workers(cluster, order.name)
    return last


def without_last(steps: Steps[None]) -> Steps[Progress]:
    """Yield `steps` except the one that has the outcome, and return that. An interrupt is passed on to `steps`."""
    last = Progress("done", "")
    interrupt: BaseException | None = None
    while True:
        try:
            progress = next(steps) if interrupt is None else steps.throw(interrupt)
        except StopIteration:
            return last
        interrupt = None
        if progress.outcome:
            last = progress
            continue
        try:
            yield progress
        except (FarmError, KeyboardInterrupt) as error:
            interrupt = error


def clear_folder(cluster: Clients, name: str, path: str, only: Collection[str] = ()) -> Steps[None]:
    """Give the shared `path` of the application `name` an empty version, and wait until each living node has it.

    With `only`, just this node and those count.
    """
    steps = run(sync(cluster, "clear", [path], accept=["stale"], note="empty, before the first release"))
    version = steps[-1]["values"]["version"]
    causes: dict[str | None, str] = {}

    def has_folder(node: str | None) -> bool:
        """Return whether `node` has the empty version, and note its reason if not."""
        for shared_path in cluster.on(node).client().sync().data["paths"]:
            if shared_path["path"] == path:
                causes[node] = shared_path["cause"]
                return (shared_path["version"], shared_path["state"]) == (version, "current")
        return False

    for node in (node for node in living_nodes(cluster) if node is None or not only or node in only):
        if not (yield from wait(partial(has_folder, node), _FOLDER_S, what=f"{path} on {node or 'this node'}")):
            values = {"node": node or "this node", "cause": causes.get(node, "")}
            raise findings.APPLICATION_NOT_EVERYWHERE.error(application=name, within_s=_FOLDER_S, **values)


def _await_workers(cluster: Clients, name: str) -> Steps[None]:
    """Wait until some node runs the jobs module of the new application `name` for a while. Raises FarmError."""
    module, nodes = layout.jobs_module(name), living_nodes(cluster)
    seen_s: dict[tuple[str | None, ...], float] = {}
    cause = "no node has started them"
    worker_check = layout.worker_check_prefix(name)

    def runs_steadily() -> bool:
        """Return whether the same processes have passed all checks of the module on one node for `_STAYS_S`."""
        nonlocal cause
        for node in nodes:
            data = cluster.on(node).client().module(module).data
            workers = [check for check in data["checks"] if check["resource"].startswith(worker_check)]
            failing = [check["text"] for check in workers if check["state"] != "up"]
            cause = data["trouble"] or next(iter(failing), cause)
            if data["serving"] and not failing:
                start = (node, data["since"], *(check["text"] for check in workers))  # A text names its process.
                if clock.now_s() - seen_s.setdefault(start, clock.now_s()) > _STAYS_S:
                    return True
        return False

    if not (yield from wait(runs_steadily, START_S, what=f"the workers of {name}", every_s=0.5)):
        raise findings.WORKER_DOES_NOT_START.error(application=name, cause=cause)


def _undo(deployment: AppRun) -> Steps[None]:
    """Make data and modules fit the release that is published after a failure, and remove a new application.

    If that fails, too, the state stays, so `farmctl deploy --abort` can try again.
    """
    cluster, order, former = deployment.cluster, deployment.order, dict(deployment.state.former)
    yield from _settle(deployment)
    if former.get(PROXY_MODULE) == "" and _has_other_site(cluster, order.name):
        del former[PROXY_MODULE]  # This deployment has added it, and a site that came later needs it.
    if former.get(order.name) == "":
        with suppress(FarmError):  # Else the nodes keep its files.
            if order.name in module_texts(cluster) and release_file(cluster, order.name):
                run(sync(cluster, "clear", [str(layout.folder(order.name))]))
        yield from change_modules(cluster, dict(sorted(former.items(), reverse=True)))
        yield from await_removal(order.name)
        yield Progress("removed", f"{order.name} is removed again", kind="remark")
    elif former:
        # The operation may have been cut off after the commit, so the published file decides.
        text = release_file(cluster, order.name)
        modules = {name: module_text for name, module_text in (module_texts(cluster) | former).items() if module_text}
        yield from change_modules(cluster, former | (module_changes(parse_app(text), modules) if text else {}))
    deployment.state = AppState()
    if order.release.is_unpacked:
        remove_unpacked(order.release.source)


def _has_other_site(cluster: Clients, name: str) -> bool:
    return any("site" in module_values(text) for module, text in module_texts(cluster).items() if module != name)


KIND = OperationKind(
    AppOrder,
    AppState,
    _deploy,
    what=lambda order: f"{'rollback' if order.release.action == 'rollback' else 'deployment'} of {order.name}",
    command="deploy",
    check=lambda order: RELEASE_KIND.check(order.release),
    plan=_plan,
    undo=_undo,
    goes_on=False,
    owns_modules=True,
)
