# SPDX-License-Identifier: Apache-2.0
"""The operation that gives a stack its first release, another one, or an earlier one.

1. The module loses the rules for ports that the release lacks. 2. The release goes from node to node, as in any
deployment. 3. The module gets rules for the new ports. A first release begins by making the module, and after a
failure the plain Compose runs as before.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.control.operations.apps.deploy import clear_folder, without_last
from farmd.control.operations.apps.modules import change_modules
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose import images, plain
from farmd.control.operations.compose.release import refuse_spread_data, stack_modules
from farmd.control.operations.deploying.archive import remove_unpacked
from farmd.control.operations.deploying.deploy import KIND as RELEASE_KIND
from farmd.control.operations.deploying.deploy import release_plan, run_release_order
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.module_changes.module_change import wait_for_module
from farmd.control.operations.planning import member_status, serving_nodes
from farmd.control.operations.progress import Progress, Steps, done, run, uninterrupted, wait
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.containers import ContainerNeeds
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps.translation import module_values
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.node_files import parse_stack
from farmd.modules.compose.stack import Stack
from farmd.modules.compose.translation import served_ports, with_private_ports, with_rules

KIND_NAME = "compose"
_IMAGES_S = 600.0


@dataclass(frozen=True, slots=True)
class StackOrder:
    """A release for the stack `name`: the folder `release.source`, other `images`, or `release.version`."""

    name: str
    release: ReleaseOrder
    """Its `paths` and `owner` are ignored. Nobody but root may be able to write to its `source`."""
    new_modules: dict[str, str] = field(default_factory=dict)
    """For a first release: the module.toml of the stack, and perhaps that of a proxy."""
    images: dict[str, str] = field(default_factory=dict)
    """By service."""
    archive: str = ""
    """An uploaded file that names the `images`. farmd deletes the file's folder afterwards."""
    is_restricted: bool = False
    """The caller has only the application's token."""


@dataclass(slots=True)
class StackProgress:
    """How far the operation has changed the modules."""

    former: dict[str, str] = field(default_factory=dict)
    """The module.toml that each changed module had before; "" if it did not exist."""
    new_modules: list[str] = field(default_factory=list)
    """The verdict leaves these out while the operation runs."""
    plain_services: list[str] = field(default_factory=list)
    """The services that a plain Compose ran on the first leader."""
    has_data: bool = False
    """The plain Compose's data are copied."""
    former_ports: list[tuple[int, str]] = field(default_factory=list)
    """Those of the release before."""


StackRun = Run[StackOrder, StackProgress]


def released_stack(cluster: Clients, name: str, version: int = 0) -> Stack | None:
    """Return the release of the stack `name` in `version`, or its current one; None if that has none."""
    steps = run(sync(cluster, "describe", [str(stacks.release_folder(name))], version=version))
    text = steps[-1]["values"]["text"]
    is_live = version or (stacks.release_folder(name) / stacks.STACK_FILE).exists()  # Else it is a removed module's.
    return parse_stack(text) if text and is_live else None


def require_holder(cluster: Clients, name: str, text: str) -> None:
    """Raise Refused unless this node has the releases of the stack `name`, whose module.toml is `text`."""
    nodes = module_values(text).get("nodes")
    if nodes and cluster.client().modules().node not in nodes:
        raise findings.STACK_ELSEWHERE.error(module=name, cause="this node does not have it", nodes=" or ".join(nodes))


def _restart_text(name: str) -> str:
    return (
        f"{name} runs on one node, so it is down while it restarts. If the release fails, its data are not rolled back"
    )


def _checked_module_text(cluster: Clients, order: StackOrder) -> str:
    """Return the module.toml of the stack in `order`. Raises FarmError if the order does not fit the modules."""
    name, texts = order.name, module_texts(cluster)
    if present := sorted(order.new_modules.keys() & texts.keys()):
        raise findings.STACK_EXISTS.error(module=present[0])
    if name not in stack_modules(order.new_modules or texts):
        raise findings.NO_SUCH_STACK.error(subject=name)
    if order.new_modules:
        return order.new_modules[name]
    require_holder(cluster, name, texts[name])
    return texts[name]


