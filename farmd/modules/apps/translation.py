# SPDX-License-Identifier: Apache-2.0
"""Translates a `farm-app.toml` into the texts of modules. Pure.

A module's text is written once. Later deployments edit only the keys that the file decides, so an administrator's own
settings and comments stay.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.applications import APPLICATION_NAME_TAKEN, NO_FREE_PORT
from farmd.config.app.values import WEB, AppConfig, Instances
from farmd.config.durations import duration_text
from farmd.config.edit import Append, Remove, Set, TomlEdit, edit, values_of
from farmd.config.toml_text import inline, key_text
from farmd.config.upload_folders import application_uploads
from farmd.model import schedules
from farmd.model.databases import Database, Product
from farmd.model.rolling import START_S
from farmd.modules.apps import layout
from farmd.modules.apps.jobs import jobs_module_text, timer_lines, worker_settings

_HEAD = "# Made from farm-app.toml. A deployment rewrites what that file decides, and keeps the rest.\n"


def module_changes(
    app: AppConfig, modules: Mapping[str, str], busy_ports: Collection[int] = (), pair: Mapping[str, object] = {}
) -> dict[str, str]:
    """Return the module.toml texts, by module, that must change for `app`. An empty text removes its module.

    `modules` has the cluster's present texts; "" stands for a module without one, such as a SafeKit package. A new
    application gets none of the `busy_ports`, and with `data` the keys `pair`: its `nodes` and `mirror_port`. Raises
    Refused if a module that was not made for `app` has its name.
    """
    # A rollback removes no upload folder: the earlier release has the same link, and must find the same files.
    kept_uploads = module_values(modules.get(app.name, "")).get("uploads", ())
    app = replace(app, uploads=tuple(dict.fromkeys((*kept_uploads, *app.uploads))))
    jobs_name, jobs_text = layout.jobs_module(app.name), jobs_module_text(app)
    fresh = {app.name: _main_module_text(app, free_site_port(app.name, modules, busy_ports), pair)}
    if jobs_text or application_of(modules.get(jobs_name, "")) == app.name:
        fresh[jobs_name] = jobs_text and _HEAD + jobs_text
    changes = {}
    for module, text in fresh.items():
        if module in modules and application_of(modules[module]) != app.name:
            raise APPLICATION_NAME_TAKEN.error(application=app.name, module=module)
        if text and module in modules:
            edits = _edits(app.name, values_of(modules[module]), values_of(text))
            changes[module] = edit(modules[module], *edits, file=f"modules/{module}/module.toml")
        else:
            changes[module] = text
    return {module: text for module, text in changes.items() if text != modules.get(module, "")}


def with_both(old: AppConfig, new: AppConfig) -> AppConfig:
    """Return an application whose modules can run the releases `old` and `new` side by side, during a deployment.

    A worker whose `instances` change is left out, so that its unit has stopped before its other module starts it.
    """
    new_instances = {worker.name: worker.instances for worker in new.workers if not new.data}
    moved = {worker.name for worker in old.workers if new_instances.get(worker.name) not in (None, worker.instances)}
    workers = {worker.name: worker for worker in (*new.workers, *old.workers) if worker.name not in moved}
    timers = {timer.name: timer for timer in (*new.timers, *old.timers)}
    return replace(
        new,
        hosts=tuple(dict.fromkeys((*new.hosts, *old.hosts))),
        static={**new.static, **old.static},
        packages=tuple(dict.fromkeys((*new.packages, *old.packages))),
        mirrored=tuple(dict.fromkeys((*new.mirrored, *old.mirrored))),
        start_timeout_s=max(new.start_timeout_s, old.start_timeout_s),
        workers=tuple(workers.values()),
        timers=tuple(timers.values()),
    )


def provided_databases(module_text: str) -> dict[Product, Database]:
    """Return the databases that the application with the module.toml `module_text` has got."""
    databases = {}
    for table in module_values(module_text).get("database", ()):
        product, names, extensions = Product(table["product"]), table.get("names", ()), table.get("extensions", ())
        databases[product] = Database(product, tuple(names), tuple(extensions), module=table["module"])
    return databases


def with_databases(module_text: str, databases: Iterable[Database]) -> str:
    """Return an application's `module_text` with `databases` in place of those of the same products."""
    for database in databases:
        provided = provided_databases(module_text)
        if provided.get(database.product) != replace(database, is_adopted=False):
            keys = {"product": database.product.value, "module": database.module}
            lists = {"names": database.names, "extensions": database.extensions}
            table = keys | {key: list(values) for key, values in lists.items() if values}
            former = [Remove(("database", i)) for i, product in enumerate(provided) if product is database.product]
            module_text = edit(module_text, *former, Append(("database",), table))
    return module_text


def application_of(module_text: str) -> str:
    """Return the application for which farmd has made the module.toml `module_text`, or ""."""
    return str(module_values(module_text).get("application", {}).get("name", ""))


def module_values(module_text: str) -> dict[str, Any]:
    """Return the keys and tables of a stored module.toml; none if a SafeKit package has another file of that name."""
    with suppress(ConfigError):
        return values_of(module_text)
    return {}


