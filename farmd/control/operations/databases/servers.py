# SPDX-License-Identifier: Apache-2.0
"""Finds the mirror that has an application's database, has its primary do a job, and makes a new mirror."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import provisions as findings
from farmd.base.findings.consent import require_consent
from farmd.config.edit import Set, edit
from farmd.config.module.values import MIRROR_PORT
from farmd.config.toml_text import inline
from farmd.control.operations.apps.modules import change_modules
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.add_plan import set_aside
from farmd.control.operations.progress import UNREACHED, Progress, Steps, wait
from farmd.control.operations.restore.pair import pair_states
from farmd.control.operations.tasks import run_on
from farmd.model.databases import Database, Login, Product
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import at_port
from farmd.model.plans import ChangePlan, Consent
from farmd.model.tasks import DATABASE_TASK
from farmd.modules.apps.translation import module_values
from farmd.modules.databases.job import REDIS_FOLDERS, DatabaseAction, DatabaseJob
from farmd.modules.templates import catalogue

_SERVE_S = 120.0
_JOB_S = 24 * 3600.0
_POLL_S = 0.3
_FIRST_REDIS_PORT = 6380
"""The usual one stays free for a Redis of the administrator's."""
_REDIS_MODULE = """\
# The Redis of the application {application}
mode = "mirror"
nodes = {nodes}
directories = ["{folder}"]
mirror_port = {mirror_port}
services = ["{unit}"]
allow_from = []
ack = "barrier"
trial = "auto"

[[vip]]
address = "{vip}"

[[rule]]
port = {port}

[[check]]
tcp = "{place}"
speaks = "redis"

[settings."{unit}"]
ExecStart = "/usr/bin/redis-server {folder}/redis.conf --supervised systemd --daemonize no"
ReadWritePaths = "{folder}"
"""


@dataclass(frozen=True, slots=True)
class DatabaseServer:
    """A mirror module that runs a database server."""

    module: str
    unit: str
    nodes: tuple[str, ...]
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class NewMirror:
    """A mirror that a deployment will make."""

    module: str
    primary: str
    standby: str
    mirror_port: int


def servers_of(product: Product, modules: Mapping[str, str]) -> dict[str, DatabaseServer]:
    """Return the mirrors of `product` that have a port at a VIP. `modules` has the cluster's module.toml files."""
    servers = {}
    for name, text in modules.items():
        values = module_values(text)
        if values.get("mode") == "mirror" and values.get("vip") and values.get("rule"):
            rule = values["rule"][0]
            host, port = rule.get("vip", values["vip"][0]["address"]), int(str(rule["port"]).partition("-")[0])
            for unit in values.get("services", ()):
                if any(entry.name == product for entry in catalogue.entries_for(unit)):
                    servers[name] = DatabaseServer(name, unit, tuple(values.get("nodes", ())), host, port)
    return servers


def server_of(application: str, database: Database, modules: Mapping[str, str]) -> DatabaseServer:
    """Return the server that `database` of `application` names. Raises Refused if the cluster lacks it."""
    if (server := servers_of(database.product, modules).get(database.module)) is None:
        about = {"application": application, "module": database.module, "product": database.product.brand}
        raise findings.DATABASE_SERVER_UNKNOWN.error(**about)
    return server


def await_primary(cluster: Clients, server: DatabaseServer, within_s: float = _SERVE_S) -> Steps[str]:
    """Return the node on which `server` serves. Raises FarmError if there is none `within_s`."""
    primary = ""

    def serves() -> bool:
        nonlocal primary
        nodes = server.nodes or [member["name"] for member in cluster.client().status().data["members"]]
        states = pair_states(cluster, server.module, nodes).items()
        primary = next((node for node, state in states if state.is_primary and state.module["serving"]), "")
        return bool(primary)

    if not (yield from wait(serves, within_s, what=f"{server.module} to serve", every_s=_POLL_S, ignores=UNREACHED)):
        raise findings.DATABASE_SERVER_DOWN.error(module=server.module)
    return primary


def run_job(cluster: Clients, node: str, job: DatabaseJob, what: str) -> Steps[Mapping[str, Any]]:
    """Have `node` do `job`, and return its result. `what` is the work as a verb. Raises FarmError."""
    try:
        return (yield from run_on(cluster, [node], DATABASE_TASK, job, what=what, within_s=_JOB_S))[node]
    except KeyboardInterrupt:
        if job.action in (DatabaseAction.LOAD, DatabaseAction.LOAD_BACKUP):  # These may take hours, and change nothing.
            with suppress(FarmError):
                cluster.on(node).client().end_task(DATABASE_TASK)
        raise


