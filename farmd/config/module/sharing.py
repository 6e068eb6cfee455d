# SPDX-License-Identifier: Apache-2.0
"""The `[[shared]]` tables that farmctl proposes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from farmd.config.edit import Append, edit
from farmd.config.shared_paths import SharedPath

WEB_ROOT = "/var/www"
CERTBOT_FOLDER = "/etc/letsencrypt"
CERTBOT_CHALLENGES = "challenges"
"""The directory of the HTTP-01 tokens, below certbot's own."""
SCRIPTS = "/usr/lib/farmd"
_LOCAL = (".git", ".hg", ".svn", "__pycache__")
"""Programs write there even when they only read the site, as `git status` does."""
_SETTINGS = {
    "nginx": {"/etc/nginx": "nginx -t -q"},
    "apache": {"/etc/apache2": "apache2ctl -t", "/etc/httpd": "httpd -t"},
    # As its user: root would create its logs, and could read a key that Caddy cannot.
    "caddy": {"/etc/caddy": "runuser -u caddy -- caddy validate --config /etc/caddy/Caddyfile"},
}
"""By ready module: where distributions keep its settings, and the command that validates them."""
WEB_SERVERS = tuple(_SETTINGS)
_RELOADS = {
    "nginx": f"{SCRIPTS}/reload-nginx",
    "apache": "systemctl try-reload-or-restart",
    "caddy": "systemctl try-reload-or-restart",
}
"""What reloads a unit. It succeeds on a node where the unit is stopped."""


def proposed(ready: str, unit: str, site_reloads: Sequence[str], roots: Sequence[str] = ()) -> list[SharedPath]:
    """What `ready`, one of `WEB_SERVERS`, may share, if these directories exist. `roots` are those of its sites."""
    reload = f"{_RELOADS[ready]} {unit}"
    settings = [SharedPath(path, _LOCAL, validate=check, reload=reload) for path, check in _SETTINGS[ready].items()]
    return settings + [SharedPath(root, _LOCAL, reload=" && ".join(site_reloads)) for root in (WEB_ROOT, *roots)]


def certbot_module(timer: str, others: Sequence[SharedPath]) -> str:
    """The module.toml for certbot. Whatever reads its settings from `others` may use the certificates."""
    others = [one for one in others if not one.nodes and one.path != WEB_ROOT]
    validate = " && ".join(dict.fromkeys(one.validate for one in others if one.validate))
    reload = " && ".join(dict.fromkeys(one.reload for one in others if one.reload))
    shared = SharedPath(CERTBOT_FOLDER, validate=validate, reload=reload, auto=True, certbot=True)
    head = f'# certbot renews on one node at a time\nmode = "light"\nservices = ["{timer}"]\n'
    return with_shared(head, [shared])


def with_shared(text: str, shared: Iterable[SharedPath]) -> str:
    """Return the module.toml `text` with a table for each path, without what is the default."""
    from farmd.config.farm.schema import SharedTable  # Needs pydantic, which farmctl loads only if it must.
    from farmd.config.keys import written_keys

    additions = [Append(("shared",), written_keys(SharedTable, path)) for path in shared]
    return edit(text, *additions, file="module.toml")