def _plan(cluster: Clients, order: StackOrder) -> ChangePlan:
    name, values = order.name, module_values(_checked_module_text(cluster, order))
    status = member_status(cluster)
    plan = release_plan(status, order.release, name, sorted(values.get("nodes", ())) or serving_nodes(status))
    if order.new_modules:
        add = PlanStep("add-module", f"Add {listed(list(order.new_modules))} in place of the plain Compose")
        return ChangePlan(plan.what, (add, *plan.steps), plan.risks)
    if values.get("mode") != "mirror":
        return plan
    # A folder may restart a database that nobody had in mind. Any other order names the stack.
    is_folder = order.release.action == "deploy" and not (order.images or order.archive)
    restart = Risk("stack-restarts", _restart_text(name), Needs.YES if is_folder else Needs.NOTHING)
    return ChangePlan(plan.what, plan.steps, (restart, *plan.risks))


def _deploy(deployment: StackRun) -> Steps[None]:
    """Carry out the order of `deployment`. A failure or Ctrl-C before the release is published undoes it all."""
    try:
        try:
            last = yield from (_add if deployment.order.new_modules else _update)(deployment)
        except (FarmError, KeyboardInterrupt):
            try:
                with uninterrupted():
                    yield from _undo(deployment)
            except FarmError as error:  # The first error is the one to mend.
                text = f"not all is undone: {error.cause}. Run `farmctl deploy --abort` later"
                yield Progress("back", text, kind="warning")
            raise
        deployment.state = StackProgress()
        yield last
    finally:
        remove_unpacked(deployment.order.release.source)


def _add(deployment: StackRun) -> Steps[Progress]:
    """Make the module of `deployment`, and deploy its first release. Return the last step, unyielded."""
    cluster, order, state = deployment.cluster, deployment.order, deployment.state
    name, stack = order.name, _stack_in(order.release.source)
    refuse_spread_data(stack, name, _checked_module_text(cluster, order), None)
    project = plain.plain_project(stack_modules(order.new_modules)[name], stack)
    engine = project.engine.name
    first_data = {"data_of": name, "data_on": deployment.record.leader} if stack.is_mirrored else {}
    try:
        state.plain_services = plain.running_services(project, stack)
        state.former, state.new_modules = dict.fromkeys(order.new_modules, ""), list(order.new_modules)
        deployment.save()
        if stack.is_mirrored:
            yield from plain.take_data(name, project, stack)
            state.has_data = True
            deployment.save()
    except OSError as error:
        values = {
            "doing": "the copy of its data",
            "cause": reason_and_file(error),
            "step": "Fix that, and add it again",
        }
        raise findings.STACK_FAILED.error(module=name, **values) from error
    yield from change_modules(cluster, order.new_modules, **first_data)
    yield from _release(cluster, order, order.release, is_first=True)
    deployment.state = StackProgress()
    deployment.save()
    for node in module_values(order.new_modules[name]).get("nodes", ())[1:]:
        yield from _await_images(cluster, node, engine, [stack.pinned_name(name, service) for service in stack.images])
    return done(f"module {name} is added: see `farmctl status {name}`")


def _update(deployment: StackRun) -> Steps[Progress]:
    """Deploy the release of `deployment` to its module, and fit the rules to it. Return the last step, unyielded."""
    cluster, order = deployment.cluster, deployment.order
    name, release = order.name, order.release
    texts = {name: _checked_module_text(cluster, order)}
    compose = stack_modules(texts)[name]
    old = released_stack(cluster, name)
    wanted = images.uploaded_images(name, Path(order.archive)) if order.archive else order.images
    if wanted and old:
        images.refuse_unfit(name, old, wanted, is_restricted=order.is_restricted)
        new, source = yield from images.release_with(name, ContainerEngine(compose.engine), old, wanted)
        release = replace(release, source=source, is_unpacked=True, note=release.note or " ".join(wanted.values()))
    elif release.action == "deploy" and not wanted:
        new = _stack_in(release.source)
    elif not wanted and (earlier := released_stack(cluster, name, release.version)):
        new = earlier
    else:
        cause = "it has no such release"
        raise findings.STACK_USAGE.error(subject=name, cause=cause, step="Deploy its folder with `farmctl deploy DIR`")
    try:
        if old and new.digest == old.digest and release.action == "deploy":
            return done(f"{name} has these images already")
        if order.is_restricted and old:  # An image may declare other ports.
            images.refuse_other_ports(name, old, new)
        if wanted or release.action == "deploy":  # A rollback may bring back what has run.
            refuse_spread_data(new, name, texts[name], old)
        if old and new.is_mirrored:
            yield Progress("restart", _restart_text(name), kind="warning")
        old_ports, new_ports = served_ports(old, texts[name]), served_ports(new, texts[name])
        deployment.state.former, deployment.state.former_ports = {name: texts[name]}, sorted(old_ports)
        deployment.save()
        during = with_rules(with_private_ports(texts[name], old, new), old_ports - new_ports, ())
        yield from change_modules(cluster, {name: during})
        last = yield from _release(cluster, order, release, is_first=old is None)
    finally:
        remove_unpacked(release.source)
    deployment.state = StackProgress()
    with uninterrupted():
        yield from change_modules(
            cluster, {name: with_rules(with_private_ports(during, new), (), new_ports - old_ports)}
        )
    return last


