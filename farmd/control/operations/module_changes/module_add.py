# SPDX-License-Identifier: Apache-2.0
"""Adds a module to all nodes, from its files or from a template.

A template comes with farmd, such as `nginx`: farmd plans the module, the nodes check it, and the operator agrees.
"""

from __future__ import annotations

import difflib
import os
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.databases import MODULE_SPREADS_DATABASE, NOT_MADE_DURABLE
from farmd.base.findings.catalogue.operations import MODULE_EXISTS, MODULE_HAS_OTHER_VIPS
from farmd.base.findings.catalogue.usage import (
    AFFINITY_NEEDS_FARM,
    OPTIONS_NEED_READY_MODULE,
    VIP_AMBIGUOUS,
    VIP_MISSING,
)
from farmd.base.findings.finding import Finding
from farmd.base.terminal import printable
from farmd.config.farm.values import Delivery
from farmd.config.module import store
from farmd.config.module.declared_data import is_disposable, with_declared_data
from farmd.config.module.extend import (
    affinity_of,
    extended,
    inherited_affinity,
    with_access_logs,
    with_affinity,
    with_data_settings,
    with_uploads,
)
from farmd.config.module.folder import MODULES, load_any, load_modules
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.source import is_source, name_of
from farmd.config.module.values import MIRROR_PORT, Balance, ModuleMode
from farmd.config.safekit.package import is_package
from farmd.config.toml_text import read_text, tables
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.add_plan import GUESSED, plan_staged, propose, set_aside, with_risks
from farmd.control.operations.module_changes.module_change import (
    has_mirror,
    is_managed,
    put_in_force,
    refuse_other_edits,
)
from farmd.control.operations.operator import Operator, plan_with_open_port
from farmd.control.operations.progress import Progress, Steps, warnings_of
from farmd.model.answers import ModuleData, PlanData
from farmd.model.database_ports import DATABASE_PORTS
from farmd.model.mirror import forecast
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import Affinity, ServicePorts, may_be_site
from farmd.modules.apps.account import listening_ports

_PLAN_S = 30.0
"""The timeout for a plan. On a busy server, farmd needs long to find a service's data."""


@dataclass(frozen=True, slots=True)
class NewModule:
    """The module to add. `source` is a folder, a package, or the name of a template."""

    source: Path
    name: str = ""
    """By default that of `source`."""
    wanted: ReadyOptions = field(default_factory=ReadyOptions)
    macros: Mapping[str, str] = field(default_factory=dict)
    access_logs: tuple[str, ...] = ()
    """More access logs for a module from a template, beside those that the template names."""
    affinity: Affinity | None = None
    """The affinity for all rules of a module from a template, also those that it has already."""
    ack: str = ""
    backup: Mapping[str, object] = field(default_factory=dict)
    """The keys of the `[backup]` table of a module from a template."""
    uploads: tuple[str, ...] = ()
    """More upload folders for a module from a template, or for a stack."""
    disposable: tuple[str, ...] = ()
    replicated: tuple[str, ...] = ()
    """More entries for these keys of a module from a template, or of a stack."""


def add_module(cluster: Clients, config: Path, new: NewModule, operator: Operator) -> Steps[None]:
    """Write the module `new` beside `config`, put it in force, and wait for its start.

    Files replace a module of the same name. A template only adds to that module.
    """
    source, wanted, name = new.source, new.wanted, new.name or name_of(new.source)
    refuse_other_edits(cluster, config, name)
    folder = config.absolute().parent / MODULES / name
    had_mirror = has_mirror(folder)
    replaces = os.path.isdir(folder) and is_source(source)
    result = "replaced" if replaces else "up to date" if os.path.isdir(folder) else "added"
    with store.undone_if_refused(config, name):
        if not is_source(source):
            yield from _add_from_template(cluster, config, new, name, operator)
        elif new == NewModule(source, new.name, macros=new.macros):
            findings: list[Finding] = []
            try:
                with store.checked(config, source.absolute(), new.macros, name, findings.append) as staged:
                    if (module := load_any(staged)).pair and not had_mirror and not is_managed(config):
                        operator.check_containers(module)  # Otherwise the plan of the revision does.
                    if module.pair and module.pair.nodes:  # The nodes' check needs the mirror's port.
                        operator.offer_mirror_port(module.pair.nodes, module.pair.port)
                    plan = plan_staged(cluster, config, staged, replaces=True)
            finally:  # A warning may explain the error.
                yield from warnings_of(
                    "files", (printable(f"{finding.text}. {finding.remedy}.") for finding in findings)
                )
            cluster.agree(lambda: plan)
            store.add(config, source.absolute(), new.macros, name)
        else:
            raise OPTIONS_NEED_READY_MODULE.error(source=source)
        text = f"module {name} is {result}: see `farmctl status {name}`"
        data_here = bool(wanted.other) and is_managed(config)
        if data_here:
            text += f"\nWhen {wanted.other} has a replica, `farmctl status` says whether it has passed a drill"
        if not data_here and not had_mirror and has_mirror(folder):
            text += f"\nThen, on the node with the data: farmctl node promote {name} --accept first"
            remark = "a new mirror's application does not start until you say which node has the right files"
            yield Progress("first-copy", remark, kind="remark")
        if not had_mirror and has_mirror(folder):
            yield Progress("backup", _backup_remark(folder), kind="remark")
        operator.offer_module_ports(config, name)
        yield from put_in_force(cluster, config, text, name, data_here=data_here, is_edit=replaces)


