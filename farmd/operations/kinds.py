# SPDX-License-Identifier: Apache-2.0
"""The table of all kinds of planned operations. A new one needs a line here, its own file, and its command."""

from __future__ import annotations

from importlib import import_module
from typing import Any, cast

from farmd.findings.catalogue.runner import BAD_OPERATION
from farmd.operations.runner import OperationKind

KINDS = {
    "application": "farmd.operations.apps.deploy",
    "apply": "farmd.operations.apply_folder",
    "compose": "farmd.operations.compose.deploy",
    "deploy": "farmd.operations.deploy",
    "new-standby": "farmd.operations.new_standby",
    "patch": "farmd.operations.patch",
    "rekey": "farmd.operations.members:REKEY",
    "remove": "farmd.operations.members:REMOVE",
    "remove-module": "farmd.operations.module_remove",
    "replace": "farmd.operations.members:REPLACE",
    "restart": "farmd.operations.module_roll:RESTART",
    "restore": "farmd.operations.restore.module",
    "roll": "farmd.operations.module_roll:ROLL",
    "secret": "farmd.operations.secret_change",
    "undelete": "farmd.operations.undelete",
    "upgrade": "farmd.operations.upgrade",
}
"""By the name in records: the module, and the name of its `OperationKind` unless that is `KIND`."""


def load_kind(name: str) -> OperationKind[Any, Any]:
    """Import and return the kind of operation called `name`. Raises BadRequest if there is none."""
    if name not in KINDS:
        raise BAD_OPERATION.error(cause=f"its kind {name!r} is none of {', '.join(KINDS)}")
    module, _, attribute = KINDS[name].partition(":")
    return cast("OperationKind[Any, Any]", getattr(import_module(module), attribute or "KIND"))
