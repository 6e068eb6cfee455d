# SPDX-License-Identifier: Apache-2.0
"""Remembers the ports of mirror modules, and finds rules that spread a removed module's clients over several nodes.

A removed module leaves two replicas of its data, and such a rule lets both take writes. farmd cannot see when the
second replica is gone. So a module's file stays in the state folder until a person deletes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.traffic import TWO_DATABASES
from farmd.base.findings.finding import Finding
from farmd.config.farm.values import FarmConfig
from farmd.model.network.rules import Rule

_FOLDER = "mirrored-ports"


def record_mirror_ports(config: FarmConfig) -> None:
    """Record the ports of each mirror module in the state folder. If the disk refuses, the next farmd tries again."""
    for module in (candidate for candidate in config.modules if candidate.pair):
        file = config.state_dir / _FOLDER / module.name
        ports = [(str(rule.vip), rule.protocol.value, rule.ports.start, rule.ports.stop) for rule in module.rules]
        with suppress(OSError):
            if _ports_file(file).read() != ports:
                file.parent.mkdir(parents=True, exist_ok=True)
                _ports_file(file).save(ports)


def two_databases(config: FarmConfig) -> Iterator[Finding]:
    """Yield a finding for each rule that spreads a former mirror module's port over several nodes.

    The rules of a module with another name are exempt.
    """
    modules, mirrored = (
        {module.name for module in config.modules},
        {module.name for module in config.modules if module.pair},
    )
    files: list[Path] = []
    with suppress(OSError):
        files = sorted(path for path in (config.state_dir / _FOLDER).glob("[!.]*") if path.name not in mirrored)
    for file in files:
        for rule in _rules_on_ports(config.rules, file):
            is_shared = sum(weight > 0 for weight in config.weights[rule.group].values()) > 1
            if is_shared and config.groups[rule.group].name not in modules - {file.name}:
                yield TWO_DATABASES(rule=rule.place, former=file.name, file=file)


def _rules_on_ports(rules: Sequence[Rule], file: Path) -> Iterator[Rule]:
    recorded = _ports_file(file).read()
    for rule in rules:
        for vip, protocol, start, stop in recorded:
            if (vip, protocol) == (str(rule.vip), rule.protocol) and start < rule.ports.stop and rule.port < stop:
                yield rule
                break


def _ports_file(path: Path) -> StateFile[list[tuple[str, str, int, int]]]:
    """Each entry has a VIP, a protocol, the first port, and the one after the last."""
    return StateFile.of_type(list[tuple[str, str, int, int]], path, [], is_strict=True)
