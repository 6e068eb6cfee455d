# SPDX-License-Identifier: Apache-2.0
"""Gives an application what it needs of the cluster before its release can come: packages, databases and secrets.

What is provided stays if the deployment then fails, so the next attempt finds it.
"""

from __future__ import annotations

import secrets
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from farmd.base.findings.catalogue import provisions as findings
from farmd.base.findings.catalogue.applications import APPLICATION_NAME_TAKEN
from farmd.base.phrases import listed
from farmd.config.app.values import AppConfig, own_packages
from farmd.control.operations import packages
from farmd.control.operations.apps.plan import module_texts, proxy_change
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases import logins, servers
from farmd.control.operations.databases.servers import NewMirror
from farmd.control.operations.deploying.secret_change import SecretOrder, roll_secrets
from farmd.control.operations.planning import member_status
from farmd.control.operations.progress import Progress, Steps, run
from farmd.model.cluster.nodes import SILENT, Role
from farmd.model.databases import Database, Product
from farmd.model.migrations import MigrationWay
from farmd.model.plans import ChangePlan, Consent, PlanStep, Risk
from farmd.modules.apps.account import listening_ports
from farmd.modules.apps.database_variables import variable_names
from farmd.modules.apps.review import brought_data
from farmd.modules.apps.translation import module_values, provided_databases
from farmd.modules.databases.job import DatabaseAction, DatabaseJob


@dataclass(frozen=True, slots=True)
class AppNeeds:
    """What a `farm-app.toml` asks of the cluster. farmd cannot read a release, so an order brings this for its plan."""

    packages: tuple[str, ...] = ()
    """Those that the file names."""
    own_packages: tuple[str, ...] = ()
    databases: tuple[Database, ...] = ()
    random_secrets: tuple[str, ...] = ()
    data: str = ""
    first_data: tuple[str, ...] = ()
    """The names in the release that have files for the mirror of `data`."""
    migration: MigrationWay | None = None
    """None unless it is a new release with `migrate`."""

    @classmethod
    def of(cls, app: AppConfig, source: str = "") -> AppNeeds:
        """Return the needs of `app`, whose release is in the folder `source`, if it is a new one."""
        own = tuple(own_packages(app.static, app.uploads, app.databases))
        first_data = tuple(brought_data(app, Path(source))) if source else ()
        return cls(
            app.packages,
            own,
            app.databases,
            app.random_secrets,
            app.data,
            first_data,
            app.migration if source and app.migrate else None,
        )


@dataclass(frozen=True, slots=True)
class Provisions:
    """The packages, database servers, databases and secrets that a deployment must first make for an application."""

    application: str
    lacking: packages.Lacking = field(default_factory=dict)
    new_packages: Sequence[str] = ()
    """The file names them for the first time. The nodes may have them already."""
    mirrors: Mapping[Product, NewMirror] = field(default_factory=dict)
    databases: Sequence[Database] = ()
    """Those that are new or get more, each with its module and with what it has had."""
    random_secrets: Sequence[str] = ()
    data_mirror: NewMirror | None = None
    """The mirror that a new application with `data` is. It comes and goes with the application's module."""
    first_data: Sequence[str] = ()

    @property
    def pair(self) -> dict[str, object]:
        """The keys that `data_mirror` gives the application's module."""
        new = self.data_mirror
        return {"nodes": [new.primary, new.standby], "mirror_port": new.mirror_port} if new else {}

    @property
    def new_mirrors(self) -> list[NewMirror]:
        """Those of the databases, and that of `data`."""
        return [*self.mirrors.values(), *filter(None, [self.data_mirror])]

    @property
    def addition(self) -> str:
        """The first thing that only an administrator may add, or ""."""
        names = [*self.new_packages, *(name for names in self.lacking.values() for name in names)]
        additions = [f"a database or an extension in {database.product.brand}" for database in self.databases]
        additions += ["a mirror for its data"] if self.data_mirror else []
        return next(iter([*additions, *(f"the package {name}" for name in names)]), "")

    @property
    def plan(self) -> ChangePlan:
        """The steps and risks of providing it."""
        steps, risks = [*packages.package_steps(self.lacking)], [*packages.package_risks(self.lacking)]
        for product, new in self.mirrors.items():
            text = f"Make the mirror {new.module}: {product.brand} on {new.primary}, with {new.standby} as its standby"
            steps.append(PlanStep("add-mirror", text, new.primary))
            risks += self._risks_to_installed(product, new)
        for database in self.databases:
            what = f"the database {listed(database.names)}" if database.names else "a login"
            what += f", with {listed(database.extensions)}," if database.extensions else ""
            steps.append(PlanStep("add-database", f"Give {self.application} {what} in {database.module}"))
            if database.is_adopted:
                text = f"{self.application} gets all rights on the existing database {database.names[0]}"
                risks.append(Risk("database-adopted", text))
            if database.extensions:
                risks.append(Risk("extensions-made", f"The superuser installs {listed(database.extensions)}"))
        if own := self.data_mirror:
            text = f"Run {own.module} on {own.primary}, with its data on a mirror and {own.standby} as its standby"
            steps.append(PlanStep("add-mirror", text, own.primary))
            if self.first_data:  # A developer's database may have an account with a weak password.
                text = f"Visitors get the data that your folder has in {listed(self.first_data)}"
                risks.append(Risk("data-brought", text))
        if self.random_secrets:
            steps.append(PlanStep("make-secrets", f"Give {listed(self.random_secrets)} a random value"))
        return ChangePlan(f"Provide for {self.application}", tuple(steps), tuple(risks))

    def _risks_to_installed(self, product: Product, new: NewMirror) -> Iterator[Risk]:
        """Yield the risks to a server of `product` that the nodes of `new` have already, and may use."""
        for node in () if product is Product.REDIS else (new.primary, new.standby):
            if product.server_package not in self.lacking.get(node, ()):
                fate = (
                    "restarts, with its data on the mirror"
                    if node == new.primary
                    else "stops, and its data are set aside"
                )
                yield Risk("server-taken-over", f"The {product.brand} that {node} has {fate}")


