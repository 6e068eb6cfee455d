# SPDX-License-Identifier: Apache-2.0
"""The databases that the cluster provides to applications, as values."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from urllib.parse import urlsplit

LOGIN_PREFIX = "FARMD_LOGIN_"
SERVERS_OWN_DATABASES = (
    "postgres",
    "template0",
    "template1",
    "mysql",
    "sys",
    "information_schema",
    "performance_schema",
)


class Product(StrEnum):
    """A database server. Each has the module template of this name."""

    POSTGRESQL = "postgresql"
    MARIADB = "mariadb"
    REDIS = "redis"

    @property
    def brand(self) -> str:
        """The product's name in a sentence."""
        return {"postgresql": "PostgreSQL", "mariadb": "MariaDB", "redis": "Redis"}[self]

    @property
    def secret(self) -> str:
        """The name of the application's secret that has its `Login`."""
        return LOGIN_PREFIX + self.upper()

    @property
    def server_package(self) -> str:
        """The package of the server."""
        return {"postgresql": "postgresql", "mariadb": "mariadb-server", "redis": "redis-server"}[self]

    @property
    def client_package(self) -> str:
        """The package of the database's own shell."""
        return {"postgresql": "postgresql-client", "mariadb": "mariadb-client", "redis": "redis-tools"}[self]


@dataclass(frozen=True, slots=True)
class Database:
    """What an application has in one database server."""

    product: Product
    names: tuple[str, ...] = ()
    """The SQL databases. The first is the main one."""
    extensions: tuple[str, ...] = ()
    is_adopted: bool = False
    """A person has made the main one."""
    module: str = ""
    """The server's module; "" while farmd is still to choose it."""

    def covers(self, wanted: Database) -> bool:
        """Return whether this has all that `wanted` asks for."""
        has_all = {*wanted.names} <= {*self.names} and {*wanted.extensions} <= {*self.extensions}
        return self.product is wanted.product and wanted.module in ("", self.module) and has_all


@dataclass(frozen=True, slots=True)
class Login:
    """How an application reaches a database server."""

    host: str
    port: int
    user: str
    password: str = field(repr=False)
    """Letters and digits, so it needs no quoting."""

    def url(self, scheme: str) -> str:
        """Return the URL of the server, without a database."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{scheme}://{self.user}:{self.password}@{host}:{self.port}"

    @classmethod
    def parse(cls, url: str) -> Login:
        """Return the login in `url`. Raises ValueError."""
        parts = urlsplit(url)
        return cls(parts.hostname or "", parts.port or 0, parts.username or "", parts.password or "")


def users_of(application: str) -> tuple[str, str]:
    """Return the two users as which `application` logs in.

    It uses one at a time. A new password goes to the other, so both work while the nodes change over.
    """
    return f"{application}_a", f"{application}_b"


def reader_of(application: str) -> str:
    """Return the user who can only read, with whom a deployment finds out whether there is anything to migrate."""
    return f"{application}_r"


def incoming_name(name: str) -> str:
    """Return the database into which a dump is loaded before it takes the place of the database `name`."""
    return f"{name}__incoming"
