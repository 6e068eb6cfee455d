# SPDX-License-Identifier: Apache-2.0
"""`module add compose DIR`: plans the module of a Compose folder, has the operator agree, and begins its deployment."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

from farmd.base.findings.catalogue import stacks as findings
from farmd.base.findings.catalogue.upload_folders import UPLOADS_NOT_MOUNTED
from farmd.base.findings.catalogue.usage import VIP_AMBIGUOUS, VIP_MISSING
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.config.app.value_types import is_app_name
from farmd.config.module.declared_data import with_declared_data
from farmd.config.module.extend import with_affinity, with_data_settings, with_uploads
from farmd.config.module.reach import refuse_unfit_clients, with_allow_from
from farmd.control.operations import follower
from farmd.control.operations.apps.plan import module_texts, proxy_change
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose import release
from farmd.control.operations.compose.deploy import KIND_NAME, StackOrder
from farmd.control.operations.deploying import archive
from farmd.control.operations.module_changes.add_plan import GUESSED, propose
from farmd.control.operations.module_changes.first_drill import prove_standby
from farmd.control.operations.module_changes.module_add import NewModule, plan_mirror
from farmd.control.operations.module_changes.module_change import refuse_other_edits
from farmd.control.operations.operator import Operator
from farmd.control.operations.progress import Progress, Steps, warnings_of
from farmd.model.plans import ChangePlan, PlanStep
from farmd.model.rolling import APP_CHECK_S, ReleaseOrder
from farmd.modules.apps.account import listening_ports
from farmd.modules.apps.translation import free_site_port
from farmd.modules.compose import places, reading, review, running, translation
from farmd.modules.compose.override import HTTP_PORT
from farmd.modules.compose.reading import PlainProject
from farmd.modules.compose.stack import Stack

_HTTPS_PORT = 443


def add_stack(
    cluster: Clients, config: Path, folder: Path, picked: Sequence[str], new: NewModule, operator: Operator
) -> Steps[None]:
    """Make a module of the `picked` services of the Compose file in `folder`, or of all. Raises FarmError.

    `new` has the command's options, and `config` is the path of farm.toml. Until the operator has agreed, only images
    are fetched.
    """
    wanted = new.wanted
    _refuse_unfit_options(new)
    refuse_unfit_clients(wanted)
    vip = _vip(cluster, wanted.vip)
    with release.reading_folder(folder):
        engine = reading.engine_for(folder)
        release.require_compose(engine)
        project = running.project_in(engine, folder, new.name)
    compose_config = yield from release.read_config(project)
    project = replace(project, name=compose_config["name"])
    stack = release.draft_stack(project, compose_config, picked, is_mirrored=bool(wanted.other), uploads=new.uploads)
    texts = module_texts(cluster)
    name = _module_name(new.name, project.name, picked)
    if name in texts:
        raise findings.STACK_EXISTS.error(module=name)
    refuse_other_edits(cluster, config, name)
    _refuse_unknown_uploads(stack, new.uploads)
    accepted = {str(Path(given)) for given in (*new.uploads, *new.disposable, *new.replicated)}
    stack, differences = release.as_it_runs(project, stack, accepted)
    _refuse_disposable_mirrored(stack, new.disposable)
    release.refuse_obstacles(stack, name, texts, [vip], accepted, differences)
    mirror = plan_mirror(cluster, config, wanted.other, operator)[0] if wanted.other else {}
    release.require_nodes(cluster, project.engine.name, stack, [wanted.other] if wanted.other else ())
    if cluster.is_dry_run:
        if not all(image.id for image in stack.images.values()):
            remark = "no image is fetched or built, so their ports and volumes are left out"
            yield Progress("plan", remark, kind="remark")
    else:
        stack = yield from release.with_images(project, stack, None, is_first=True)
        release.refuse_obstacles(stack, name, texts, [vip], accepted)  # Now with the ports and volumes of the images.

    chosen = project.files, project.env_files, project.profiles
    compose = stacks.ComposeSettings(project.name, project.engine.name, tuple(picked), (), *chosen)
    site = {"hosts": wanted.hosts, "port": _site_port(name, stack, texts, wanted.ports)} if wanted.hosts else {}
    text = translation.with_private_ports(translation.module_text(name, compose, vip, mirror=mirror, site=site), stack)
    ports = translation.served_ports(stack, text) | (set() if site else set(map(_parse_port, wanted.ports)))
    text = with_affinity(translation.with_rules(text, (), ports), new.affinity)
    text = with_declared_data(with_uploads(text, new.uploads), new.disposable, new.replicated)
    text = with_allow_from(text, wanted.allow_from)
    changes = {name: with_data_settings(text, name, new.ack, new.backup)}
    changes |= proxy_change(cluster, name, texts, vip) if site else {}
    patient_client(cluster).compare_configuration(module_tomls=changes, ask_all=True)

    steps = tuple(PlanStep("add-module", f"All nodes get the module {module}") for module in changes)
    steps += (PlanStep("deploy", f"Stop the plain Compose, and start {name} as its first release"),)
    yield from warnings_of("plan", map(printable, review.warnings(stack)))
    notes = _notes(project, stack, new, has_clients=bool(ports or site))
    plan = ChangePlan(f"Add module {name}", steps, (GUESSED,))
    yield from propose(cluster, plan, changes[name], list(map(printable, notes)))
    source = yield from release.write_release(stack, None)
    first = ReleaseOrder(source=source, is_unpacked=True, check_timeout_seconds=APP_CHECK_S, force=True)
    order = StackOrder(name, replace(first, note=str(folder)), changes)
    yield from follower.start(cluster, KIND_NAME, order, lambda: archive.remove_unpacked(source))
    for module in changes:
        operator.offer_module_ports(config, module)
    if wanted.other:
        yield from prove_standby(cluster, name, operator)


def _refuse_unfit_options(new: NewModule) -> None:
    """Raise BadRequest for an option in `new` that means nothing for a Compose file."""
    wanted = new.wanted
    unfit = {"--directory": wanted.directories, "--image": wanted.image, "--to": wanted.to, "--set": new.macros}
    unfit["--access-log"] = new.access_logs
    for option in filter(unfit.get, unfit):
        raise findings.STACK_USAGE.error(subject=option, cause="it is not for a Compose file", step="Leave it out")
    if wanted.hosts and wanted.other:
        cause = "the proxy sends requests only to modules that run on all nodes"
        step = "Add the database with --service and --with, and then the other services with --host"
        raise findings.STACK_USAGE.error(subject="--host", cause=cause, step=step)


def _refuse_disposable_mirrored(stack: Stack, disposable: Sequence[str]) -> None:
    """Raise BadRequest if one of `disposable` is a port, or would be in the mirror of `stack`."""
    mirrored = {stack.data_name(data.service, data.mount) for data in stack.data_mounts()}
    for name in disposable if stack.is_mirrored else ():
        if name in mirrored or "/" not in name:
            subject, cause = f"--disposable {printable(name)}", "a mirror has all of a stack's volumes and folders"
            raise findings.STACK_USAGE.error(subject=subject, cause=cause, step="Leave it out, or --with")


def _refuse_unknown_uploads(stack: Stack, uploads: Sequence[str]) -> None:
    """Raise BadRequest if one of `uploads` is relative, and is no volume or folder that `stack` mounts."""
    folders = [str(stack.in_folder(source)) for source in stack.data_binds]
    known = sorted({data.place for data in stack.upload_mounts([*stack.config.get("volumes", ()), *folders])})
    for name in uploads:
        if name not in known and not name.startswith("/"):
            raise UPLOADS_NOT_MOUNTED.error(name=printable(name), known=known, none=not known)


def _vip(cluster: Clients, given: str) -> str:
    """Return the `given` VIP, or else the cluster's only one. Raises BadRequest."""
    vips = [given] if given else cluster.client().status().data["vips"]
    if len(vips) != 1:
        raise (VIP_AMBIGUOUS if vips else VIP_MISSING).error(name="compose DIR")
    try:
        return str(ip_address(vips[0]))
    except ValueError:
        cause = f"{printable(given)!r} is not an IP address"
        raise findings.STACK_USAGE.error(subject="--vip", cause=cause, step="Write one such as 192.0.2.100") from None


