# SPDX-License-Identifier: Apache-2.0
"""Reads nginx.conf and what it includes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from farmd.config.webserver.outline import WebOutline, included, unquoted

_TOKEN = re.compile(r"""#[^\n]*|[;{}]|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?:\\.|\$\{|[^\s;{])+""", re.DOTALL)
_PASSES = ("fastcgi_pass", "proxy_pass", "uwsgi_pass", "scgi_pass", "grpc_pass")
_NOT_HTTP = {"quic", "proxy_protocol"}
"""A check cannot ask a listener that has one of these options."""


@dataclass(frozen=True, slots=True)
class _NginxDirective:
    name: str
    words: list[str]
    block: list[_NginxDirective]


def read_nginx(file: Path) -> WebOutline:
    """Return the outline of the configuration that begins in `file`. Raises OSError."""
    http = [inner for one in _read(file, file.parent, ()) if one.name == "http" for inner in one.block]
    upstreams = {name: one.block for one in http if one.name == "upstream" for name in one.words}
    outline = WebOutline()
    for server in (one.block for one in http if one.name == "server"):
        names = [name for words in _values(server, "server_name") for name in words]
        listens = _values(server, "listen") or [["80"]]
        outline.add_site(names, (words[0] for words in listens if _NOT_HTTP.isdisjoint(words)), 80)
    for target, *_ in _values(http, *_PASSES):
        upstream = upstreams.get(re.split("[/$]", target.split("://", 1)[-1])[0], [])
        for address, *_ in _values(upstream, "server") or [[target]]:
            outline.add_backend(address)
    outline.caches_files = any(words != ["off"] for words in _values(http, "open_file_cache"))
    return outline


def _values(block: list[_NginxDirective], *names: str) -> list[list[str]]:
    """Return the arguments of these directives, at any depth."""
    own = [one.words for one in block if one.name in names and one.words]
    return own + [words for one in block for words in _values(one.block, *names)]


def _read(pattern: Path, folder: Path, parents: tuple[str, ...]) -> Iterator[_NginxDirective]:
    for path, text in included(pattern, parents):
        tokens = (one for one in _TOKEN.findall(text) if not one.startswith("#"))
        yield from _block(tokens, folder, (*parents, path))


def _block(tokens: Iterator[str], folder: Path, parents: tuple[str, ...]) -> Iterator[_NginxDirective]:
    words: list[str] = []
    for token in tokens:
        if token == "}":
            return
        if token not in (";", "{"):
            words.append(unquoted(token))
            continue
        block = list(_block(tokens, folder, parents)) if token == "{" else []
        match words:
            case ["include", pattern]:
                yield from _read(folder / pattern, folder, parents)
            case [name, *rest]:
                yield _NginxDirective(name, rest, block)
        words = []
