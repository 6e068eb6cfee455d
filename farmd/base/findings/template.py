# SPDX-License-Identifier: Apache-2.0
"""The sentences of the catalogue are templates as for `str.format`, with three additions.

{nodes}               a list reads "node1, node2 and node3"
{nodes:,}             "node1, node2, node3"
{force:?, or --force} the words after `?`, only if the value is given and is not empty, zero or false
"""

from __future__ import annotations

from collections.abc import Mapping
from string import Formatter
from typing import Any

from farmd.base.phrases import listed

_parse = Formatter().parse


def fill(template: str, values: Mapping[str, Any]) -> str:
    """Return `template` with `values` filled in. A missing value shows as its name in capitals: a
    report must not fail.
    """
    return "".join(
        words + (_field(name, spec or "", values) if name else "") for words, name, spec, _ in _parse(template)
    )


def outline(template: str) -> str:
    """Return `template` with placeholders for the reference pages, such as `NODE is drained[, or use --force]`."""
    parts = []
    for words, name, spec, _ in _parse(template):
        parts += [words, f"[{outline(spec[1:])}]" if spec and spec[0] == "?" else (name or "").upper()]
    return "".join(parts)


def _field(name: str, spec: str, values: Mapping[str, Any]) -> str:
    if spec.startswith("?"):
        return fill(spec[1:], values) if values.get(name) else ""
    if name not in values:
        return name.upper()
    if isinstance(value := values[name], list):
        words = [str(item) for item in value]
        return ", ".join(words) if spec == "," else listed(words)
    return format(value, spec)