def _backup_remark(folder: Path) -> str:
    pair = load_any(folder).pair
    if pair and pair.backup:
        return (
            f"{folder.name} makes no backup until you restore its data with `farmctl module restore {folder.name}`, "
            f"or confirm them with `farmctl recover --restored {folder.name}`"
        )
    paths = shlex.join(pair.directories if pair else ())
    return (
        "the mirrored directories become mount points, so a backup that stays on one file system (tar "
        "--one-file-system, rsync -x) skips them, and on the standby they look empty. Back up on the primary, with the "
        f"application's own tool, or by naming them: `tar --one-file-system -cf backup.tar {paths}`. "
        "See `farmctl help backup-restore`"
    )


def _add_from_template(cluster: Clients, config: Path, new: NewModule, name: str, operator: Operator) -> Steps[None]:
    source = new.source
    wanted = new.wanted
    plan = plan_with_open_port(operator, lambda: plan_module(cluster, source.name, name, wanted))
    current = config.absolute().parent / MODULES / name
    plan["text"] = with_uploads(with_access_logs(plan["text"], new.access_logs), new.uploads)
    plan["text"] = with_affinity(plan["text"], _affinity(config, current, plan["text"], new, operator))
    plan["text"] = with_data_settings(plan["text"], name, new.ack, new.backup)
    plan["text"] = with_declared_data(plan["text"], new.disposable, new.replicated)
    with drafted(current, plan["text"], new) as draft, store.checked(config, draft, {}, name) as staged:
        if new.access_logs and load_any(draft).balance is Balance.FIXED:
            plan["notes"].append(f'access logs are read only with balance = "load": see `farmctl module edit {name}`')
        first = {}
        if is_managed(config) and wanted.other:
            # The servers' check needs the mirror's port.
            pair = tables(plan["text"])
            operator.offer_mirror_port(pair.get("nodes", ()), pair.get("mirror_port", MIRROR_PORT))
            first = {"data_of": name, "data_on": cluster.client().configuration().node}
        _refuse_unprotected_data(cluster, config, name, plan, draft)
        change = plan_staged(cluster, config, staged, replaces=False, **first)
        if text := _difference(current, draft) if current.is_dir() else plan["text"]:
            change = with_risks(change, GUESSED, *set_aside(wanted.other, plan.get("loses", "")))
            yield from propose(cluster, change, text, _notes(plan, wanted))
        else:
            remark = f"there is nothing to add. To change or remove a setting, run `farmctl module edit {name}`"
            yield Progress("plan", remark, kind="remark")
            cluster.agree(lambda: change)
            return
    with drafted(current, plan["text"], new) as draft:  # The module may have changed while the person read.
        store.add(config, draft, {}, name)


def _refuse_unprotected_data(cluster: Clients, config: Path, name: str, plan: PlanData, draft: Path) -> None:
    """Raise Refused if the module `name` in `draft` would spread a database, or mirror one that loses commits.

    What farmd will do to that database is added to the notes of `plan`.
    """
    module = load_any(draft)
    if module.pair and "durability" in plan and not is_disposable(module):
        if cause := plan.get("not_durable"):
            raise NOT_MADE_DURABLE.error(unit=module.services[0], cause=cause)
        plan["notes"].append(plan["durability"])
    if (
        is_managed(config)
        and not module.has_one_owner
        and any(rule.ports[0] in DATABASE_PORTS for rule in module.rules)
    ):
        try:
            patient_client(cluster).compare_configuration(module=name, module_toml=read_text(draft / MODULE_FILE))
        except Refused as error:
            if MODULE_SPREADS_DATABASE.matches(error):
                raise MODULE_SPREADS_DATABASE.error(**error.values) from None
            raise


