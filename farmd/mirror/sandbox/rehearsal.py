# SPDX-License-Identifier: Apache-2.0
"""Runs an application's `migrate` in the sandbox, and compares its databases before and after. Raises OSError."""

from __future__ import annotations

import os
import pwd
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base import programs
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.base.files.owners import give_all_to
from farmd.base.phrases import duration
from farmd.base.places import DEFAULT_STATE_DIR
from farmd.base.terminal import printable
from farmd.config.app.reader import load_app
from farmd.config.app.values import AppConfig
from farmd.control.access import application_secrets
from farmd.mirror.datapath.kernel_mounts import bind
from farmd.mirror.sandbox import application, files, network
from farmd.mirror.sandbox.cause import quoted
from farmd.model.databases import Login, Product
from farmd.model.migrations import Rehearsal, RehearsalOrder
from farmd.modules.apps import layout, units
from farmd.modules.apps.database_variables import client_command
from farmd.modules.apps.launch import PROBE
from farmd.modules.databases import schemas
from farmd.modules.databases.copies import sqlite_files
from farmd.modules.databases.schemas import PartKind, SchemaPart

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_ASK_S = 300.0
_COUNTED_S = 0.6
"""By then PostgreSQL has counted the rows that an ended session has changed."""
_LAST_LINES = 25
_BATCH = {
    Product.POSTGRESQL: ("-XAtqw", "-v", "ON_ERROR_STOP=1"),
    Product.MARIADB: ("--batch", "--raw", "--skip-column-names"),
}
_ASK_SQLITE = "import sqlite3, sys; [print(row) for row, in sqlite3.connect(sys.argv[1]).execute(sys.stdin.read())]"


def rehearse(order: RehearsalOrder, reached: Mapping[str, str]) -> Rehearsal:
    """Carry out `order`. The database's server runs already, for each VIP at the address in `reached`."""
    name = order.application
    for live in (layout.folder(name), layout.home(name)):
        bind(Path(order.build, live.name), live)
    app = replace(load_app(layout.folder(name)), name=name)  # `prepare` may have written another's name there.
    if app.data:
        with scoped(open_folder(layout.data_folder(name))) as top:
            give_all_to(top, layout.user(name))
    secrets = _secrets(app, reached)
    before = list(_parts(app, secrets))
    calls_in_vain = network.calls_in_vain()
    began_s = time.monotonic()
    failure, lines = _migrate(name, secrets, order.within_s)
    seconds = time.monotonic() - began_s
    if failure:
        has_called = network.calls_in_vain() != calls_in_vain
        doubt = "it tried to reach another service, and a rehearsal has no network" if has_called else ""
        return Rehearsal(seconds, (), tuple(lines), failure, doubt)
    time.sleep(_COUNTED_S)
    return Rehearsal(seconds, tuple(schemas.changes_between(before, _parts(app, secrets))))


def _secrets(app: AppConfig, reached: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets of `app`, with logins that lead to the servers in the sandbox. Its Redis is an empty one."""
    text = ""
    with suppress(FileNotFoundError):
        text = (DEFAULT_STATE_DIR / application_secrets.FILE).read_text()
    secrets = dict(application_secrets.values_of(application_secrets.parse(text or "[]"), app.name))
    for product in (database.product for database in app.databases if database.product.secret in secrets):
        login = Login.parse(secrets[product.secret])
        login = _start_redis(app.name, login) if product is Product.REDIS else login
        secrets[product.secret] = replace(login, host=reached.get(login.host, login.host)).url(product)
    return secrets


def _start_redis(name: str, real: Login) -> Login:
    login = replace(real, host="127.0.0.1", password="none")
    argv = ["redis-server", "--port", str(login.port), "--save", "", "--dir", "/tmp", "--daemonize", "yes"]
    programs.run([*_as_user(name), *argv, "--user", login.user, "on", "nopass", "~*", "&*", "+@all"], _ASK_S).checked()
    for _ in range(100):
        with suppress(OSError), socket.create_connection((login.host, login.port)):
            break
        time.sleep(0.05)
    return login


def _as_user(name: str) -> list[str]:
    user = pwd.getpwnam(layout.user(name))
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", "--no-new-privs", "--"]


def _migrate(name: str, secrets: Mapping[str, str], within_s: float) -> tuple[str, list[str]]:
    """Run `migrate`. Return how it has failed, or "", and its last lines."""
    environment = {"PATH": _PATH, "HOME": str(layout.home(name)), "USER": layout.user(name), **secrets}
    argv = [*_as_user(name), *units.launcher_argv(name, 0, PROBE)]
    log = files.OWN / "migrate.log"
    try:
        with log.open("wb") as output:
            status = subprocess.call(
                argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment, timeout=within_s
            )
    except subprocess.TimeoutExpired:
        return f"it has not ended within {duration(within_s)}", []
    lines = [printable(line[:300]) for line in application.tail(log)[-_LAST_LINES:] if line.strip()]
    return (quoted(" ".join(_last_sentence(lines))) or f"exit status {status}") if status else "", lines


def _last_sentence(lines: Sequence[str]) -> Sequence[str]:
    """Return the last line, and the one before it if that is what a database's DETAIL belongs to."""
    return lines[-2:] if lines and lines[-1].startswith(("DETAIL", "HINT", "CONTEXT")) else lines[-1:]


def _parts(app: AppConfig, secrets: Mapping[str, str]) -> Iterator[SchemaPart]:
    """Yield the parts of all databases of `app`. Its own user asks: it may have made anything of them."""

    def ask(argv: Sequence[str], query: str, variables: Mapping[str, str]) -> list[str]:
        environment = {"PATH": _PATH, **variables}
        end = programs.run([*_as_user(app.name), *argv], _ASK_S, stdin=query.encode(), environment=environment)
        return end.checked().splitlines()

    for database in app.databases:
        for name in database.names:
            argv, variables = client_command(database, Login.parse(secrets[database.product.secret]), name)
            rows = ask([*argv, *_BATCH[database.product]], schemas.QUERIES[database.product], variables)
            yield from schemas.parts_in(rows, "" if name == database.names[0] else f"{name}.")
    top = layout.data_folder(app.name)
    for name in (names := sqlite_files(top, app.data) if app.data else []):
        rows = ask([sys.executable, "-I", "-c", _ASK_SQLITE, str(top / name)], schemas.SQLITE_QUERY, {})
        yield from schemas.parts_in(rows, f"{Path(name).stem}." if len(names) > 1 else "")
        # SQLite counts no rows. Closing the database has moved all that was written into this file.
        yield SchemaPart(PartKind.FILE, "", name, str(os.stat(top / name).st_mtime_ns))
