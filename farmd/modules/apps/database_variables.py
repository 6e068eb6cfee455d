# SPDX-License-Identifier: Apache-2.0
"""Turns an application's logins into the variables that frameworks expect, and into a shell's command. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping

from farmd.config.app.values import DATABASE_PLACES, AppConfig
from farmd.model.databases import Database, Login, Product

_SCHEMES = {Product.POSTGRESQL: "postgresql", Product.MARIADB: "mysql", Product.REDIS: "redis"}
"""Django and Prisma know no `mariadb`."""
_SQL = {
    "DATABASE_URL": "{url}",
    "DB_URL": "{url}",
    "DB_HOST": "{host}",
    "DB_PORT": "{port}",
    "DB_DATABASE": "{name}",
    "DB_USERNAME": "{user}",
    "DB_PASSWORD": "{password}",
}
_USUAL = {
    Product.POSTGRESQL: {
        **_SQL,
        "DB_CONNECTION": "pgsql",
        "PGHOST": "{host}",
        "PGPORT": "{port}",
        "PGDATABASE": "{name}",
        "PGUSER": "{user}",
        "PGPASSWORD": "{password}",
    },
    Product.MARIADB: {**_SQL, "DB_CONNECTION": "mysql"},
    Product.REDIS: {
        "REDIS_URL": "{url}",
        "REDIS_HOST": "{host}",
        "REDIS_PORT": "{port}",
        "REDIS_USERNAME": "{user}",
        "REDIS_PASSWORD": "{password}",
    },
}
_PLACE = re.compile(rf"\{{({'|'.join(DATABASE_PLACES)})\}}")


def variable_names(app: AppConfig) -> set[str]:
    """Return the names of the variables that the databases of `app` give it."""
    any_login = Login("host", 1, "user", "password").url("any")
    return set(database_variables(app, {database.product.secret: any_login for database in app.databases}))


def database_variables(app: AppConfig, secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for those databases of `app` whose logins are among `secrets`."""
    variables = {}
    for database in (database for database in app.databases if database.product.secret in secrets):
        login = Login.parse(secrets[database.product.secret])
        server, name = login.url(_SCHEMES[database.product]), next(iter(database.names), "")
        # Without a number in Redis' URL, Laravel keeps its cache apart from its queues.
        values = {"url": f"{server}/{name}" if name else server, "host": login.host, "port": str(login.port)}
        values |= {"name": name, "user": login.user, "password": login.password}
        for further in database.names[1:]:
            variables[f"{further.rpartition('_')[2].upper()}_DATABASE_URL"] = f"{server}/{further}"
        for variable, text in {**_USUAL[database.product], **app.database_variables[database.product]}.items():
            variables[variable] = _filled(text, values)
    return variables


def _filled(text: str, values: Mapping[str, str]) -> str:
    return _PLACE.sub(lambda place: values[place[1]], text)


def client_command(database: Database, login: Login, name: str = "") -> tuple[list[str], dict[str, str]]:
    """Return the arguments and the variables with which the product's own shell opens `database`, or its `name`."""
    host, port, name = login.host, str(login.port), name or next(iter(database.names), "")
    match database.product:
        case Product.POSTGRESQL:
            return ["psql", "-h", host, "-p", port, "-U", login.user, "-d", name], {"PGPASSWORD": login.password}
        case Product.MARIADB:
            argv = ["sh", "-c", 'exec "$(command -v mariadb || echo mysql)" "$@"', "mariadb", "--no-defaults"]
            argv += ["--default-character-set=utf8mb4", "-h", host, "-P", port, "-u", login.user, "-D", name]
            return argv, {"MYSQL_PWD": login.password}
        case Product.REDIS:
            return ["redis-cli", "-h", host, "-p", port, "--user", login.user], {"REDISCLI_AUTH": login.password}
