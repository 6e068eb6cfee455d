# SPDX-License-Identifier: Apache-2.0
"""Writes the module.toml of a stack, and later edits only its ports, so an administrator's settings stay. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from farmd.compose.override import HTTP_PORT
from farmd.compose.stack import Stack
from farmd.config import stacks
from farmd.config.edit import Append, Remove, Set, TomlEdit, edit, values_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.toml_text import inline

ServedPort = tuple[int, str]
"""A port and its protocol."""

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
    picked = {"services": compose.services} if compose.services else {}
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
    """Return the module.toml `text` without rules for the ports `dropped`, and with one for each of `added`."""
    rules = values_of(text).get("rule", [])
    present = [(rule["port"], rule.get("protocol", "tcp")) for rule in rules]
    affinity = {key: rule[key] for rule in rules[:1] for key in rule if key == "affinity"}
    edits: list[TomlEdit] = [Remove(("rule", i)) for i in reversed(range(len(rules))) if present[i] in dropped]
    for port, protocol in sorted(set(added).difference(present)):
        edits.append(Append(("rule",), {"port": port, **(affinity if protocol == "tcp" else {"protocol": protocol})}))
    return edit(text, *edits, file=MODULE_FILE)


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
    return stacks.ComposeSettings(table["project"], engine, tuple(table.get("services", ())))
