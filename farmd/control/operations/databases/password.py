# SPDX-License-Identifier: Apache-2.0
"""The operation that gives an application new passwords for its databases, and fails no request.

The new one belongs to the user that is not in use, so both work while the nodes restart in turn. Whenever it is cut
off, the login in the secrets works.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.provisions import NO_SUCH_DATABASE
from farmd.base.findings.finding import reworded
from farmd.base.phrases import listed
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases import logins
from farmd.control.operations.databases.servers import DatabaseServer, server_of
from farmd.control.operations.deploying import secret_change
from farmd.control.operations.deploying.secret_change import SecretOrder
from farmd.control.operations.progress import Progress, Steps, done
from farmd.control.operations.runner import NoState, OperationKind, Run
from farmd.model.databases import Database, users_of
from farmd.model.plans import ChangePlan, PlanStep
from farmd.modules.apps.translation import provided_databases


@dataclass(frozen=True, slots=True)
class PasswordOrder:
    """The application whose databases get new passwords."""

    application: str


def _servers(cluster: Clients, application: str) -> dict[Database, DatabaseServer]:
    modules = module_texts(cluster)
    if not (databases := provided_databases(modules.get(application, "")).values()):
        raise NO_SUCH_DATABASE.error(application=application, what="database")
    return {database: server_of(application, database, modules) for database in databases}


def _plan(cluster: Clients, order: PasswordOrder) -> ChangePlan:
    name = order.application
    modules = listed([database.module for database in _servers(cluster, name)])
    restarts = secret_change.KIND.plan(cluster, SecretOrder(name, ""))
    first = PlanStep("admit", f"In {modules}, a new password works beside the present one")
    last = PlanStep("lock", "The present password ends")
    return ChangePlan(f"Give {name} new passwords for its databases", (first, *restarts.steps, last), restarts.risks)


def _change_passwords(run: Run[PasswordOrder, NoState]) -> Steps[None]:
    cluster, name = run.cluster, run.order.application
    servers, present = _servers(cluster, name), logins.secrets_of(cluster, name)
    new = {db: logins.new_login(name, server, logins.login_in(present, db)) for db, server in servers.items()}
    for database, server in servers.items():
        yield Progress("admit", f"{server.module} takes a new password, beside the present one")
        yield from logins.admit(cluster, name, database, server, new[database], is_known=True)
    changes = {database.product.secret: login.url(database.product) for database, login in new.items()}
    yield from secret_change.roll_secrets(cluster, SecretOrder(name, ""), changes)
    for database, server in servers.items():
        try:
            yield from logins.lock(cluster, name, database, server, set(users_of(name)) - {new[database].user})
        except FarmError as error:
            step = "The new password is in use, but the old one still works. Run this command again"
            raise reworded(error, next_step=step) from None
    yield done(f"{name} has new passwords for {listed([server.module for server in servers.values()])}")


KIND = OperationKind(
    order=PasswordOrder,
    state=NoState,
    steps=_change_passwords,
    what=lambda order: f"change of {order.application}'s passwords",
    command="module password",
    plan=_plan,
    goes_on=False,
)