def _module_name(given: str, project: str, picked: Sequence[str]) -> str:
    """Return the `given` name of the module, or one from its `project` and its first service. Raises BadRequest."""
    name = given or re.sub("[^a-z0-9]+", "-", "-".join([project, *picked[:1]]).lower()).strip("-")
    if not is_app_name(name):
        step = "With --name, give it up to 24 small letters, digits and dashes that begin with a letter"
        raise findings.STACK_USAGE.error(subject=printable(name), cause="a stack cannot have this name", step=step)
    return name


def _site_port(name: str, stack: Stack, texts: Mapping[str, str], given: Sequence[str]) -> int:
    """Return the node's port to which the proxy sends the requests for `stack`. `given` are the values of --port."""
    published = sorted({port.port for port in stack.published_ports() if port.protocol == "tcp"})
    candidates = [_parse_port(port)[0] for port in given] or ([HTTP_PORT] if HTTP_PORT in published else published)
    if _HTTPS_PORT in published:
        cause, step = f"the stack has port {_HTTPS_PORT} itself", "Leave --host out, and give it a VIP of its own"
    elif len(candidates) != 1:
        cause = f"the stack publishes {'several ports' if candidates else 'no port beyond loopback'}"
        step = "Publish the port that speaks HTTP, and name it with --port"
    else:
        return free_site_port(name, texts, listening_ports()) if candidates == [HTTP_PORT] else candidates[0]
    raise findings.STACK_USAGE.error(subject="--host", cause=cause, step=step)


def _parse_port(text: str) -> translation.ServedPort:
    """Parse a value of --port, such as `80` or `53/udp`. Raises BadRequest."""
    if not (match := re.fullmatch(r"([0-9]{1,5})(?:/(tcp|udp))?", text)):
        cause = f"{printable(text)!r} is not a port"
        raise findings.STACK_USAGE.error(subject="--port", cause=cause, step="Write one such as 80 or 53/udp")
    return int(match[1]), match[2] or "tcp"


def _notes(project: PlainProject, stack: Stack, new: NewModule, *, has_clients: bool) -> Iterator[str]:
    services = listed(list(stack.services))
    if project.options:
        yield f"the project {project.name} was started with {shlex.join(project.options)}, and farmd goes by that"
    if other := new.wanted.other:
        yield f"{services} will run on this node or on {other}, which gets the images from here"
        if stack.data_mounts():
            yield "farmd stops the stack, and copies its data into the mirror. The originals stay"
    else:
        yield f"{services} will run on all nodes, which get the folder and the images from here"
    yield from places.place_lines(stack, new.disposable, new.replicated)
    if private := stack.private_ports():
        ports = listed([f"{port.service}:{port.port}" for port in private])
        yield f"the file's other services reach {ports} at the VIP. Only the nodes may connect there"
    if not has_clients:
        yield "the stack publishes no port beyond loopback, so the VIP gets no rule"
    yield f"from now on, update it with `farmctl deploy {stack.folder}`, and do not run `compose up` there"