def _affinity(config: Path, current: Path, plan: str, new: NewModule, operator: Operator) -> Affinity | None:
    """Return the affinity for the rules of a planned module, or None to keep the template's.

    `plan` is the text of the planned module.toml, and `current` is the module's folder, which may not exist yet. The
    operator is asked only if neither the command, the existing module nor farm.toml decides.
    """
    if tables(plan).get("mode", ModuleMode.FARM) != ModuleMode.FARM:
        if new.affinity:
            raise AFFINITY_NEEDS_FARM.error(module=current.name)
        return None
    if new.affinity:
        return new.affinity
    if current.is_dir():
        return affinity_of(load_any(current))
    with store.named_as(new.source, current):
        planned = parse_module(plan, current / MODULE_FILE)
    farm_toml = read_text(config)
    if inherited := inherited_affinity(farm_toml, planned):
        return inherited
    if tables(farm_toml).get("farm", {}).get("delivery") == Delivery.EXTERNAL:  # A balancer outside chooses the node.
        return None
    ports = [ServicePorts(rule.protocol, rule.ports) for rule in planned.rules]
    # A template with another affinity is for an application without sessions.
    return operator.choose_affinity() if affinity_of(planned) is Affinity.CLIENT_IP and may_be_site(ports) else None


@contextmanager
def drafted(current: Path, plan: str, new: NewModule) -> Iterator[Path]:
    """Yield a temporary folder with the planned module, whose module.toml is the text `plan`.

    If the module's folder `current` exists, the draft is a copy of it, extended by `plan` and the options of `new`.
    Raises FarmError if `current` is a package.
    """
    if is_package(current):
        raise MODULE_EXISTS.error(module=current.name)
    if current.is_dir():
        text = extended(read_text(current / MODULE_FILE), plan, current / MODULE_FILE)
        text = with_affinity(with_access_logs(text, new.access_logs), new.affinity)
        text = with_declared_data(text, new.disposable, new.replicated)
        with store.copied(current, {}, lambda _: None) as draft:
            (draft / MODULE_FILE).write_bytes(text.encode())
            yield draft
    else:
        with tempfile.TemporaryDirectory(prefix="farmctl-") as folder, store.named_as(new.source, Path(folder)):
            Path(folder, MODULE_FILE).write_bytes(plan.encode())
            yield Path(folder)


def _difference(current: Path, draft: Path) -> str:
    """Return the unified diff between the module.toml in `current` and that in `draft`; "" if they are equal."""
    old, new = (read_text(folder / MODULE_FILE).splitlines() for folder in (current, draft))
    return "\n".join(difflib.unified_diff(old, new, f"{MODULE_FILE} (old)", f"{MODULE_FILE} (new)", lineterm=""))


def refuse_lost_vips(modules: Sequence[ModuleData], name: str, vip: str) -> None:
    """Raise Refused if a module `name` exists and has only other VIPs than `vip`."""
    lost = [module_vip for module in modules if module["name"] == name for module_vip in module["vips"]]
    if lost and vip not in lost:
        raise MODULE_HAS_OTHER_VIPS.error(module=name, lost=lost, vip=vip)


def plan_module(cluster: Clients, name: str, module: str, wanted: ReadyOptions) -> PlanData:
    """Ask the local farmd to plan a module called `module` from the template `name`, and return the plan.

    Without a VIP in `wanted`, the module's or the cluster's only VIP is taken.
    """
    client = cluster.patient(_PLAN_S).client()
    modules = client.modules().data["modules"]
    if not wanted.vip:
        module_vips = [vip for existing in modules if existing["name"] == module for vip in existing["vips"]]
        vips = module_vips or client.status().data["vips"]
        if len(vips) != 1:
            raise (VIP_AMBIGUOUS if vips else VIP_MISSING).error(name=name)
        wanted = replace(wanted, vip=vips[0])
    refuse_lost_vips(modules, module, wanted.vip)
    if any(
        existing["name"] == module and existing["mode"] == "mirror" for existing in modules
    ):  # A plan assumes a new mirror.
        raise MODULE_EXISTS.error(module=module)
    return client.plan_module(name, wanted).data


def plan_mirror(
    cluster: Clients, config: Path, other: str, operator: Operator, directories: Sequence[str] = ()
) -> tuple[dict[str, object], str]:
    """Return the keys of a new mirror between this node and `other`. Raises FarmError if it could not start.

    Also return why the data that `other` has in `directories` may be the better ones, or "".
    """
    taken = {module.pair.port for module in load_modules(config) if module.pair} | set(listening_ports())
    port = next(port for port in range(MIRROR_PORT, 65536) if port not in taken)
    answer = plan_with_open_port(operator, lambda: patient_client(cluster).examine_mirror(directories, other, port))
    operator.offer_mirror_port([answer.node, other], port)
    return {"nodes": [answer.node, other], "mirror_port": port}, answer.data["loses"]


def _notes(plan: PlanData, wanted: ReadyOptions) -> list[str]:
    notes = list(plan["notes"])
    if wanted.other:
        notes.append(forecast.in_words(plan.get("starts_in_seconds", 0), plan.get("lease_ms", forecast.GONE_MS)))
    return notes