def free_site_port(name: str, modules: Mapping[str, str], busy_ports: Collection[int]) -> int:
    """Return the port that the application `name` has among `modules`, or else the first that is free with the next."""
    taken = set(busy_ports)
    for module, text in modules.items():
        values = module_values(text)
        site = values.get("site", {})
        if module == name and site:
            return int(site["port"])
        if site:
            taken |= {site["port"], site.get("static_port", site["port"] + 1)}
        if target := values.get("proxy", {}).get("to"):
            taken.add(int(target.rpartition(":")[2]))
    for port in layout.PORTS[::2]:
        if taken.isdisjoint((port, port + 1)):
            return port
    raise NO_FREE_PORT.error(application=name, first=layout.PORTS[0], last=layout.PORTS[-1])


def _main_module_text(app: AppConfig, port: int, pair: Mapping[str, object]) -> str:
    """Return the module.toml that runs the web process of `app` at `port`, and its workers for all nodes.

    With `data` it runs all workers and the timers, on a mirror with the keys `pair`.
    """
    folder = layout.folder(app.name)
    workers = [worker for worker in app.workers if worker.instances is Instances.ALL or app.data]
    services = [layout.unit(app.name, process) for process in (WEB, *(worker.process for worker in workers))]
    site: dict[str, object] = {"hosts": app.hosts, "port": port}
    if not app.https:
        site["https"] = False
    if app.static:
        site["static"] = {prefix: str(_real_folder(app, below)) for prefix, below in app.static.items()}
    application = {"name": app.name, "data": app.data} if app.data else {"name": app.name}
    if app.start_timeout_s > START_S:
        application["start_timeout"] = duration_text(app.start_timeout_s)
    tables: dict[str, Mapping[str, object]] = {
        "[application]": application,
        "[site]": site,
        "[[shared]]": {"path": str(folder)},
        "[[release]]": {"path": str(folder), "user": layout.user(app.name), "timeout": "30m"},
    }
    for worker in workers:
        tables[f"[settings.{key_text(layout.unit(app.name, worker.process))}]"] = worker_settings(worker)
    lines = [f"services = {inline(services)}", *(_mirror_lines(app.name, pair) if app.data else ['balance = "load"'])]
    lines += [f"uploads = {inline(app.uploads)}"] if app.uploads else []
    lines += [f"packages = {inline(app.packages)}"] if app.packages else []
    for header, keys in tables.items():
        lines += ["", header, *(f"{key} = {inline(value)}" for key, value in keys.items())]
    return _HEAD + "\n".join([*lines, *(timer_lines(app) if app.data else ()), ""])


def _mirror_lines(name: str, pair: Mapping[str, object]) -> list[str]:
    keys = {
        "mode": "mirror",
        **pair,
        "directories": [str(layout.data_folder(name))],
        "ack": "strict",  # Rails commits without an fsync.
        "trial": "auto",
        "local": [str(layout.folder(name)), str(layout.home(name))],  # It can write only disposable files there.
    }
    return [f"{key} = {inline(value)}" for key, value in keys.items()]


def _real_folder(app: AppConfig, name: str) -> Path:
    """Return where the folder `name` of a release of `app` is, without the link to an upload folder or the mirror."""
    if any(map(Path(name).is_relative_to, app.mirrored)):
        return layout.data_folder(app.name) / name
    is_uploaded = any(Path(name).is_relative_to(uploads) for uploads in app.uploads)
    return (application_uploads(app.name) if is_uploaded else layout.folder(app.name)) / name


def _edits(name: str, present: Mapping[str, Any], fresh: Mapping[str, Any]) -> Iterator[TomlEdit]:
    """Yield the edits that give a module of the application `name` what `farm-app.toml` decides.

    `present` are the module's values, and `fresh` those that a first deployment would write. Order counts for nothing.
    """
    prefix = layout.unit(name, "")
    services = [*fresh["services"], *(unit for unit in present.get("services", ()) if not unit.startswith(prefix))]
    if set(services) != set(present.get("services", ())):
        yield Set(("services",), services)
    if fresh.get("uploads", []) != present.get("uploads", []):
        yield Set(("uploads",), fresh["uploads"])
    settings = present.get("settings", {})
    for unit in settings:
        if unit.startswith(f"{prefix}worker-") and unit not in services:
            yield Remove(("settings", unit))
    for unit, keys in fresh.get("settings", {}).items():
        for key, value in keys.items():
            if settings.get(unit, {}).get(key) != value:
                yield Set(("settings", unit, key), value)
    if "site" in fresh:
        site, wanted = present["site"], fresh["site"]
        if set(site["hosts"]) != set(wanted["hosts"]):
            yield Set(("site", "hosts"), wanted["hosts"])
        for key in ("static", "https"):
            if site.get(key) != wanted.get(key):
                yield Set(("site", key), wanted[key]) if key in wanted else Remove(("site", key))
        if (start := fresh["application"].get("start_timeout")) != present["application"].get("start_timeout"):
            yield Set(("application", "start_timeout"), start) if start else Remove(("application", "start_timeout"))
        if set(present.get("packages", ())) != set(fresh.get("packages", ())):
            yield Set(("packages",), fresh["packages"]) if "packages" in fresh else Remove(("packages",))
    timers = present.get("timer", [])
    stored = {timer["name"]: timer["schedule"] for timer in timers}  # farmd has added the time zones.
    wanted_timers = [
        timer | {"schedule": schedules.with_zone(timer["schedule"], stored.get(timer["name"], ""), schedules.UTC)}
        for timer in fresh.get("timer", [])
    ]
    for i in reversed(range(len(timers))):
        if timers[i]["service"].startswith(prefix) and timers[i] not in wanted_timers:
            yield Remove(("timer", i))
    yield from (Append(("timer",), timer) for timer in wanted_timers if timer not in timers)
