# SPDX-License-Identifier: Apache-2.0
"""The `[[shared]]` tables that farmctl proposes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from farmd.config.edit import Append, edit
from farmd.config.shared_paths import SharedPath

_SETTINGS = {
    "nginx": {"/etc/nginx": "nginx -t -q"},
    "apache": {"/etc/apache2": "apache2ctl -t", "/etc/httpd": "httpd -t"},
}
"""By ready module: where distributions keep its settings, and the command that validates them."""
_RELOADS = {"nginx": "/usr/lib/farmd/reload-nginx", "apache": "systemctl try-reload-or-restart"}
"""What reloads a unit. It succeeds on a node where the unit is stopped."""


def proposed(ready: str, unit: str) -> list[SharedPath]:
    """What the ready module `ready` may share, if these directories exist."""
    if ready not in _SETTINGS:
        return []
    reload = f"{_RELOADS[ready]} {unit}"
    settings = [SharedPath(path, validate=check, reload=reload) for path, check in _SETTINGS[ready].items()]
    return [*settings, SharedPath("/var/www")]


def certbot_module(timer: str, others: Sequence[SharedPath]) -> str:
    """The module.toml for certbot. Whatever is validated and reloaded for `others` may use its certificates."""
    validate = " && ".join(dict.fromkeys(one.validate for one in others if one.validate and not one.nodes))
    reload = " && ".join(dict.fromkeys(one.reload for one in others if one.reload and not one.nodes))
    shared = SharedPath("/etc/letsencrypt", validate=validate, reload=reload, auto=True, certbot=True)
    head = f'# certbot renews on one node at a time\nmode = "light"\nservices = ["{timer}"]\n'
    return with_shared(head, [shared])


def with_shared(text: str, shared: Iterable[SharedPath]) -> str:
    """Return the module.toml `text` with a table for each path, without what is the default."""
    usual = _keys(SharedPath(""))
    added = ({key: value for key, value in _keys(one).items() if value != usual[key]} for one in shared)
    return edit(text, *(Append(("shared",), table) for table in added), file="module.toml")


def _keys(one: SharedPath) -> dict[str, object]:
    commands = {"validate_command": one.validate, "reload_command": one.reload}
    return {
        "path": one.path,
        "exclude": one.exclude,
        **commands,
        "auto": one.auto,
        "keep": one.keep,
        "certbot": one.certbot,
    }
