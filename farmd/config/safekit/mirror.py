# SPDX-License-Identifier: Apache-2.0
"""Reads the directories and the two nodes of a SafeKit package for a mirror."""

from __future__ import annotations

import re
from collections.abc import Callable

from farmd.config.mirror import exclusions
from farmd.config.module.values import MIRROR_PORT, PairConfig
from farmd.config.safekit.document import SafeElement

_SUFFIX = re.compile(r"\.\*\\(\.[A-Za-z0-9_-]+)\$?")
"""`.*\\.tmp$`: the only regular expressions that published packages have."""
_NOBODY = ("alone", "lastprim")
"""Values for the default primary that name no node."""

Wrong = Callable[[SafeElement, str, str], None]
"""A callback that records an error: element, cause, next step."""


def pair_of(service: SafeElement, wrong: Wrong) -> PairConfig:
    """Read the mirror's settings from a `<service mode="mirror">`, and report errors to `wrong`.

    `nodes` stays empty unless it is set, which means the cluster's two nodes.
    """
    replicated = [element for element in service.walk() if element.name == "replicated"]
    directories = tuple(element.attributes.get("dir", "").rstrip("/") for element in replicated)
    for element, path in zip(replicated, directories, strict=True):
        if not path.startswith("/"):
            step = "Write its whole path" + " with `--set DIRECTORY=/srv/data`" * (len(replicated) == 1)
            wrong(element, f'dir="{path[:60]}" is not a directory', f"{step}.")
    if not replicated:
        step = 'Write `--set DIRECTORY=/srv/data`, or add <rfs><replicated dir="..."/>.'
        wrong(service, "nothing says which directories both nodes should have", step)
    nodes = re.findall(r"[^,\s]+", service.attributes.get("nodes", ""))
    port = service.attributes.get("port", str(MIRROR_PORT))
    if len(set(nodes)) not in (0, 2) or len(nodes) > 2:
        wrong(service, f"a mirror has two nodes, not {', '.join(nodes)[:60]}", "Write `--set NODES=node1,node2`.")
    if not re.fullmatch(r"[1-9][0-9]{0,4}", port) or int(port) > 65535:
        wrong(service, f'"{port[:20]}" is not a port', "Write `--set MIRROR_PORT=7801`.")
        port = str(MIRROR_PORT)
    primary = service.attributes.get("defaultprim", "alone")
    return PairConfig(
        nodes=tuple(nodes),
        directories=directories,
        exclude=tuple(
            _exclusion_pattern(element, wrong) for element in service.walk() if element.name == "notreplicated"
        ),
        port=int(port),
        by_itself=service.attributes.get("failover", "on").strip().lower() != "off",
        default_primary="" if primary in _NOBODY else primary,
    )


def _exclusion_pattern(element: SafeElement, wrong: Wrong) -> str:
    """Convert a `<notreplicated>` element to farmd's exclusion pattern. Report to `wrong` if that is impossible."""
    expression = element.attributes.get("regexpath")
    if expression is None:
        pattern = "/" + element.attributes.get("path", "").strip("/")
    elif simple := _SUFFIX.fullmatch(expression):
        pattern = f"*{simple[1]}"
    else:
        step = 'Write path="..." for each, or a module.toml with `exclude`.'
        wrong(element, f'regexpath="{expression[:60]}" is more than an ending such as .*\\.tmp$', step)
        return "*.tmp"
    if (fault := exclusions.pattern_fault(pattern)) is not None:
        wrong(element, f'"{pattern[:60]}": {fault}', "Correct it.")
    return pattern
