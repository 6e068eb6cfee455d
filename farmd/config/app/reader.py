# SPDX-License-Identifier: Apache-2.0
"""Reads `farm-app.toml`: text in, an `AppConfig` or every problem of the file out.

The schema needs pydantic, so it is imported when a file is read.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.base.errors import ConfigError
from farmd.config.app.values import APP_FILE, DATABASE_PLACES, AppConfig, Timer, Worker
from farmd.config.positions import EntryPart, ValidationError
from farmd.config.shared_paths import overlap
from farmd.config.toml_text import config_error, read_text
from farmd.model.databases import SERVERS_OWN_DATABASES, Database, Product

if TYPE_CHECKING:
    from farmd.config.app.schema import AppFile, DatabasesTable, WorkerTable

_HUEY = re.compile(r"\b(huey_consumer|run_huey)\b")
"""Huey's consumer finishes its job at SIGINT, and drops it at SIGTERM."""
_KEYS_WITHOUT_EFFECT = {"mariadb": ("extensions",), "redis": ("extensions", "more", "adopt", "module")}


def load_app(folder: Path) -> AppConfig:
    """Read the application whose release is in `folder`. Raises ConfigError."""
    return parse_app(read_app_text(folder), folder / APP_FILE)


def read_app_text(folder: Path) -> str:
    """Return the text of the `farm-app.toml` in `folder`. Raises ConfigError, also if it is a link or a device."""
    path = folder / APP_FILE
    with suppress(OSError):  # Reading reports it.
        if not stat.S_ISREG(path.lstat().st_mode):
            raise ConfigError.of_file(path, "it is not a plain file", "Put the file itself there, and not a link.")
    return read_text(path, "Write one; see `farmctl help application`.")


def parse_app(text: str, path: Path = Path(APP_FILE)) -> AppConfig:
    """Return the application that `text`, the content of `path`, describes. Raises ConfigError."""
    from farmd.config.app.schema import AppFile
    from farmd.config.schema_errors import read_shape

    file = read_shape(AppFile, text, path)
    if errors := [*_key_errors(file), *_database_errors(file), *_variable_errors(file)]:
        raise config_error(errors, text, path)
    return AppConfig(
        name=file.name,
        hosts=tuple(dict.fromkeys(file.hosts)),
        web=file.web.command,
        health=file.health,
        prepare=file.prepare,
        migrate=file.migrate,
        static={f"{prefix.rstrip('/')}/": folder for prefix, folder in file.static.items()},
        uploads=() if file.data else tuple(dict.fromkeys(file.uploads)),
        data=file.data,
        mirrored=tuple(dict.fromkeys((file.data, *file.uploads))) if file.data else (),
        disposable=tuple(dict.fromkeys(file.disposable)),
        environment=dict(file.environment),
        workers=tuple(_build_worker(name, table) for name, table in file.worker.items()),
        timers=tuple(Timer(name, table.command, table.schedule, table.timeout) for name, table in file.timer.items()),
        https=file.https,
        packages=tuple(dict.fromkeys(file.packages)),
        databases=tuple(_build_database(file.name, Product(name), table) for name, table in file.databases.items()),
        database_variables={Product(name): dict(table.variables) for name, table in file.databases.items()},
        random_secrets=tuple(dict.fromkeys(file.random_secrets)),
        migration=file.migration,
        start_timeout_s=file.web.start_timeout,
    )


def _build_database(application: str, product: Product, table: DatabasesTable) -> Database:
    if product is Product.REDIS:
        return Database(product)
    # No application has an underscore in its name, so these belong to no other.
    names = (table.adopt or application, *(f"{application}_{name}" for name in dict.fromkeys(table.more)))
    return Database(product, names, tuple(dict.fromkeys(table.extensions)), bool(table.adopt), table.module)


def _build_worker(name: str, table: WorkerTable) -> Worker:
    signal = table.stop_signal or ("SIGINT" if _HUEY.search(table.command) else "SIGTERM")
    return Worker(name, table.command, table.instances, signal, table.stop_timeout, table.health, table.health_timeout)