def plan_provisions(cluster: Clients, application: str, needs: AppNeeds) -> Provisions:
    """Return what the cluster lacks of the `needs` of `application`. Changes nothing, and raises FarmError."""
    modules = module_texts(cluster)
    provided = provided_databases(modules.get(application, ""))
    present = logins.secrets_of(cluster, application) if needs.databases or needs.random_secrets else {}
    databases = []
    for wanted in needs.databases:
        former = provided.get(wanted.product)
        if former and wanted.module in ("", former.module):
            server = servers.server_of(application, former, modules)
            login = logins.login_in(present, wanted)
            if not (former.covers(wanted) and login and (login.host, login.port) == (server.host, server.port)):
                databases.append(_with_former(wanted, former))
        else:
            databases.append(replace(wanted, module=_choose_module(application, wanted, modules)))
    new = [database for database in databases if database.module not in modules]
    names = [*needs.packages, *needs.own_packages, *(database.product.server_package for database in new)]
    lacking = packages.lacking_packages(cluster, list(dict.fromkeys(names)))
    mirrors: dict[Product, NewMirror] = {}
    for database in new:
        # An SQL server that is installed may have data, so its node should keep them.
        with_server = [node for node in lacking if database.product.server_package not in lacking[node]]
        ports = [mirror.mirror_port for mirror in mirrors.values()]
        mirrors[database.product] = plan_mirror(cluster, application, database.module, modules, with_server, ports)
    known_packages = module_values(modules.get(application, "")).get("packages", ())
    new_packages = [name for name in needs.packages if name not in known_packages]
    random_secrets = [name for name in needs.random_secrets if name not in present]
    data_mirror = None
    if needs.data and application not in modules:  # This node is its primary, because the first files are here.
        ports = [mirror.mirror_port for mirror in mirrors.values()]
        data_mirror = plan_mirror(cluster, application, application, modules, taken_ports=ports)
    return Provisions(
        application, lacking, new_packages, mirrors, databases, random_secrets, data_mirror, needs.first_data
    )


def plan_mirror(
    cluster: Clients,
    application: str,
    module: str,
    modules: Mapping[str, str],
    with_data: Sequence[str] = (),
    taken_ports: Sequence[int] = (),
) -> NewMirror:
    """Choose the nodes and the port for the new mirror `module` of `application`, beside `modules`. Raises Refused.

    The primary is one of the nodes `with_data` if there are any, and the standby is none of them if it can be. Apart
    from that, this node comes first, and then those with the lowest numbers.
    """
    members = [member for member in member_status(cluster)["members"] if member["role"] == Role.NODE]
    members.sort(key=lambda member: (not member["self"], member["number"]))
    nodes = [member["name"] for member in members if member["state"] not in SILENT]
    if len(nodes) < 2:
        raise findings.DATABASE_NEEDS_TWO_NODES.error(application=application, nodes=nodes or "this node")
    primary = min(nodes, key=lambda node: node not in with_data)
    standby = min((node for node in nodes if node != primary), key=lambda node: node in with_data)
    return NewMirror(module, primary, standby, servers.free_mirror_port(modules, {*taken_ports, *listening_ports()}))