def _release(cluster: Clients, order: StackOrder, release: ReleaseOrder, *, is_first: bool) -> Steps[Progress]:
    """Take the nodes of the stack in `order` to `release`. Return the last step, unyielded."""
    path = str(stacks.release_folder(order.name))
    if is_first:
        nodes = module_values(module_texts(cluster)[order.name]).get("nodes", ())
        yield from clear_folder(cluster, order.name, path, nodes)
    release = replace(release, paths=[path], owner="", is_unpacked=False)  # An undo still reads the folder.
    return (yield from without_last(run_release_order(cluster, release, is_first=is_first, is_exact=True)))


def _stack_in(source: str) -> Stack:
    """Return the stack in the release's folder `source`. Raises FarmError."""
    try:
        return parse_stack(Path(source, stacks.STACK_FILE).read_text())
    except OSError as error:
        raise findings.COMPOSE_UNREAD.error(folder=source, cause=reason_and_file(error)) from error


def _await_images(cluster: Clients, node: str, engine: str, pinned: list[str]) -> Steps[None]:
    """Wait a while until the standby `node` has the images with the names `pinned`. The stack serves meanwhile."""

    def has_images() -> bool:
        """Return whether the standby lacks none."""
        answer = cluster.on(node).client().container_needs(ContainerNeeds(engine, pinned)).data
        return not (answer["images"] or answer["engine_fault"])

    yield Progress("images", f"the stack serves, and {node} fetches its images", node, within_s=_IMAGES_S + 60)
    if not (yield from wait(has_images, _IMAGES_S, what=f"the images on {node}", every_s=1.0)):
        yield Progress("images", f"{node} still lacks images, and goes on fetching them", node, kind="warning")


def _undo(deployment: StackRun) -> Steps[None]:
    """Make the module fit the release that is published after a failure, or remove a new one.

    If that fails, too, the state stays, so `farmctl deploy --abort` can try again.
    """
    cluster, order, former = deployment.cluster, deployment.order, deployment.state.former
    if former.get(order.name) == "":
        was_added = order.name in module_texts(cluster)
        yield from change_modules(cluster, former)
        if was_added:
            yield from wait_for_module(cluster, order.name, is_removed=True, patient=True)
            yield Progress("removed", f"{order.name} is removed again", kind="remark")
        yield from _start_plain(deployment)
    elif text := former.get(order.name):
        # The operation may have been cut off after the commit, so the published release decides.
        if stack := released_stack(cluster, order.name):
            old_ports, ports = set(deployment.state.former_ports), served_ports(stack, text)
            text = with_rules(with_private_ports(text, stack), old_ports - ports, ports - old_ports)
        yield from change_modules(cluster, {order.name: text})
    deployment.state = StackProgress()
    remove_unpacked(order.release.source)


def _start_plain(deployment: StackRun) -> Steps[None]:
    """Start the plain Compose again, if it ran on this node before the failed first release of `deployment`."""
    order, state = deployment.order, deployment.state
    with suppress(FarmError):  # Another node has neither the release nor the plain containers.
        stack = _stack_in(order.release.source)
        project = plain.plain_project(stack_modules(order.new_modules)[order.name], stack)
        try:
            if state.has_data and not project.containers(stack.images):
                yield from plain.give_data_back(order.name, project, stack, only_anonymous=True)
            if state.plain_services:
                plain.start_again(project, state.plain_services)
                text = f"the plain Compose runs {listed(state.plain_services)} again, with its original data"
                yield Progress("back", text, kind="remark")
        except OSError as error:
            text = f"the plain Compose in {stack.home} does not start again: {printable(reason_and_file(error))}"
            yield Progress("back", text, kind="warning")


KIND = OperationKind(
    StackOrder,
    StackProgress,
    _deploy,
    what=lambda order: f"{'rollback' if order.release.action == 'rollback' else 'deployment'} of {order.name}",
    command="deploy",
    check=lambda order: RELEASE_KIND.check(order.release),
    plan=_plan,
    undo=_undo,
    goes_on=False,
    owns_modules=True,
)