def _key_errors(file: AppFile) -> Iterator[ValidationError]:
    """Yield the errors in the keys that the author of `file` has chosen: processes, URL paths and variables."""
    for kind, names in (("worker", file.worker), ("timer", file.timer)):
        for name in names:
            if not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,31}", name):
                step = "Use up to 32 lower-case letters, digits, hyphens and underscores."
                yield ValidationError((kind, name), f"{name[:60]!r} cannot name a {kind}", step, EntryPart.KEY)
    for name, worker in file.worker.items():
        if "health_timeout" in worker.model_fields_set and not worker.health:
            cause, step = '"health_timeout" has no effect without "health"', "Add that command, or remove this key."
            yield ValidationError(("worker", name, "health_timeout"), cause, step, EntryPart.KEY)
    if "migration" in file.model_fields_set and not file.migrate:
        cause, step = '"migration" has no effect without "migrate"', "Add that command, or remove this key."
        yield ValidationError(("migration",), cause, step, EntryPart.KEY)
    for name, timer in file.timer.items():
        if not timer.timeout:
            yield ValidationError(("timer", name, "timeout"), '"timeout" is 0', 'Write a duration such as "10m".')
    for prefix in file.static:
        if not re.fullmatch(r"(/[\w~-][\w.~-]{0,99}){1,9}/?|/", prefix, re.ASCII):
            cause = f"{prefix[:60]!r} is not the beginning of a URL's path"
            yield ValidationError(("static", prefix), cause, 'Write one such as "/static/".', EntryPart.KEY)
        elif f"{prefix}/" in file.static:
            yield ValidationError(("static", prefix), f'"{prefix}/" has a folder, too', "Remove one.", EntryPart.KEY)
    for i, name in enumerate(file.uploads):
        if name == APP_FILE or any(name.startswith(f"{other}/") for other in file.uploads):
            yield ValidationError(("uploads", i), f'"{name}" is no folder of its own', "Remove it.")
        elif file.data and name != file.data and overlap(Path(name), Path(file.data)):
            yield ValidationError(("uploads", i), f'"{name}" overlaps "data"', 'Name only the outer one, in "data".')
    for prefix, folder in file.static.items() if file.data else ():
        if Path(file.data).is_relative_to(folder):
            step = "Serve only a folder that holds no database."
            yield ValidationError(("static", prefix), f'everybody could download "{file.data}"', step)
    for i, name in enumerate(file.disposable):
        if name == APP_FILE:
            yield ValidationError(("disposable", i), f'"{name}" is no folder', "Remove it.")
        elif any(Path(name).is_relative_to(folder) for folder in file.uploads):
            yield ValidationError(("disposable", i), f'"{name}" is among the uploads', "Remove it from one of the two.")
        elif file.data and Path(name).is_relative_to(file.data):
            yield ValidationError(("disposable", i), f'"{name}" is among the data', "Remove it here.")


def _database_errors(file: AppFile) -> Iterator[ValidationError]:
    if {Product.POSTGRESQL, Product.MARIADB} <= file.databases.keys():
        yield ValidationError(("databases",), "only one SQL product can be in DATABASE_URL", "Remove one.")
    for product, table in file.databases.items():
        for key in table.model_fields_set.intersection(_KEYS_WITHOUT_EFFECT.get(product, ())):
            cause = f'{Product(product).brand} has no "{key}"'
            yield ValidationError(("databases", product, key), cause, "Remove it.", EntryPart.KEY)
        if product != Product.REDIS and (name := table.adopt or file.name) in SERVERS_OWN_DATABASES:
            place = ("databases", product, "adopt") if table.adopt else ("name",)
            yield ValidationError(place, f"the database {name} belongs to the server", "Choose another name.")
        for i, name in enumerate(table.more):
            if not re.fullmatch(r"[a-z][a-z0-9]{0,15}", name):
                step = "Use up to 16 lower-case letters and digits."
                yield ValidationError(("databases", product, "more", i), f'"{name}" cannot name a variable', step)


def _variable_errors(file: AppFile) -> Iterator[ValidationError]:
    places: list[tuple[str, tuple[str | int, ...]]] = [(name, ("environment", name)) for name in file.environment]
    places += [(name, ("random_secrets", i)) for i, name in enumerate(file.random_secrets)]
    for product, table in file.databases.items():
        for name, value in table.variables.items():
            places.append((name, ("databases", product, "variables", name)))
            for word in set(re.findall(r"\{(\w+)\}", value)).difference(DATABASE_PLACES):
                step = f"A value may have {', '.join(f'{{{known}}}' for known in DATABASE_PLACES)}."
                yield ValidationError(places[-1][1], f"farmd does not know {{{word[:60]}}}", step)
    for name, place in places:
        part = EntryPart.VALUE if place[0] == "random_secrets" else EntryPart.KEY
        if name == "PORT":
            step = "Remove it, and let the web process listen at $PORT."
            yield ValidationError(place, "farmd chooses the port", step, part)
        elif not (name.isascii() and name.isidentifier()):
            step = "Use letters, digits and underscores."
            yield ValidationError(place, f"{name[:60]!r} cannot name a variable", step, part)
        elif place[0] == "random_secrets" and (name.startswith("FARMD_") or name in file.environment):
            yield ValidationError(place, f"{name} has a value already", "Remove it here.")
