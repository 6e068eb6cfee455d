# SPDX-License-Identifier: Apache-2.0
"""Writes the settings of the nginx that serves one site's `static` folders. Writing blocks.

A release's author may be a stranger, so two things keep nginx inside those folders: it follows no symbolic link, and it
runs without more rights than the release's own code (`proxying.with_static_server`).
"""

from __future__ import annotations

import mimetypes
from contextlib import suppress
from pathlib import Path, PurePath

from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import static_release
from farmd.config.module.values import ModuleConfig
from farmd.model.network.rules import Address, at_port

NGINX = "/usr/sbin/nginx"
_WEB_TYPES = {
    ".js": "text/javascript",
    ".mjs": "text/javascript",
    ".map": "application/json",
    ".webp": "image/webp",
    ".woff": "font/woff",
    ".woff2": "font/woff2",
    ".ttf": "font/ttf",
    ".otf": "font/otf",
}
"""The media types that Python lacks, or names differently in some versions."""

_TEXT = """\
# farmd writes this file. Change it with `farmctl module edit {module}`.
pid nginx.pid;
error_log stderr;
worker_processes 1;
events {{
    worker_connections 4096;
}}
http {{
    types {{
{types}
    }}
    default_type application/octet-stream;
    access_log off;
    log_not_found off;
    server_tokens off;
    absolute_redirect off;
    sendfile on;
    gzip on;
    gzip_vary on;
    gzip_types text/css text/javascript application/json image/svg+xml;
    # The proxy takes 60 KB of headers.
    large_client_header_buffers 4 64k;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    server {{
        listen {listen};
        # The application answers for whatever is no file here.
        error_page 403 404 = @application;
        location ~ /\\.(?!well-known/) {{
            return 404;
        }}
{locations}
        location @application {{
            proxy_pass http://{application};
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
            proxy_redirect off;
            proxy_buffering off;
            proxy_buffer_size 64k;
            proxy_buffers 4 64k;
            proxy_read_timeout 1h;
        }}
    }}
}}
"""
_FOLDER = """\
        location "{prefix}" {{
            alias "{folder}/";
            disable_symlinks on "from={trusted}";
        }}"""
_NO_FOLDER = """\
        location / {
            return 404;
        }"""


def render_settings(module: ModuleConfig, address: Address) -> str:
    """Return the text of nginx.conf for the `static` folders of `module`, on the node that has `address`."""
    assert module.site is not None
    release = static_release(module)
    locations = [] if "/" in module.site.static else [_NO_FOLDER]
    for prefix, folder in module.site.static.items():
        # Links are followed only in the part of the path that the administrator has made.
        trusted = release.path if release and PurePath(folder).is_relative_to(release.path) else folder
        locations.append(_FOLDER.format(prefix=prefix, folder=folder, trusted=trusted))
    types = mimetypes.MimeTypes().types_map[True] | _WEB_TYPES
    return _TEXT.format(
        module=module.name,
        types="\n".join(f"        {media_type} {suffix[1:]};" for suffix, media_type in sorted(types.items())),
        listen=at_port(address, module.site.static_port),
        application=at_port(address, module.site.port),
        locations="\n".join(locations),
    )


def settings_file(config: FarmConfig, module: str) -> Path:
    """Return the path of nginx.conf for the module with the name `module`. Its unit names that path, too."""
    return config.run_dir / "static" / f"{module}.conf"


def write_settings(config: FarmConfig, module: ModuleConfig) -> bool:
    """Write nginx.conf for the `static` folders of `module`, and return whether it has replaced other settings.

    Raises OSError.
    """
    file = settings_file(config, module.name)
    text = render_settings(module, config.me.addresses[0])
    old_text = None
    with suppress(FileNotFoundError):
        old_text = file.read_text(encoding="utf-8")
    if text == old_text:
        return False
    file.parent.mkdir(parents=True, exist_ok=True)
    file.parent.chmod(0o755)
    new = file.with_suffix(".new")
    new.write_text(text, encoding="utf-8")
    new.chmod(0o644)  # nginx does not start as root.
    new.replace(file)
    return old_text is not None
