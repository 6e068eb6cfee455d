# SPDX-License-Identifier: Apache-2.0
"""The table of all changes. farmctl, the API and the console make no other.

A change has a plan, gets consent, and runs. It runs in one of three places:

- **In farmd, at once.** Its route is a `ChangeRoute`, whose handler returns the plan and the run.
- **As planned work**, in a unit of its own: an `OperationKind`, which `POST /v1/operations` begins.
- **In farmctl**, because it works on this machine's files, also without farmd. It calls `Clients.agree` first.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple
from urllib.parse import quote

OPERATIONS = "/v1/operations"


class KnownChange(NamedTuple):
    """A row of the table."""

    commands: tuple[str, ...]
    """The commands of farmctl that ask for it."""
    method: str = ""
    path: str = ""
    """Its route. Empty for a change that runs in farmctl."""
    kind: str = ""
    """The kind of its operation, if it is planned work."""
    fixed: Mapping[str, str] = MappingProxyType({})
    """Parts of the path that are the same in each request."""

    def request(self, order: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return the path and the body that ask for the change. `order` has the path's parts and the body's fields.

        Raises KeyError if a part of the path is missing.
        """
        if self.kind:
            return self.path, {"kind": self.kind, "order": dict(order)}
        values = {**order, **self.fixed}
        path = self.path.format_map({name: quote(str(value), safe="") for name, value in values.items()})
        return path, {name: value for name, value in values.items() if f"{{{name}}}" not in self.path}


def plan_path(path: str) -> str:
    """Return the path at which the request for the change at `path` gets only its plan."""
    return path.replace("/v1/", "/v1/plans/", 1)


def _at_once(route: str, *commands: str, **fixed: str) -> KnownChange:
    method, path = route.split()
    return KnownChange(commands, method, path, fixed=fixed)


def _planned(kind: str, *commands: str) -> KnownChange:
    return KnownChange(commands, "POST", OPERATIONS, kind)


def _in_farmctl(*commands: str) -> KnownChange:
    return KnownChange(commands)


_MODULE = "POST /v1/modules/{module}/{verb}"
_MIRROR = "POST /v1/mirrors/{name}/{verb}"

