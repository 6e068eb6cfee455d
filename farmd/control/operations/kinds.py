# SPDX-License-Identifier: Apache-2.0
"""The table of all kinds of planned operations. A new one needs a line here, its own file, and its command."""

from __future__ import annotations

from importlib import import_module
from typing import Any, cast

from farmd.base.findings.catalogue.runner import BAD_OPERATION
from farmd.control.operations.runner import OperationKind

KINDS = {
    "application": "farmd.control.operations.apps.deploy",
    "apply": "farmd.control.operations.apply.apply_folder",
    "compose": "farmd.control.operations.compose.deploy",
    "deploy": "farmd.control.operations.deploying.deploy",
    "import": "farmd.control.operations.databases.replacing:IMPORT",
    "new-standby": "farmd.control.operations.module_changes.new_standby",
    "password": "farmd.control.operations.databases.password",
    "patch": "farmd.control.operations.nodes.patch",
    "rekey": "farmd.control.operations.nodes.members:REKEY",
    "remove": "farmd.control.operations.nodes.members:REMOVE",
    "remove-module": "farmd.control.operations.module_changes.module_remove",
    "replace": "farmd.control.operations.nodes.members:REPLACE",
    "restart": "farmd.control.operations.module_changes.module_roll:RESTART",
    "restore": "farmd.control.operations.restore.module",
    "restore-database": "farmd.control.operations.databases.replacing:RESTORE",
    "roll": "farmd.control.operations.module_changes.module_roll:ROLL",
    "secret": "farmd.control.operations.deploying.secret_change",
    "undelete": "farmd.control.operations.deleted_uploads.undelete",
    "upgrade": "farmd.control.operations.nodes.upgrade",
}
"""By the name in records: the module, and the name of its `OperationKind` unless that is `KIND`."""


def load_kind(name: str) -> OperationKind[Any, Any]:
    """Import and return the kind of operation called `name`. Raises BadRequest if there is none."""
    if name not in KINDS:
        raise BAD_OPERATION.error(cause=f"its kind {name!r} is none of {', '.join(KINDS)}")
    module, _, attribute = KINDS[name].partition(":")
    return cast("OperationKind[Any, Any]", getattr(import_module(module), attribute or "KIND"))
