# SPDX-License-Identifier: Apache-2.0
"""Finds the sites in Caddy's JSON configuration, as `caddy adapt` makes it of a Caddyfile. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from farmd.config.webserver.outline import SiteLog, VirtualHost, WebOutline

_Table = Mapping[str, Any]
_ACCESS = "http.log.access"
_PRIVATE_ENDS = (".localhost", ".local", ".internal", ".home.arpa")
"""Caddy signs the certificates of such names itself."""


def read_caddy(config: _Table) -> WebOutline:
    """Return the outline of Caddy's JSON `config`, with one site for each route, as for each Caddyfile block."""
    outline = WebOutline()
    http, tls = (config.get("apps", {}).get(name, {}) for name in ("http", "tls"))
    outline.certificates = [file["certificate"] for file in tls.get("certificates", {}).get("load_files", ())]
    for server in http.get("servers", {}).values():
        wrappers = [wrapper.get("wrapper") for wrapper in server.get("listener_wrappers", ())]
        for route in server.get("routes", ()):
            site = VirtualHost([host.lower() for match in route.get("match", ()) for host in match.get("host", ())])
            for place in server.get("listen", ()):
                place = place.rpartition("/")[2]
                site.add_listener(place.removeprefix(":"), 80, needs_proxy_header="proxy_protocol" in wrappers)
            for path, handler in _handlers([route]):
                _add_handler(outline, site, path, handler)
            site.logs = _logs(config, server, site.name)
            is_plain = all(listener.port == http.get("http_port", 80) for listener in site.listeners)
            site.validates_alone = not is_plain and _validates_alone(config, server, site.name)
            outline.sites.append(site)
    return outline


def _handlers(routes: Sequence[_Table], path: str = "/") -> Iterator[tuple[str, _Table]]:
    """Yield (URL path prefix, handler) for each handler in Caddy's `routes`, also the nested ones.

    `path` is the prefix of a route that matches no path of its own.
    """
    for route in routes:
        patterns = [pattern for match in route.get("match", ()) for pattern in match.get("path", ())]
        route_path = next((pattern.partition("*")[0] for pattern in patterns if pattern.startswith("/")), path)
        for handler in route.get("handle", ()):
            yield route_path, handler
            yield from _handlers(handler.get("routes", ()), route_path)


def _add_handler(outline: WebOutline, site: VirtualHost, path: str, handler: _Table) -> None:
    """Record the document root or the backends of a Caddy `handler` for the URL `path` in `site` and `outline`."""
    root = handler.get("root", "") if handler.get("handler") in ("vars", "file_server") else ""
    if root.startswith("/") and "{" not in root and not path.startswith("/.well-known/"):
        if path == "/" and not site.root:
            site.root = root.rstrip("/") or "/"
        else:
            site.part_roots.append(root)
    if handler.get("handler") == "reverse_proxy":
        site.passed.append(path)
        for upstream in handler.get("upstreams", ()):
            dial = upstream.get("dial", "")
            outline.add_backend(f"localhost{dial}" if dial.startswith(":") else dial.replace("unix/", "unix:", 1))


def _logs(config: _Table, server: _Table, name: str) -> list[SiteLog]:
    """Return the access logs that Caddy's `server` writes for the site `name`; empty if it logs none."""
    access = server.get("logs")
    if access is None or name in access.get("skip_hosts", ()):
        return []
    loggers = access.get("logger_names", {}).get(name) or access.get("default_logger_name", "")
    sources = {f"{_ACCESS}.{logger}" for logger in ([loggers] if isinstance(loggers, str) else loggers)}  # 2.8: a list
    writers = [
        log.get("writer", {})
        for log in config.get("logging", {}).get("logs", {}).values()
        if not {_ACCESS, *sources}.isdisjoint(log.get("include", ()))
    ]
    return [SiteLog(writer.get("filename") or writer.get("output", "stderr")) for writer in writers or [{}]]


def _validates_alone(config: _Table, server: _Table, name: str) -> bool:
    """Return whether each node's Caddy gets its own ACME certificate for `name`, by a challenge only it can answer."""
    automatic = server.get("automatic_https", {})
    if (
        not name
        or name.endswith(_PRIVATE_ENDS)
        or config.get("storage", {}).get("module", "") not in ("", "file_system")
    ):
        return False
    if automatic.get("disable") or automatic.get("disable_certificates"):
        return False
    if name in (*automatic.get("skip", ()), *automatic.get("skip_certificates", ())):
        return False
    for policy in server.get("tls_connection_policies", ()):
        if "certificate_selection" in policy and name in policy.get("match", {}).get("sni", [name]):
            return False
    for policy in config.get("apps", {}).get("tls", {}).get("automation", {}).get("policies", ()):
        if name in policy.get("subjects", [name]):
            issuers = policy.get("issuers", ())
            return not any(
                issuer.get("module") == "internal" or "dns" in issuer.get("challenges", {}) for issuer in issuers
            )
    return True
