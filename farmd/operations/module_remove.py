# SPDX-License-Identifier: Apache-2.0
"""Stops a module, and removes it from all servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from farmd.apps.translation import application_of, module_values
from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.config.module import store
from farmd.config.module.store import previous_version
from farmd.findings.catalogue.operations import MODULE_FOLDER_MISSING, MODULE_NOT_STOPPED, REMOVAL_LACKS_QUORUM
from farmd.model.answers import MemberData
from farmd.model.cluster.nodes import SILENT
from farmd.operations.apps.modules import remove_application
from farmd.operations.change import commit, patient_client
from farmd.operations.clients import Clients
from farmd.operations.module_advice import advice_after_removal, server_with_data
from farmd.operations.module_change import (
    is_managed,
    is_primary,
    module_done,
    nodes_of,
    put_in_force,
    refuse_other_edits,
    wait_for_module,
)
from farmd.operations.operator import Operator
from farmd.operations.progress import Progress, Steps, wait
from farmd.revisions.change_lock import has_majority

_STOP_S = 60.0


def remove_module(cluster: Clients, config: Path, module: str, operator: Operator | None = None) -> Steps[None]:
    """Stop `module` and remove it from the cluster. Its files, which lie beside `config`, are set aside.

    An `operator` who is present must agree first. In a cluster that was set up by hand, only the local node is changed.
    The last step says how to run the application without farmd.
    """
    text = cluster.client().configuration().data["modules"].get(module, "") if is_managed(config) else ""
    if "compose" in module_values(text):
        from farmd.operations.compose.remove import remove_stack

        yield from remove_stack(cluster, module, text, partial(_remove, cluster, config, module, operator))
    elif "libvirt" in module_values(text):
        from farmd.operations.libvirt_guests import remove_guest

        yield from remove_guest(cluster, module, text, partial(_remove, cluster, config, module, operator))
    else:
        yield from _remove(cluster, config, module, operator)


def _remove(cluster: Clients, config: Path, module: str, operator: Operator | None) -> Steps[None]:
    """Do the work of `remove_module` that all kinds of modules share."""
    refuse_other_edits(cluster, config, module)
    client, is_cluster = cluster.client(), is_managed(config)
    preview = client.compare_configuration(module=module).data
    if not preview["difference"]:  # The module was never applied, so there is nothing to stop.
        yield from _remove_here(cluster, config, module, "")
        return
    if application_of(client.configuration().data["modules"].get(module, "")):
        refuse_without_majority(module, client.status().data["members"])
        yield from remove_application(cluster, module, operator)
        return
    if not (folder := config.absolute().parent / "modules" / module).is_dir():
        raise MODULE_FOLDER_MISSING.error(module=module, folder=folder)
    answer = client.module(module)
    data, where = answer.data, "all nodes" if is_cluster else "this node"
    if operator and operator.is_present and not operator.yes:
        operator.agree(f"This stops the application of {module} on {where}. Remove the module?")
    if is_cluster:
        refuse_removal(cluster, module)
        patient_client(cluster).compare_configuration(module=module, ask_all=True)
    before, then = _replica_status(client, module), ""
    advice_after_removal(data, before)  # Called only for its check: it raises Refused before the application stops.
    start = f"farmctl module start {module}{' --node all' if is_cluster else ''}"
    yield Progress(
        "stop", f"stopping {module} on {where}. If this command is cut short, repeat it, or go back with `{start}`"
    )
    try:
        yield from _stop_everywhere(cluster, client, module, config)
        replica, was = _replica_status(client, module), before.get("role", "")
        then = advice_after_removal(data, replica, where, was, answer.node)
        if data["mode"] == "mirror":  # Say it now: the removal deletes the record, and farmctl may be cut off.
            yield Progress(
                "data", f"after the removal, use the data on {server_with_data(data, replica, was, answer.node)}"
            )
        if not is_cluster:
            yield from _remove_here(cluster, config, module, then)
            return
        yield from commit(cluster, module=module)  # farmd moves the folder, and only if the servers agree.
    except (FarmError, KeyboardInterrupt):
        text = f"{module} was told to stop on {where}. If `farmctl status --verbose` has it, start it: {start}"
        yield Progress("stopped", text, kind="remark")
        if then:
            yield Progress("stopped", f"If that list no longer has {module}, the removal has succeeded{then}")
        raise
    yield from wait_for_module(cluster, module, is_removed=True, patient=True)
    yield module_done(_removal_message(config, module, then, "farm.toml" in preview["files"]))


def _remove_here(cluster: Clients, config: Path, module: str, then: str) -> Steps[None]:
    """Remove `module` from this node's files, and put them in force. `then` is advice that ends the message."""
    with store.undone_if_refused(config, module), store.dropping_replaced_rules(config, module) as had:
        store.remove(config, module)
        yield from put_in_force(cluster, config, _removal_message(config, module, then, had), module, is_removed=True)


def _removal_message(config: Path, module: str, then: str, had_rule: bool) -> str:
    """Return the message that `module` is removed and where its files are kept, followed by the advice `then`.

    `had_rule` adds that the module's `[[rule]]` was taken out of farm.toml.
    """
    if had_rule:
        then += "\nThe [[rule]] for its port is taken out of farm.toml, so that clients do not reach two databases"
    return f"module {module} is removed; its settings and scripts are kept in {previous_version(config, module)}{then}"


def refuse_removal(cluster: Clients, module: str) -> None:
    """Raise Refused if `module` could be stopped but not removed, or if its removal would hide the newer replica."""
    client = cluster.client()
    refuse_without_majority(module, client.status().data["members"])
    advice_after_removal(client.module(module).data, _replica_status(client, module))


def refuse_without_majority(module: str, members: Sequence[MemberData]) -> None:
    """Raise Refused if the voters among `members` that are present lack a majority.

    `farmctl module remove` would stop `module`, and then fail to remove it.
    """
    voters = {member["name"] for member in members if member["voter"]}
    away = [member["name"] for member in members if member["voter"] and member["state"] in SILENT]
    if away and not has_majority(voters, voters.difference(away)):
        raise REMOVAL_LACKS_QUORUM.error(module=module, away=away)


def _replica_status(client: Client, module: str) -> Mapping[str, Any]:
    """Return the status of the mirror of `module` on the node of `client`, or {} if it has none."""
    return next((mirror for mirror in client.mirrors().data["mirrors"] if mirror["name"] == module), {})


def _stop_everywhere(cluster: Clients, client: Client, module: str, config: Path) -> Steps[None]:
    """Tell each node to stop `module`, the primary last, and wait until it has stopped on the local node.

    `client` is the local node's. Other nodes are told only in a managed cluster, and their errors are ignored. Raises
    FarmError if the module does not stop locally.
    """
    servers = [client]
    if is_managed(config):
        servers += [cluster.on(member["name"]).client() for member in nodes_of(cluster) if not member["self"]]
    # The primary last: else another server would take the module over.
    for server in sorted(servers, key=lambda node_client: is_primary(node_client, module)):
        try:
            server.order_module(module, "stop")
        except FarmError:
            if server is client:
                raise
            # A server that is away learns of the removal when it is back.
    while not (
        yield from wait(lambda: client.module(module).data["state"] == "STOP", _STOP_S, what=f"{module} to stop")
    ):
        if not client.module(module).data.get("stopping"):  # farmd limits a stop that it is carrying out.
            raise MODULE_NOT_STOPPED.error(module=module, within_s=_STOP_S)
