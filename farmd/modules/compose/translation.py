# SPDX-License-Identifier: Apache-2.0
"""Writes the module.toml of a stack, and later edits only its ports, so an administrator's settings stay. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from farmd.config import stacks
from farmd.config.edit import Append, Remove, Set, TomlEdit, edit, values_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.toml_text import inline
from farmd.modules.compose.override import HTTP_PORT
from farmd.modules.compose.stack import Stack

ServedPort = tuple[int, str]
"""A port and its protocol."""

_LISTS = ("services", "files", "env_files", "profiles")
_LEAST_RANGE = 3
"""Two ports in a row are two services more often than a range, and only a rule of its own has its port probed."""
_HEAD = (
    "# Made from a Compose file. A deployment adds and removes the rules for that file's ports, and keeps the rest.\n"
)


def module_text(
    name: str, compose: stacks.ComposeSettings, vip: str, *, mirror: Mapping[str, object], site: Mapping[str, object]
) -> str:
    """Return the module.toml of the new stack `name` at `vip`, still without rules.

    `mirror` has the `nodes` and the `mirror_port`, and `site` the keys of `[site]`. Each may be empty.
    """
    mirrored = {"mode": "mirror", **mirror, "directories": [str(stacks.data_folder(name))], "trial": "auto"}
    picked = {key: getattr(compose, key) for key in _LISTS if getattr(compose, key)}
    tables: dict[str, Mapping[str, object]] = {
        "": mirrored if mirror else {"balance": "load"},
        "\n[compose]\n": {"project": compose.project, "engine": compose.engine, **picked},
        "\n[site]\n": site,
        "\n[[vip]]\n": {"address": vip},
    }
    text = _HEAD
    for header, keys in tables.items():
        text += header + "".join(f"{key} = {inline(value)}\n" for key, value in keys.items()) if keys else ""
    return text


def served_ports(stack: Stack | None, text: str) -> set[ServedPort]:
    """Return the ports of `stack` that need a rule in the module.toml `text`. The proxy has that of a `[site]`."""
    if stack is None:
        return set()
    ports = {(port.port, port.protocol) for port in (*stack.published_ports(), *stack.private_ports())}
    site = values_of(text).get("site")
    return ports - {(site["port"], "tcp"), (HTTP_PORT, "tcp")} if site else ports


def with_rules(text: str, dropped: Collection[ServedPort], added: Collection[ServedPort]) -> str:
    """Return the module.toml `text` without rules for the ports `dropped`, and with rules for those `added`."""
    rules = values_of(text).get("rule", [])
    present = [_ports_of(rule) for rule in rules]
    affinity = {key: rule[key] for rule in rules[:1] for key in rule if key == "affinity"}
    edits: list[TomlEdit] = []
    for i in reversed(range(len(rules))):
        if rules[i]["port"] != "any" and not present[i].isdisjoint(dropped):
            others = {key: value for key, value in rules[i].items() if key != "name"}
            rest = (Append(("rule",), {**others, "port": port}) for port, _ in _ranges(present[i].difference(dropped)))
            edits = [*edits, Remove(("rule", i)), *rest]
    kept = set[ServedPort]().union(*present).difference(dropped)
    for port, protocol in _ranges(set(added) - kept):
        edits.append(Append(("rule",), {"port": port, **(affinity if protocol == "tcp" else {"protocol": protocol})}))
    return edit(text, *edits, file=MODULE_FILE)


def _ports_of(rule: Mapping[str, Any]) -> set[ServedPort]:
    first, _, last = str(rule["port"]).replace("any", "1-65535").partition("-")
    return {(port, rule.get("protocol", "tcp")) for port in range(int(first), int(last or first) + 1)}


def _ranges(ports: Collection[ServedPort]) -> list[tuple[int | str, str]]:
    runs: list[tuple[list[int], str]] = []
    for port, protocol in sorted(ports, key=lambda served: served[::-1]):
        if not runs or (runs[-1][0][-1] + 1, runs[-1][1]) != (port, protocol):
            runs.append(([], protocol))
        runs[-1][0].append(port)
    rules: list[tuple[int | str, str]] = []
    for run, protocol in sorted(runs):
        rules += [(f"{run[0]}-{run[-1]}", protocol)] if len(run) >= _LEAST_RANGE else [(port, protocol) for port in run]
    return rules


def with_private_ports(text: str, *releases: Stack | None) -> str:
    """Return the module.toml `text` with the private ports of all `releases`."""
    ports = sorted({port.port for stack in releases if stack for port in stack.private_ports()})
    key = ("compose", "private_ports")
    if ports == values_of(text)["compose"].get(key[1], []):
        return text
    return edit(text, Set(key, ports) if ports else Remove(key), file=MODULE_FILE)


def compose_settings(text_values: Mapping[str, object]) -> stacks.ComposeSettings | None:
    """Return the `[compose]` among the values of a valid module.toml; None if it has none."""
    table = text_values.get("compose")
    if not isinstance(table, dict):
        return None
    engine = table.get("engine", stacks.ENGINES[0])
    services, files, env_files, profiles = (tuple(table.get(key, ())) for key in _LISTS)
    return stacks.ComposeSettings(table["project"], engine, services, (), files, env_files, profiles)
