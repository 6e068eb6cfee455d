# SPDX-License-Identifier: Apache-2.0
"""Works out how the cluster's modules must change for a release of an application, and shows that. Changes nothing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue import applications as findings
from farmd.base.net.codec import from_json
from farmd.base.phrases import listed
from farmd.config.app.reader import parse_app
from farmd.config.app.values import APP_FILE, WEB, AppConfig
from farmd.config.module.proxy_text import PROXY_MODULE, proxy_module_text
from farmd.config.positions import ValidationError
from farmd.config.toml_text import config_error
from farmd.control.operations.apps.data import refuse_other_data
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import Progress, Steps, run
from farmd.model.databases import Database
from farmd.model.migrations import DataLineage
from farmd.modules.apps import layout
from farmd.modules.apps.account import is_user_taken, listening_ports
from farmd.modules.apps.jobs import schedule_errors
from farmd.modules.apps.review import review_release
from farmd.modules.apps.translation import application_of, module_changes, module_values, with_both, with_databases


@dataclass(frozen=True, slots=True)
class AppPlan:
    """The changes of modules around one release. Each maps a module to its module.toml, or to "" for none."""

    app: AppConfig
    modules: Mapping[str, str]
    """All modules of the cluster, before the deployment."""
    before_files: Mapping[str, str]
    """Adds what the new release needs."""
    after_files: Mapping[str, str]
    """Removes what only the old release needed."""
    has_release: bool
    """The application serves a release now."""

    @property
    def is_new(self) -> bool:
        """Whether the cluster has no module for the application yet."""
        return self.app.name not in self.modules


def plan_release(
    cluster: Clients,
    text: str,
    path: Path = Path(APP_FILE),
    vip: str = "",
    databases: Sequence[Database] = (),
    pair: Mapping[str, object] = {},
) -> AppPlan:
    """Plan the release whose `farm-app.toml` has `text`. Raises FarmError.

    `path` is the file's name in errors. `vip` is for the proxy, if the cluster has none. `databases` are new or
    have changed. `pair` has the `nodes` and the `mirror_port` for a new application with `data`.
    """
    app = parse_app(text, path)
    modules = module_texts(cluster)
    if errors := [*schedule_errors(app), *_host_errors(app, modules)]:
        raise config_error(errors, text, path)
    refuse_other_data(app, modules)
    old_text = release_file(cluster, app.name) if application_of(modules.get(app.name, "")) == app.name else ""
    both = app
    with suppress(ConfigError):  # There is no release, or an older farmd has accepted it.
        both = with_both(parse_app(old_text), app)
    before_files = module_changes(both, modules, listening_ports(), pair)
    before_files |= proxy_change(cluster, app.name, modules, vip)
    if databases:
        before_files[app.name] = with_databases(before_files.get(app.name) or modules[app.name], databases)
    between = {name: module_text for name, module_text in modules.items() if name not in before_files}
    between |= {name: module_text for name, module_text in before_files.items() if module_text}
    plan = AppPlan(app, modules, before_files, module_changes(app, between), has_release=bool(old_text))
    if plan.is_new and is_user_taken(app.name):
        raise findings.APPLICATION_USER_TAKEN.error(application=app.name, user=layout.user(app.name))
    return plan


def check_on_nodes(cluster: Clients, plan: AppPlan) -> None:
    """Have all nodes check the modules of `plan`. They need their packages for that. Raises FarmError."""
    if plan.before_files:
        patient_client(cluster).compare_configuration(module_tomls=plan.before_files, ask_all=True)


def module_texts(cluster: Clients) -> dict[str, str]:
    """Return the module.toml of each of the cluster's modules; "" for a SafeKit package."""
    client = cluster.client()
    packages = dict.fromkeys((module["name"] for module in client.modules().data["modules"]), "")
    return packages | dict(client.configuration().data["modules"])


def release_file(cluster: Clients, name: str, version: int = 0) -> str:
    """Return the `farm-app.toml` of the application `name` in `version`, or its current one; "" if that has none."""
    return str(_described(cluster, name, version=version)["text"])


