# SPDX-License-Identifier: Apache-2.0
"""Makes a server and an application's secrets agree on its logins. The secrets count: a server may be restored."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping

from farmd.base.errors import FarmError
from farmd.base.phrases import listed
from farmd.control.access import application_secrets
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases.servers import DatabaseServer, on_primary, server_of
from farmd.control.operations.progress import Progress, Steps
from farmd.model.databases import Database, Login, users_of
from farmd.modules.apps.translation import provided_databases
from farmd.modules.databases.job import DatabaseAction, DatabaseJob


def secrets_of(cluster: Clients, application: str) -> dict[str, str]:
    """Fetch the secrets of `application`, with its logins."""
    client = patient_client(cluster)
    client.secrets(application)  # A farmd that has just started fetches the list for this.
    return application_secrets.values_of(application_secrets.parse(client.all_secrets()), application)


def new_login(application: str, server: DatabaseServer, present: Login | None = None) -> Login:
    """Return a login with a new password, for that user of `application` whom its `present` login does not have."""
    first, second = users_of(application)
    user = second if present and present.user == first else first
    return Login(server.host, server.port, user, secrets.token_hex(24))


def login_in(values: Mapping[str, str], database: Database) -> Login | None:
    """Return the login for `database` that is among the secrets `values`, or None."""
    return Login.parse(values[database.product.secret]) if database.product.secret in values else None


def admit(
    cluster: Clients, application: str, database: Database, server: DatabaseServer, login: Login, *, is_known: bool
) -> Steps[list[str]]:
    """Have `server` make what `database` lacks, and let `login` in. Return the new databases. Raises FarmError."""
    job = DatabaseJob(DatabaseAction.PROVIDE, application, database, login=login, is_known=is_known)
    what = f"give {application} its database in {server.module}"
    return list((yield from on_primary(cluster, server, job, what)).get("made", ()))


def lock(
    cluster: Clients, application: str, database: Database, server: DatabaseServer, users: Iterable[str]
) -> Steps[None]:
    """Have `server` refuse new connections of these `users` of `application`. Raises FarmError."""
    job = DatabaseJob(DatabaseAction.LOCK, application, database, users=tuple(users))
    yield from on_primary(cluster, server, job, f"lock a user of {application}")


def admit_applications(cluster: Clients, module: str) -> Steps[None]:
    """Let the applications with a database in the restored `module` in, with today's logins only.

    A failure is a warning.
    """
    modules = module_texts(cluster)
    for application, text in modules.items():
        for database in (database for database in provided_databases(text).values() if database.module == module):
            try:
                if (login := login_in(secrets_of(cluster, application), database)) is None:
                    continue
                server = server_of(application, database, modules)
                made = yield from admit(cluster, application, database, server, login, is_known=True)
                yield from lock(cluster, application, database, server, set(users_of(application)) - {login.user})
            except FarmError as error:
                step = f"Mend that, and run `farmctl module password {application}`"
                yield Progress("login", f"{error.subject}: {error.cause}. {step}", kind="warning")
                continue
            if made:
                yield Progress("login", f"the backup has no database {listed(made)}, so that is empty", kind="warning")
            yield Progress("login", f"{application} can log in to {module}", values={"application": application})


def release_databases(cluster: Clients, application: str, module_text: str) -> Steps[list[str]]:
    """Lock the users of the removed `application`, which had `module_text`. Return a sentence on each database."""
    modules, sentences = module_texts(cluster), []
    for database in provided_databases(module_text).values():
        if database.module not in modules:
            continue
        try:
            server = server_of(application, database, modules)
            yield from lock(cluster, application, database, server, users_of(application))
        except FarmError as error:
            text = f"the users of {application} are not locked, but no node keeps their password: {error.cause}"
            yield Progress("login", text, kind="warning")
        what = f"database {listed(database.names)}" if database.names else "keys"
        sentences.append(f"The module {database.module} keeps its {what}, which a new deployment of it gets again")
    return sentences
