# SPDX-License-Identifier: Apache-2.0
"""Reads nginx.conf and what it includes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from farmd.config.webserver.outline import SiteLog, VirtualHost, WebOutline, absolute, read_included, unquoted

_QUOTED = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""
_TOKEN = re.compile(rf"#[^\n]*|[;{{}}]|{_QUOTED}|(?:\\.|\$\{{|[^\s;{{])+", re.DOTALL)
_LUA_TOKEN = re.compile(rf"(?:--)?\[(=*)\[.*?\]\1\]|--[^\n]*|{_QUOTED}|[{{}}]", re.DOTALL)
"""Long strings, comments, strings, and the braces outside of those."""
_VARIABLE = re.compile(r"\$\{?(\w+)\}?")
_PASSES = ("fastcgi_pass", "proxy_pass", "uwsgi_pass", "scgi_pass", "grpc_pass")
_NO_FILES = ("syslog:", "memory:")
_INCLUDED = "(included)"
"""The name of a directive that marks an `include`, and has its absolute pattern."""


@dataclass(frozen=True, slots=True)
class NginxBuild:
    """The paths that were compiled into nginx. The defaults are those of Debian and the RHEL family."""

    prefix: Path = Path("/usr/share/nginx")
    access_log: str = "/var/log/nginx/access.log"


@dataclass(frozen=True, slots=True)
class _NginxDirective:
    """A directive of nginx: its name, its arguments, and the directives between its braces."""

    name: str
    words: list[str]
    block: list[_NginxDirective]


_Block = list[_NginxDirective]


def read_nginx(file: Path, build: NginxBuild | None = None) -> WebOutline:
    """Return the outline of the nginx configuration that begins in `file`. Raises OSError.

    `build` has the paths that were compiled into nginx; None means the usual ones.
    """
    build = build or NginxBuild()
    main = list(_parse_files(file, file.parent, ()))
    http = [inner for outer in main if outer.name == "http" for inner in outer.block]
    main_logs = _direct_arguments(http, "access_log") or [[build.access_log]]
    outline = WebOutline(logs=[log for log in _logs(main_logs, {}, build.prefix) if "$" not in log.target])
    for server in _blocks(http, "server"):
        outline.sites.append(_site(server.block, main_logs, _direct_arguments(http, "root"), build.prefix))
        outline.sites[-1].tells_own_scheme = _tells_own_scheme(server.block, http)
    upstreams = {name: upstream.block for upstream in _blocks(http, "upstream") for name in upstream.words}
    for target, *_ in _nested_arguments(http, *_PASSES):
        upstream = upstreams.get(re.split("[/$]", target.split("://", 1)[-1])[0], [])
        for address, *_ in _nested_arguments(upstream, "server") or [[target]]:
            outline.add_backend(address)
    outline.certificates = [absolute(path, file.parent) for path, *_ in _nested_arguments(http, "ssl_certificate")]
    outline.caches_files = any(words != ["off"] for words in _nested_arguments(http, "open_file_cache"))
    outline.includes = [str(file), *dict.fromkeys(pattern for (pattern,) in _nested_arguments(main, _INCLUDED))]
    outline.common_includes = [pattern for (pattern,) in _direct_arguments(http, _INCLUDED)]
    outline.address_headers = [header for header, *_ in _nested_arguments(http, "real_ip_header")]
    return outline


def _tells_own_scheme(server: _Block, http: _Block) -> bool:
    """Return whether the `server` block passes its own scheme to its application, which is wrong behind a proxy."""
    for header, *value in _nested_arguments(server, "proxy_set_header") or _direct_arguments(http, "proxy_set_header"):
        if header.lower() == "x-forwarded-proto" and value == ["$scheme"]:
            return True
    for gateway in ("fastcgi", "uwsgi", "scgi"):
        parameters = _nested_arguments(server, f"{gateway}_param") or _direct_arguments(http, f"{gateway}_param")
        is_told = any(name == "HTTPS" and value[:1] != ["$https"] for name, *value in parameters)
        if _nested_arguments(server, f"{gateway}_pass") and not is_told:
            return True
    return False


def _site(server: _Block, main_logs: list[list[str]], main_root: list[list[str]], prefix: Path) -> VirtualHost:
    """Convert an nginx `server` block to a site. Relative paths start at `prefix`.

    `main_logs` and `main_root` are the arguments of `access_log` and `root` in the `http` block, which the site
    inherits.
    """
    site = VirtualHost([name.lower() for words in _direct_arguments(server, "server_name") for name in words])
    for place, *options in _direct_arguments(server, "listen") or [["80"]]:
        if "quic" not in options:
            site.add_listener(place, 80, needs_proxy_header="proxy_protocol" in options)
    variables = {"server_name": site.names[0].lstrip(".")} if site.names else {}
    for name, *value in _direct_arguments(server, "set"):
        variables[name.lstrip("$")] = _expand_variables("".join(value), variables)
    # With the client's name in a path, each name of the site has its own file.
    by_name = [variables | {"host": name, "http_host": name} for name in site.askable_names] or [variables]
    logs = _direct_arguments(server, "access_log") or main_logs
    site.logs = _logs(logs, by_name[0], prefix)
    locations = list(_locations(server))
    logs = logs + [words for location in locations for words in _nested_arguments(location.block, "access_log")]
    all_logs = dict.fromkeys(log for known in by_name for log in _logs(logs, known, prefix))
    site.part_logs = [log for log in all_logs if log not in site.logs]

    roots = _direct_arguments(server, "root") or main_root
    part_roots: list[list[str]] = []
    for location in locations:
        folders = _direct_arguments(location.block, "root", "alias")
        if location.words[-1] == "/":
            roots = folders or roots
        elif location.words[0] != "=" and "well-known" not in location.words[-1]:  # Not error pages and tokens.
            part_roots += folders
        if _nested_arguments(location.block, *_PASSES):
            is_prefix = location.words[-1].startswith("/") and not location.words[0].startswith("~")
            # `index` and `try_files` lead from / to named locations, regular expressions and /index.php.
            site.passed.append(location.words[-1] if is_prefix and "index" not in location.words[-1] else "/")
    site.root = next((absolute(_expand_variables(path, by_name[0]), prefix) for path, *_ in roots), "")
    site.part_roots = [absolute(_expand_variables(path, by_name[0]), prefix) for path, *_ in part_roots]
    return site


def _logs(directives: list[list[str]], variables: Mapping[str, str], prefix: Path) -> list[SiteLog]:
    logs = []
    for target, *parameters in directives:
        if target == "off":
            continue
        options = {parameter.partition("=")[0] for parameter in parameters[1:]}  # The first is the format.
        log = SiteLog(
            target if target.startswith(_NO_FILES) else absolute(_expand_variables(target, variables), prefix),
            is_buffered="buffer" in options and "flush" not in options,
            is_compressed="gzip" in options,
            is_conditional="if" in options,
        )
        logs.append(log)
    return logs


def _expand_variables(text: str, variables: Mapping[str, str]) -> str:
    return _VARIABLE.sub(lambda match: variables.get(match[1], match[0]), text)


def _blocks(block: _Block, name: str) -> _Block:
    return [directive for directive in block if directive.name == name and directive.block]


def _locations(block: _Block) -> Iterator[_NginxDirective]:
    for location in _blocks(block, "location"):
        if location.words:
            yield location
            yield from _locations(location.block)


def _direct_arguments(block: _Block, *names: str) -> list[list[str]]:
    return [directive.words for directive in block if directive.name in names and directive.words]


def _nested_arguments(block: _Block, *names: str) -> list[list[str]]:
    return _direct_arguments(block, *names) + [
        words for directive in block for words in _nested_arguments(directive.block, *names)
    ]


def _parse_files(pattern: Path, folder: Path, parents: tuple[str, ...]) -> Iterator[_NginxDirective]:
    """Yield the directives of the files that match `pattern`, except `parents`. Relative includes start at `folder`."""
    for path, text in read_included(pattern, parents):
        yield from _parse_block(_tokens(text), folder, (*parents, path))


def _tokens(text: str) -> Iterator[str]:
    """Yield words, braces and semicolons. A block of Lua comes as an empty one: its syntax is not nginx's."""
    position = 0
    directive = ""
    while match := _TOKEN.search(text, position):
        token, position = match[0], match.end()
        if token.startswith("#"):
            continue
        yield token
        if token == "{" and directive.endswith("_by_lua_block"):
            position = _end_of_lua(text, position)
            yield "}"
        directive = "" if token in (";", "{", "}") else directive or token


def _end_of_lua(text: str, start: int) -> int:
    """Return the offset just past the brace that closes the Lua block beginning at `start`, or the end of `text`."""
    depth = 1
    for token in _LUA_TOKEN.finditer(text, start):
        depth += (token[0] == "{") - (token[0] == "}")
        if not depth:
            return token.end()
    return len(text)


def _parse_block(tokens: Iterator[str], folder: Path, parents: tuple[str, ...]) -> Iterator[_NginxDirective]:
    """Parse `tokens` up to the closing brace, and yield the directives, with those of included files in their place.

    Relative includes start at `folder`. `parents` are the files that are being included already, which are skipped.
    """
    words: list[str] = []
    for token in tokens:
        if token == "}":
            return
        if token not in (";", "{"):
            words.append(unquoted(token))
            continue
        block = list(_parse_block(tokens, folder, parents)) if token == "{" else []
        match words:
            case ["include", pattern]:
                yield _NginxDirective(_INCLUDED, [str(folder / pattern)], [])
                yield from _parse_files(folder / pattern, folder, parents)
            case [name, *rest]:
                yield _NginxDirective(name, rest, block)
        words = []
