# SPDX-License-Identifier: Apache-2.0
"""The `[[shared]]` tables that farmctl proposes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from farmd.config.edit import Append, edit
from farmd.config.shared_paths import SharedPath

WEB_ROOT = "/var/www"
CERTBOT_PACKAGE = "certbot"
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
"""By template: the folders in which distributions keep the web server's settings, each with its validation command."""
WEB_SERVERS = tuple(_SETTINGS)
_RELOADS = {
    "nginx": f"{SCRIPTS}/reload-nginx",
    "apache": "systemctl try-reload-or-restart",
    "caddy": "systemctl try-reload-or-restart",
}
"""By template: the command that reloads a unit. It succeeds on a node where the unit is stopped."""


def proposed_shared_paths(
    ready: str, unit: str, site_reloads: Sequence[str], roots: Sequence[str] = ()
) -> list[SharedPath]:
    """Return candidate shared paths for the web server template `ready`: its settings, /var/www and the sites' `roots`.

    The directories need not exist. A change of settings reloads `unit`, and a change of a site runs `site_reloads`.
    """
    reload = f"{_RELOADS[ready]} {unit}"
    settings = [SharedPath(path, _LOCAL, validate=check, reload=reload) for path, check in _SETTINGS[ready].items()]
    return settings + [SharedPath(root, _LOCAL, reload=" && ".join(site_reloads)) for root in (WEB_ROOT, *roots)]


def certbot_module(timer: str, others: Sequence[SharedPath]) -> str:
    """Return the text of a module.toml that runs certbot's systemd `timer` on one node, and shares /etc/letsencrypt.

    That path gets the validate and reload commands of the shared paths `others`, whose programs may use the
    certificates. /var/www and paths that only some nodes have are left out.
    """
    others = [shared_path for shared_path in others if not shared_path.nodes and shared_path.path != WEB_ROOT]
    validate = " && ".join(dict.fromkeys(shared_path.validate for shared_path in others if shared_path.validate))
    reload = " && ".join(dict.fromkeys(shared_path.reload for shared_path in others if shared_path.reload))
    shared = SharedPath(CERTBOT_FOLDER, validate=validate, reload=reload, auto=True, certbot=True)
    head = f'# certbot renews on one node at a time\nmode = "light"\nservices = ["{timer}"]\n'
    head += f'packages = ["{CERTBOT_PACKAGE}"]\n'
    return with_shared(head, [shared])


def with_shared(text: str, shared: Iterable[SharedPath]) -> str:
    """Return the module.toml `text` with a `[[shared]]` table appended for each of `shared`, omitting defaults."""
    from farmd.config.farm.schema import SharedTable  # Needs pydantic, which farmctl loads only if it must.
    from farmd.config.keys import written_keys

    additions = [Append(("shared",), written_keys(SharedTable, path)) for path in shared]
    return edit(text, *additions, file="module.toml")
