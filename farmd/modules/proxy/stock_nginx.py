# SPDX-License-Identifier: Apache-2.0
"""Recognises the nginx that its package has started on port 80, and that serves only the package's welcome page."""

from __future__ import annotations

from pathlib import Path

from farmd.base import programs
from farmd.config.farm.values import FarmConfig

NGINX_UNIT = "nginx"
_ASK_S = 30.0
_FOLDERS = ("/etc/nginx/conf.d", "/etc/nginx/sites-enabled", "/var/www/html", "/etc/systemd/system/nginx.service.d")
"""Where a site of somebody's own would have files."""
_STOCK_LINK = Path("/etc/nginx/sites-enabled/default")
_STOCK_SITE = Path("/etc/nginx/sites-available/default")
_STOCK_PAGE = Path("/var/www/html/index.nginx-debian.html")
_OWN_UNIT = Path("/etc/systemd/system/nginx.service")


def is_stock_nginx(config: FarmConfig) -> bool:
    """Return whether the unit nginx is as Debian's package has left it: no module's, and without a site or a page.

    Returns False at any doubt, and in other distributions, whose packages start no server. Blocks.
    """
    units = {unit.removesuffix(".service") for module in config.modules for unit in module.units}
    if NGINX_UNIT in units or _OWN_UNIT.exists():
        return False
    try:
        paths = {path for folder in map(Path, _FOLDERS) if folder.exists() for path in folder.iterdir()}
        if paths - {_STOCK_PAGE} != {_STOCK_LINK} or _STOCK_LINK.resolve() != _STOCK_SITE:
            return False
        # Without that option, dpkg would make root its group, which farmd may not do.
        changes = programs.run(["dpkg", "--force-not-root", "--verify", "nginx-common"], _ASK_S).checked()
    except OSError:
        return False
    return " /etc/nginx/" not in changes  # Some images lack the package's manuals.
