# SPDX-License-Identifier: Apache-2.0
"""The steps that all changes of a module share: refusing other edits, and putting this node's files in force."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from farmd.base.envelope import envelope
from farmd.base.errors import ConfigError, DaemonUnreachable, FarmError, file_of
from farmd.base.findings.catalogue.operations import MODULE_DID_NOT_START
from farmd.base.findings.catalogue.revisions import CHANGE_NOT_TAKEN, OTHER_EDITS
from farmd.base.findings.finding import parts_of, reworded
from farmd.client import Client
from farmd.control.operations import clock
from farmd.control.operations.change import commit
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_condition import condition, start_failure
from farmd.control.operations.progress import Progress, Steps, wait
from farmd.model.answers import MemberData, ModuleData
from farmd.model.cluster.nodes import Role

_RETURN_S = 20.0
_PRIMARY_S = 60.0
_FIRST_S = 0.1
"""The pause before the first poll: until farmd restarts for a change, it still answers with the old modules."""


def put_in_force(
    cluster: Clients,
    config: Path,
    text: str,
    name: str,
    *,
    is_removed: bool = False,
    data_here: bool = False,
    is_edit: bool = False,
) -> Steps[None]:
    """Put this node's configuration files in force, wait for the module `name` locally, and report `text`.

    In a managed cluster all servers get the files. `is_removed`: wait until the module is gone.
    `data_here`: if the module's mirror is new, this server's data become its first content.
    `is_edit`: also show the difference, with its warnings.
    """
    others = [] if is_managed(config) else [member["name"] for member in nodes_of(cluster) if not member["self"]]
    try:
        if is_managed(config):
            first = {"data_of": name, "data_on": cluster.client().configuration().node} if data_here else {}
            yield from commit(cluster, shows_difference=is_edit, **first)
        else:
            cluster.client().reload()
    except DaemonUnreachable as error:
        cause = f"its files are changed, but farmd does not run and cannot use them ({error.cause})"
        raise reworded(error, subject=f"module {name}", cause=cause) from None
    except FarmError as error:
        if error.code != FarmError.code:
            raise
        # A plain FarmError, as from a full disk, means that no server has taken the change. So report a refusal.
        raise CHANGE_NOT_TAKEN.error(**parts_of(error)) from None
    if data_here:
        yield from wait(lambda: is_primary(cluster.client(), name), _PRIMARY_S)
    data = yield from wait_for_module(cluster, name, is_removed=is_removed, patient=not others)
    yield Progress("in-force", text, values={"module": name}, kind="result")
    state = ""
    if others:
        state = f"Now run the same command on {', '.join(others)}: the change comes into force when all nodes have it"
    elif data is not None:
        require_started(data)
        state = condition(data)
    yield module_done(state, data)


def require_started(module: ModuleData) -> None:
    """Raise FarmError if the module's application has failed to start."""
    if cause := start_failure(module):
        raise MODULE_DID_NOT_START.error(module=module["name"], cause=cause)


def module_done(text: str, module: ModuleData | None = None) -> Progress:
    """Return the final `Progress` step of a module's change, with `module` as its JSON answer."""
    answer = envelope("ModuleList", {"modules": [module] if module else []})
    return Progress("done", text, outcome="done", kind="result", answer=answer)


def wait_for_module(cluster: Clients, name: str, *, is_removed: bool, patient: bool) -> Steps[ModuleData | None]:
    """Wait until farmd lists module `name`, or with `is_removed` no longer does. A timeout is no error.

    With `patient`, also wait until the module is ready, has failed, or waits for something. Returns the module's status
    as last seen, or None if it is not listed.
    """
    client = cluster.client()
    data: ModuleData | None = None

    def is_settled() -> bool:
        """Fetch the module's status, and return whether it has reached the awaited state."""
        nonlocal data
        data = next((module for module in client.modules().data["modules"] if module["name"] == name), None)
        if is_removed:  # Wait for the mirror's removal, too: only then are its directories ordinary ones again.
            return data is None and all(mirror["name"] != name for mirror in client.mirrors().data["mirrors"])
        if data is None:
            return False
        waits = data["waits_for"] and data["mode"] != "light"  # In mode light the nodes soon choose who runs it.
        return bool(not patient or data["readiness"] == "Ready" or data["trouble"] or waits)

    clock.sleep(_FIRST_S)
    yield from wait(is_settled, _RETURN_S)
    return data


def has_mirror(folder: Path) -> bool:
    """Return whether `folder` holds a valid module of mode `mirror`."""
    from farmd.config.module.folder import load_any

    try:
        return load_any(folder).pair is not None
    except (FarmError, OSError):
        return False


def is_primary(client: Client, module: str) -> bool:
    """Return whether the node of `client` says that it is the primary of `module`; False if it does not answer."""
    try:
        return client.module(module).data["state"] in ("PRIM", "ALONE")
    except FarmError:
        return False


def refuse_other_edits(cluster: Clients, config: Path, module: str) -> None:
    """Raise Refused if a file outside of `module` has an edit that is not applied.

    All files of this server come into force together, so a change of the module would apply that edit, too.
    """
    if not is_managed(config):
        return
    try:
        edits = cluster.client().compare_configuration().data["files"]
    except FarmError as error:
        if error.code != ConfigError.code or _is_elsewhere(Path(file_of(error.subject)), config, module):
            raise  # `remove` would stop the module on all servers, and only then be refused.
        return  # The error may be in this module, which the caller is about to replace or remove.
    if others := [file for file in edits if not file.startswith(f"modules/{module}/")]:
        raise OTHER_EDITS.error(files=others)


def _is_elsewhere(file: Path, config: Path, module: str) -> bool:
    """Return whether `file` is farm.toml (named like `config`), or belongs to another module than `module`."""
    names = [name for folder, name in pairwise(file.parts) if folder == "modules"]
    return file.name == config.name or bool(names and module not in names)


def is_managed(config: Path) -> bool:
    """Return whether the cluster's nodes take commands from each other, as they do after `farmctl init`.

    The sign is the cluster's certificate authority beside `config`, the path of farm.toml.
    """
    from farmd.control.revisions.files import AUTHORITY

    return (config.parent / AUTHORITY).exists()


def nodes_of(cluster: Clients) -> list[MemberData]:
    """Return all members except witnesses, whether they are up or not; [] if farmd cannot say."""
    try:
        return [member for member in cluster.client().status().data["members"] if member["role"] == Role.NODE]
    except FarmError:
        return []