def data_lineage(cluster: Clients, name: str, version: int = 0, *, asks_all: bool = False) -> DataLineage:
    """Return which data `version` of the application `name` needs, or its current one.

    With `asks_all`, it raises Refused if any node knows of a newer version than this node has.
    """
    return from_json(DataLineage, _described(cluster, name, version=version, scan=asks_all)["data"])


def _described(cluster: Clients, name: str, **wanted: Any) -> dict[str, Any]:
    return run(sync(cluster, "describe", [str(layout.folder(name))], **wanted))[-1]["values"]


def show_plan(cluster: Clients, plan: AppPlan, source: str, *, lacks_packages: bool) -> Steps[None]:
    """Yield what the deployment of the folder `source` by `plan` would make and change. Raises its refusal.

    A node that `lacks_packages` would refuse the modules now, so then none is asked.
    """
    app = plan.app
    review_release(app, Path(source))
    changes = {**plan.before_files, **plan.after_files}
    if plan.is_new:
        processes = [WEB, *(worker.process for worker in app.workers), *(timer.process for timer in app.timers)]
        lines = [
            f"each node gets, for the new application {app.name}:",
            f"  user    {layout.user(app.name)}",
            f"  folder  {layout.folder(app.name)}",
            f"  port    {module_values(changes[app.name])['site']['port']}",
            *(f"  unit    {layout.unit(app.name, process)}: {app.command_of(process)}" for process in processes),
        ]
        yield Progress("plan", "\n".join(lines), kind="result", is_in_answer=True)
    if changes and not lacks_packages:
        check_on_nodes(cluster, plan)
        difference = patient_client(cluster).compare_configuration(module_tomls=changes).data["difference"]
        yield Progress("difference", difference, values={"modules": changes}, kind="result")
    commands = [name for name, command in (("prepare", app.prepare), ("migrate", app.migrate)) if command]
    if commands:
        yield Progress("plan", f"a deployment runs {listed(commands)} as {layout.user(app.name)}", kind="result")
    if plan.has_release:
        paths, owner = [str(layout.folder(app.name))], layout.user(app.name)
        yield from sync(cluster, "compare", paths, source=source, owner=owner, is_exact=True)


def _host_errors(app: AppConfig, modules: Mapping[str, str]) -> list[ValidationError]:
    errors = []
    for module, text in modules.items():
        for host in module_values(text).get("site", {}).get("hosts", ()):
            if module != app.name and host in app.hosts:
                place = ("hosts", app.hosts.index(host))
                errors.append(ValidationError(place, f"{host} belongs to {module}", "Take it out of one of the two."))
    return errors


def proxy_change(cluster: Clients, name: str, modules: Mapping[str, str], vip: str) -> dict[str, str]:
    """Return the proxy's module for the application `name` if none of `modules` is one; else nothing.

    It is at `vip`, or else at the cluster's only VIP that no single node owns. Raises FarmError.
    """
    values = {module: module_values(text) for module, text in modules.items()}
    addresses = {module: [table["address"] for table in keys.get("vip", ())] for module, keys in values.items()}
    if proxies := [module for module, keys in values.items() if "proxy" in keys]:
        vips = [address for proxy in proxies for address in addresses[proxy]]
        if vip and ip_address(vip) not in map(ip_address, vips):
            raise findings.APPLICATION_HAS_OTHER_VIP.error(application=name, vip=vip, vips=vips, proxy=proxies[0])
        return {}
    if PROXY_MODULE in modules:
        raise findings.APPLICATION_NAME_TAKEN.error(application=name, module=PROXY_MODULE)
    if not vip:
        vips = cluster.client().status().data["vips"]
        single = [module for module, keys in values.items() if keys.get("mode", "farm") != "farm"]
        owned = {address for module in single for address in addresses[module]}
        candidates = vips if len(vips) == 1 else [address for address in vips if address not in owned]
        if len(candidates) != 1:
            raise findings.APPLICATION_NEEDS_VIP.error(application=name)
        vip = candidates[0]
    return {PROXY_MODULE: proxy_module_text(vip)}