def check_provisions(cluster: Clients, provisions: Provisions) -> None:
    """Raise Refused if a server that exists would refuse a database."""
    modules = module_texts(cluster)
    for database in provisions.databases:
        if database.names and database.module in modules:
            server = servers.server_of(provisions.application, database, modules)
            primary = run(servers.await_primary(cluster, server, within_s=0))
            # The package of an extension may be yet to come.
            job = DatabaseJob(
                DatabaseAction.CHECK, provisions.application, replace(database, extensions=()), server.unit
            )
            run(servers.run_job(cluster, primary, job, f"give {provisions.application} its database"))


def provide(cluster: Clients, provisions: Provisions, vip: str, consent: Consent) -> Steps[None]:
    """Make the `provisions`. `vip` is that of a new proxy, if the cluster has several. Raises FarmError."""
    name = provisions.application
    yield from packages.install_packages(cluster, {name for names in provisions.lacking.values() for name in names})
    for product, new in provisions.mirrors.items():
        modules = module_texts(cluster)
        yield from servers.make_server(
            cluster, name, product, new, _proxy_vip(cluster, name, modules, vip), modules, consent
        )
    changes = {secret: _random_value(secret) for secret in provisions.random_secrets}
    for database in provisions.databases:
        server = servers.server_of(name, database, module_texts(cluster))
        login = logins.login_in(present := logins.secrets_of(cluster, name), database) or logins.new_login(name, server)
        login = replace(login, host=server.host, port=server.port)
        yield Progress("database", f"giving {name} its database in {server.module}", values={"module": server.module})
        made = yield from logins.admit(cluster, name, database, server, login, is_known=False)
        existing = [database_name for database_name in database.names if database_name not in made]
        if existing and database.product.secret not in present:
            yield Progress("database", f"{listed(existing)} has existed already, and keeps its data", kind="remark")
        if (url := login.url(database.product)) != present.get(database.product.secret):
            changes[database.product.secret] = url
    if changes:
        yield from roll_secrets(cluster, SecretOrder(name, "", force=True), changes)
    for new in provisions.mirrors.values():
        yield from servers.await_standby(cluster, new)


def warn_of_hidden_variables(cluster: Clients, app: AppConfig) -> Steps[None]:
    """Warn if a secret of `app` takes the place of a variable of its databases, as after an adoption."""
    names = variable_names(app)
    if names and (hidden := sorted(names.intersection(patient_client(cluster).secrets(app.name).data["names"]))):
        text = f"your secret {listed(hidden)} wins over the value for the database that farmd provides"
        step = f"To use that, run `farmctl module secret {app.name} {hidden[0]} --unset`"
        yield Progress("hidden-variables", f"{text}. {step}", values={"names": hidden}, kind="warning")


def _with_former(wanted: Database, former: Database) -> Database:
    """Return `wanted` with all that `former` has, too: the release that runs, or an earlier one, uses that."""
    names = tuple(dict.fromkeys((*wanted.names, *former.names)))
    extensions = tuple(dict.fromkeys((*wanted.extensions, *former.extensions)))
    return replace(wanted, names=names, extensions=extensions, module=former.module)


def _choose_module(application: str, wanted: Database, modules: Mapping[str, str]) -> str:
    """Return the mirror for the new database `wanted`, which may be yet to make. Raises Refused."""
    product, mirrors = wanted.product, servers.servers_of(wanted.product, modules)
    if wanted.module:
        return servers.server_of(application, wanted, modules).module
    if product is Product.REDIS:
        module = f"{application}-redis"
        if module in modules and (module not in mirrors or mirrors[module].unit != f"redis-server@{application}"):
            raise APPLICATION_NAME_TAKEN.error(application=application, module=module)
        return module
    if len(mirrors) > 1:
        about = {"application": application, "product": product.brand, "key": product}
        raise findings.DATABASE_SERVER_UNCLEAR.error(**about, modules=list(mirrors))
    if not mirrors and product in (*modules, application):
        raise APPLICATION_NAME_TAKEN.error(application=application, module=product)
    return next(iter(mirrors), product.value)


def _proxy_vip(cluster: Clients, application: str, modules: Mapping[str, str], vip: str) -> str:
    texts = {**modules, **proxy_change(cluster, application, modules, vip)}.values()
    return vip or next(values["vip"][0]["address"] for values in map(module_values, texts) if "proxy" in values)


def _random_value(name: str) -> str:
    """Return a value for the secret `name`. Laravel's key must have 32 bytes, and NetBox's 50 characters."""
    return f"base64:{b64encode(secrets.token_bytes(32)).decode()}" if name == "APP_KEY" else secrets.token_hex(32)