def on_primary(cluster: Clients, server: DatabaseServer, job: DatabaseJob, what: str) -> Steps[Mapping[str, Any]]:
    """Do as `run_job`, on the node where `server` serves."""
    primary = yield from await_primary(cluster, server)
    return (yield from run_job(cluster, primary, replace(job, unit=server.unit), what))


def make_server(
    cluster: Clients,
    application: str,
    product: Product,
    new: NewMirror,
    vip: str,
    modules: Mapping[str, str],
    consent: Consent,
) -> Steps[None]:
    """Make the mirror `new` of `product` at `vip`, beside `modules`. Both nodes have its package. Raises FarmError."""
    text = f"making the mirror {new.module}: {product.brand} on {new.primary}, with {new.standby} as its standby"
    yield Progress("mirror", text, new.primary, {"module": new.module})
    job = DatabaseJob(DatabaseAction.BEGIN, application, Database(product))
    primary = patient_client(cluster.on(new.primary))
    if product is Product.REDIS:
        port = _free_redis_port(modules)
        yield from run_job(cluster, new.primary, replace(job, login=Login(vip, port, "", "")), "set Redis up")
        folder = f"{REDIS_FOLDERS}/{application}"
        loses = primary.examine_mirror([folder], new.standby, new.mirror_port).data["loses"]
        text = _REDIS_MODULE.format(
            application=application,
            nodes=inline(sorted((new.primary, new.standby))),
            folder=folder,
            mirror_port=new.mirror_port,
            unit=f"redis-server@{application}",
            vip=vip,
            port=port,
            place=at_port(vip, port),
        )
        text = _with_differing_ids(cluster, text, "redis", (new.primary, new.standby))
    else:
        options = (yield from run_job(cluster, new.primary, job, f"start {product.brand}"))["options"]
        plan = primary.plan_module(product, ReadyOptions(vip, other=new.standby)).data
        text, loses = plan["text"], plan.get("loses", "")
        for unit, settings in module_values(text).get("settings", {}).items() if options else ():
            text = edit(
                text, Set(("settings", unit, "Environment"), inline(" ".join([settings["Environment"], *options])))
            )
    require_consent(ChangePlan(f"Make the mirror {new.module}", (), tuple(set_aside(new.standby, loses))), consent)
    text = edit(text, Set(("packages",), [product.server_package]))
    yield from change_modules(cluster, {new.module: text}, data_of=new.module, data_on=new.primary)


def await_standby(cluster: Clients, new: NewMirror) -> Steps[None]:
    """Wait until the standby of `new` has the data, so that the first write is on both. A timeout is a warning."""
    is_in_sync = partial(_is_in_sync, cluster, new.module, new.standby)
    if not (yield from wait(is_in_sync, _SERVE_S, what=f"the standby of {new.module}", every_s=_POLL_S)):
        text = f"{new.standby} does not have the data of {new.module} yet: see `farmctl status {new.module}`"
        yield Progress("standby", text, new.standby, kind="warning")


def free_mirror_port(modules: Mapping[str, str], taken: Collection[int] = ()) -> int:
    """Return the first port that is not `taken`, and belongs to no mirror among `modules`."""
    mirrors = [values for values in map(module_values, modules.values()) if values.get("mode") == "mirror"]
    ports = {*taken, *(values.get("mirror_port", MIRROR_PORT) for values in mirrors)}
    return next(port for port in count(MIRROR_PORT) if port not in ports)


def _is_in_sync(cluster: Clients, module: str, standby: str) -> bool:
    return any(state.mirror.get("in_sync") for state in pair_states(cluster, module, [standby]).values())


def _free_redis_port(modules: Mapping[str, str]) -> int:
    taken = {rule.get("port") for text in modules.values() for rule in module_values(text).get("rule", ())}
    return next(port for port in count(_FIRST_REDIS_PORT) if port not in taken)


def _with_differing_ids(cluster: Clients, text: str, owner: str, nodes: tuple[str, str]) -> str:
    """Return the module.toml `text` with the numbers of the user and group `owner` on `nodes`, if they differ."""
    answers = [cluster.on(node).client().owner_ids([owner], [owner]).data for node in nodes]
    for key, kind in (("user_ids", "users"), ("group_ids", "groups")):
        if len(numbers := sorted({number for ids in answers for number in ids[kind].values()})) > 1:
            text = edit(text, Set((key,), {owner: numbers}))
    return text
