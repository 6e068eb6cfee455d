# SPDX-License-Identifier: Apache-2.0
"""Joins the keepalived.conf of all nodes into modules, and explains what became of each line."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path
from typing import TypeVar

from farmd.base.errors import ConfigError
from farmd.base.phrases import listed
from farmd.config.keepalived.instances import NodeInstance, translate
from farmd.config.keepalived.lines import USUAL_FOLDER, ConfLine, ConfLines
from farmd.config.keepalived.statements import ConfStatement, LineFate, parse
from farmd.config.module.values import ModuleCheck, ModuleConfig, ModuleHook, ModuleMode, floating_rules

T = TypeVar("T", ModuleCheck, ModuleHook)

_SECRET = ("auth_pass", "password")
_SHARABLE = {"haproxy": "haproxy", "nginx": "nginx", "apache2?|httpd": "apache", "named|bind9|unbound|dnsmasq": "dns"}
"""Programs that can serve on all nodes at once, and their templates."""


@dataclass(frozen=True, slots=True)
class NodeFile:
    """A node's keepalived.conf."""

    node: str
    path: Path
    config_id: str
    """What `@name` is compared with."""


@dataclass(frozen=True, slots=True)
class LineNote:
    """What became of one statement."""

    file: str
    line: int
    text: str
    fate: LineFate
    says: str


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of an import."""

    modules: tuple[ModuleConfig, ...]
    notes: tuple[LineNote, ...]
    advice: tuple[str, ...]
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    """The VIPs with their networks."""


def import_files(
    files: Sequence[NodeFile], nodes: Sequence[str] = (), home: Path = USUAL_FOLDER, user: str = ""
) -> Imported:
    """`nodes`: those of the cluster, if it is known. `user` runs scripts by default. Raises ConfigError."""
    ids = {file.config_id for file in files}
    notes: list[LineNote] = []
    joined: list[dict[str, NodeInstance]] = []
    for file in files:
        reader = ConfLines(file.path, file.config_id, home)
        top = parse(reader.read(), ConfLine(file.path, 0, ""))
        for instance in translate(top, user):
            _join(joined, file.node, instance)
        notes += [_note(one) for one in top.walk() if one.fate is not None]
        says = f"no file matches; the folder of {file.path} stands for {home}"
        notes += [_note(ConfStatement(line, [], LineFate.LOST, says)) for line in reader.unmatched]
        for name, line in reader.conditions.items():
            if name not in ids:
                says = f"no node has the id {name}; if one has, name its file as NODE@{name}=FILE"
                notes.append(_note(ConfStatement(replace(line, code=f"@{name}"), [], LineFate.LOST, says)))
    if not joined:
        step = "Name the file that has them. If it includes others, copy its whole folder."
        raise ConfigError.of_file(files[0].path, "it has no vrrp_instance with a VIP that farmd can serve", step)
    everyone = list(dict.fromkeys([*(file.node for file in files), *nodes]))
    modules: list[ModuleConfig] = []
    for instances in joined:
        modules.append(_module(_free_name(instances, [one.name for one in modules]), instances, everyone))
    advice = [line for pair in zip(modules, joined, strict=True) for line in _advice(*pair, everyone)]
    addresses = (address for instances in joined for one in instances.values() for address in one.addresses)
    return Imported(tuple(modules), tuple(dict.fromkeys(notes)), tuple(advice), tuple(dict.fromkeys(addresses)))


def _note(statement: ConfStatement) -> LineNote:
    line, is_secret = statement.line, statement.keyword in _SECRET
    assert statement.fate is not None
    text = statement.keyword if is_secret else " ".join(line.code.split())
    return LineNote(str(line.file), line.number, text, statement.fate, statement.says)


def _vips(instance: NodeInstance) -> set[object]:
    return {address.ip for address in instance.addresses}


def _join(joined: list[dict[str, NodeInstance]], node: str, instance: NodeInstance) -> None:
    """Instances of two nodes are the same if they share a VIP. Their names may differ."""
    same = [known for known in joined if any(_vips(one) & _vips(instance) for one in known.values())]
    if len(same) > 1 or (same and node in same[0]):
        other = same[0].get(node) or next(iter(same[0].values()))
        cause = f"{instance.name} shares only some of its VIPs, or its node, with {other.name}"
        step = "Let each VIP belong to one instance or sync group, the same on all nodes."
        raise instance.statement.line.error(cause, step)
    if same:
        same[0][node] = instance
    else:
        joined.append({node: instance})


def _free_name(instances: Mapping[str, NodeInstance], taken: Sequence[str]) -> str:
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", next(iter(instances.values())).name).strip("-_")[:26] or "vip"
    names = (name, *(f"{name}-{number}" for number in range(2, len(taken) + 4)))
    return next(one for one in names if one not in (*taken, "default"))


def _module(name: str, instances: Mapping[str, NodeInstance], nodes: Sequence[str]) -> ModuleConfig:
    vips = tuple(dict.fromkeys(address.ip for one in instances.values() for address in one.addresses))
    checks: list[ModuleCheck] = []
    for check in _shared({node: one.checks for node, one in instances.items()}):
        is_taken = any(one.resource == check.resource for one in checks)
        checks.append(replace(check, name=f"{check.name}-{len(checks) + 1}") if is_taken else check)
    # Without weights, it does not matter whether the nodes of the lowest priority preempt.
    lowest = 0 if any(check.weight for check in checks) else min(one.priority for one in instances.values())
    deciding = {node: one for node, one in instances.items() if one.priority > lowest} or instances
    preempting = tuple(node for node, one in deciding.items() if one.preempts)
    first = max((instances[node] for node in preempting), key=lambda one: one.priority, default=None)
    hooks = _shared({node: one.hooks for node, one in instances.items()})
    return ModuleConfig(
        name=name,
        folder=Path(name),
        mode=ModuleMode.LIGHT,
        floating=True,
        vips=vips,
        rules=floating_rules(vips),
        priorities={node: instances[node].priority if node in instances else 0 for node in nodes},
        failback=len(preempting) == len(deciding) or preempting or False,
        failback_delay_s=first.delay_s if first else 0.0,
        checks=tuple(checks),
        hooks=tuple(hooks),
    )


def _shared(by_node: Mapping[str, Sequence[T]]) -> Iterator[T]:
    """Each check or hook once. One that only some nodes have names them."""
    for one in dict.fromkeys(one for each in by_node.values() for one in each):
        having = tuple(node for node, each in by_node.items() if one in each)
        yield one if len(having) == len(by_node) else replace(one, nodes=having)


def _advice(module: ModuleConfig, instances: Mapping[str, NodeInstance], nodes: Sequence[str]) -> Iterator[str]:
    name = module.name
    if others := [node for node in nodes if node not in instances]:
        yield f"{name}: keepalived does not run it on {listed(others)}, so it never moves there (priority 0)"
    if len({frozenset(_vips(one)) for one in instances.values()}) > 1:
        yield f"{name}: the nodes' files name different VIPs, and the module has them all"
    if len(instances) > 1 and len({one.priority for one in instances.values()}) == 1:
        yield f"{name}: all nodes have the same priority. If their files differ, name each as NODE=FILE"
    if len({one.delay_s for one in instances.values() if one.preempts and one.delay_s}) > 1:
        yield f"{name}: the nodes' preempt_delay differs; that of the highest priority counts for all"
    if len(interfaces := sorted({each for one in instances.values() for each in one.interfaces})) > 1:
        yield f"{name}: on each node, `interfaces` in farm.toml must name those of {listed(interfaces)} that it uses"
    watched = " ".join(f"{check.name} {check.target}" for check in module.checks)
    if template := next((one for pattern, one in _SHARABLE.items() if re.search(pattern, watched)), ""):
        command = f"farmctl module add {template} --vip {module.vips[0]}"
        yield f"{name}: only one node serves. With `{command}` in its place, all nodes would"
    else:
        yield f'{name}: only one node serves. If its service can run on all at once, use a module of mode "farm"'