CHANGES = {
    # Nodes
    "drain": _at_once("POST /v1/members/{member}/drain", "drain"),
    "undrain": _at_once("POST /v1/members/{member}/undrain", "undrain"),
    "weight": _at_once("POST /v1/members/{member}/weight", "node weight"),
    "leave": _at_once("POST /v1/leave", "node leave"),
    "reload": _at_once("POST /v1/reload", "node reload"),
    "invite": _at_once("POST /v1/invitations", "invite"),
    "block": _at_once("POST /v1/blocks", "block"),
    # A module on one node
    "start": _at_once(_MODULE, "module start", verb="start"),
    "stop": _at_once(_MODULE, "module stop", verb="stop"),
    "stop-force": _at_once(_MODULE, "module stop", verb="forcestop"),
    "restart": _at_once(_MODULE, "module restart", verb="restart"),
    "restart-full": _at_once(_MODULE, "module restart", verb="stopstart"),
    "pause": _at_once(_MODULE, "module pause", verb="pause"),
    "resume": _at_once(_MODULE, "module resume", verb="resume"),
    "boot-auto": _at_once(_MODULE, "module boot", verb="boot-auto"),
    "boot-on": _at_once(_MODULE, "module boot", verb="boot-on"),
    "boot-off": _at_once(_MODULE, "module boot", verb="boot-off"),
    "switchover": _at_once(_MODULE, "switchover", verb="switchover"),
    "promote": _at_once(_MODULE, "node promote", verb="promote"),
    "drill": _at_once("POST /v1/drills/{module}", "module drill"),
    "backup": _at_once("POST /v1/modules/{module}/backup", "module backup"),
    "confirm-deletion": _at_once("POST /v1/upload-folders/confirm", "module confirm"),
    "undelete": _planned("undelete", "module undelete"),
    "recover": _in_farmctl("recover"),
    # A module on all nodes
    "start-all": _at_once("POST /v1/cluster/modules/{module}/start", "module start"),
    "stop-all": _at_once("POST /v1/cluster/modules/{module}/stop", "module stop"),
    "maintenance": _at_once("POST /v1/cluster/modules/{module}/maintenance", "module maintenance"),
    # Mirrors
    "mirror-start": _at_once(_MIRROR, "mirror start", verb="start"),
    "mirror-stop": _at_once(_MIRROR, "mirror stop", verb="stop"),
    "mirror-remove": _at_once(_MIRROR, "mirror remove", verb="remove"),
    "mirror-demote": _at_once(_MIRROR, "mirror demote", verb="demote"),
    "mirror-resync": _at_once(_MIRROR, "mirror resync", verb="resync"),
    "mirror-verify": _at_once(_MIRROR, "mirror verify", verb="verify"),
    "mirror-switchover": _at_once(_MIRROR, "switchover", verb="switchover"),
    "mirror-promote": _at_once(_MIRROR, "node promote", verb="promote"),
    "mirror-create": _at_once("POST /v1/mirrors", "mirror create"),
    "mirror-cover": _in_farmctl("mirror cover"),
    # Settings, accounts and files
    "configure": _at_once(
        "POST /v1/configuration",
        *("apply", "rollback", "module edit", "cluster confirm", "cluster tiebreaker", "cluster metrics"),
    ),
    "notify-test": _at_once("POST /v1/stories/test", "debug notify"),
    "certificate": _at_once("POST /v1/certificate", "cluster certificate"),
    "host-certificate": _at_once("POST /v1/host-certificates", "cluster certificate"),
    "set-user": _at_once("PUT /v1/users/{user}", "user add", "user password", "user role", "user token"),
    "remove-user": _at_once("DELETE /v1/users/{user}", "user remove"),
    "sync": _at_once("POST /v1/sync", "sync publish", "sync discard", "rollback"),
    # The console's plans for the night. The plan of the first is that of the change in its order
    "schedule": _at_once("POST /v1/planned"),
    "unschedule": _at_once("DELETE /v1/planned/{command}"),
    # Planned work
    "deploy": _planned("deploy", "deploy", "rollback"),
    "deploy-application": _planned("application", "deploy", "rollback"),
    "deploy-stack": _planned("compose", "deploy", "rollback"),
    "apply-folder": _planned("apply", "apply"),
    "patch": _planned("patch", "patch"),
    "upgrade": _planned("upgrade", "upgrade"),
    "upgrade-uploaded": _at_once("POST /v1/upgrade"),
    "remove-node": _planned("remove", "node remove"),
    "remove-module": _planned("remove-module", "module remove"),
    "replace-node": _planned("replace", "node replace"),
    "rekey": _planned("rekey", "cluster rekey"),
    "restart-all": _planned("restart", "module restart"),
    "roll": _planned("roll", "module roll"),
    "restore": _planned("restore", "module restore"),
    "restore-database": _planned("restore-database", "module restore"),
    "import": _planned("import", "module import"),
    "password": _planned("password", "module password"),
    "secret": _planned("secret", "module secret"),
    "new-standby": _planned("new-standby"),  # farmd begins it by itself.
    # This machine
    "add-module": _in_farmctl("module add"),  # It reads the person's files. Those go to farmd as "configure".
    "change-module": _in_farmctl("module change"),
    "init": _in_farmctl("init"),
    "join": _in_farmctl("join"),
    "back-up-cluster": _in_farmctl("cluster backup"),
    "restore-cluster": _in_farmctl("cluster restore"),
    "install": _in_farmctl("node install"),
    "uninstall": _in_farmctl("node uninstall"),
    "open-firewall": _in_farmctl("node firewall"),
    "certbot": _in_farmctl("cluster certbot"),
    "take-over": _in_farmctl("import take-over"),
    "rehearse": _in_farmctl("import rehearse"),
}
"""By name."""

CHANGING_COMMANDS = frozenset(command for change in CHANGES.values() for command in change.commands)
"""These commands of farmctl take `--dry-run`, `--yes` and `--accept`."""
