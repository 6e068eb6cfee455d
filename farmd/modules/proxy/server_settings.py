# SPDX-License-Identifier: Apache-2.0
"""The file by which nginx or Apache takes a client's address from the nodes' proxies, and from nobody else. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from farmd.config.shared_paths import PROXY_SETTINGS_FILE
from farmd.config.webserver.outline import WebOutline

_HEAD = "# farmd writes this file while its proxy stands before this server, and removes it with the proxy.\n"
_USUAL_FOLDERS = ("conf.d", "conf-enabled")
_UNFORGEABLE_SOURCES = ("x-real-ip", "x-forwarded-for", "proxy_protocol")
"""The proxy overwrites both headers, and the last is no header."""
_APACHE = """\
<IfModule !remoteip_module>
    LoadModule remoteip_module {modules}/mod_remoteip.so
</IfModule>
RemoteIPHeader {header}
RemoteIPInternalProxy {addresses}
<IfModule setenvif_module>
    SetEnvIfExpr "%{{CONN_REMOTE_ADDR}} in {{{quoted}}} && req_novary('X-Forwarded-Proto') == 'https'" HTTPS=on
</IfModule>
"""


def settings_path(outline: WebOutline) -> Path | None:
    """Return a path for farmd's settings file that the web server includes for all sites, or None if there is none."""
    folders = []
    for pattern in map(Path, outline.common_includes):
        if fnmatchcase(PROXY_SETTINGS_FILE, pattern.name) and not set(str(pattern.parent)) & set("*?["):
            folders.append(pattern.parent)
    folders.sort(key=lambda folder: folder.name not in _USUAL_FOLDERS)
    return folders[0] / PROXY_SETTINGS_FILE if folders else None


def forgeable_header(outline: WebOutline) -> str:
    """Return a header from which the web server takes clients' addresses and that a client could forge, or "".

    That is any such header which the proxy passes on unchanged.
    """
    return next((name for name in outline.address_headers if name.lower() not in _UNFORGEABLE_SOURCES), "")


def nginx_settings(addresses: Sequence[str]) -> str:
    """Return the nginx settings that trust the proxies at `addresses` to name the client's address.

    It has no `real_ip_header`, because nginx would not start beside a second one. The default is X-Real-IP.
    """
    return _HEAD + "".join(f"set_real_ip_from {address};\n" for address in addresses)


def apache_settings(addresses: Sequence[str], outline: WebOutline, modules_folder: str) -> str:
    """Return the Apache settings that trust the proxies at `addresses` to name the client's address and scheme.

    They use X-Forwarded-For if the server's own files (`outline`) do, and else X-Real-IP. `modules_folder` is where
    mod_remoteip.so lies.
    """
    uses_forwarded_for = "x-forwarded-for" in map(str.lower, outline.address_headers)
    return _HEAD + _APACHE.format(
        modules=modules_folder,
        header="X-Forwarded-For" if uses_forwarded_for else "X-Real-IP",
        addresses=" ".join(addresses),
        quoted=", ".join(f"'{address}'" for address in addresses),
    )
