# SPDX-License-Identifier: Apache-2.0
"""Reads Apache's configuration and what it includes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from farmd.config.webserver.outline import WebOutline, included, unquoted

_WORD = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'|\S+""")
_PASSES = ("sethandler", "addhandler", "proxypass", "proxypassmatch", "balancermember", "rewriterule")
_INTERPRETER = re.compile(r"(php\d*|wsgi|perl|passenger|fcgid)_module")


def read_apache(file: Path, root: Path) -> WebOutline:
    """Return the outline of the configuration that begins in `file`, with `root` as ServerRoot. Raises OSError."""
    outline = WebOutline()
    main_names: list[str] = []
    names = main_names
    places: list[str] = []
    for name, words in _ApacheFiles(root).directives(file, ()):
        if name == "<virtualhost":
            names = []
            places = words
        elif name == "</virtualhost":
            outline.add_site(names or main_names, places, 0)
            names = main_names
        elif name == "servername":
            names[:0] = [re.sub(r"^\w+://|:\d+$", "", one) for one in words]
        elif name == "serveralias":
            names += words
        elif name in _PASSES:
            for word in words:
                outline.add_backend(word.removeprefix("proxy:"))
        elif name == "loadmodule" and any(map(_INTERPRETER.fullmatch, words)):
            outline.caches_files = True
    if not places:
        outline.add_site(main_names, ["*"], 0)
    return outline


class _ApacheFiles:
    """Follows Include, Define and ServerRoot, which take effect while the files are read."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._defined: dict[str, str] = {}

    def directives(self, pattern: Path, parents: tuple[str, ...]) -> Iterator[tuple[str, list[str]]]:
        """Yield the name of each other directive in lower case, with its arguments."""
        for path, text in included(self._root / pattern, parents):
            for line in text.replace("\\\n", "").split("\n"):
                match self._words(line.strip()):
                    case ["include" | "includeoptional", inner]:
                        yield from self.directives(Path(inner), (*parents, path))
                    case ["define", name, value]:
                        self._defined[name] = value
                    case ["serverroot", root]:
                        self._root = Path(root)
                    case [name, *words] if not name.startswith("#"):
                        yield name, words

    def _words(self, line: str) -> list[str]:
        line = re.sub(r"\$\{(\w+)\}", lambda found: self._defined.get(found[1], found[0]), line)
        words = list(map(unquoted, _WORD.findall(line.rpartition(">")[0] if line.startswith("<") else line)))
        return [words[0].lower(), *words[1:]] if words else []
