# SPDX-License-Identifier: Apache-2.0
"""The modules of a farm: one folder each beside `farm.toml`, and what they add to the farm's VIPs, groups and rules."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.base.errors import BadRequest, ConfigError, Problem
from farmd.base.findings.catalogue.files import NAME_MALFORMED, NAME_RESERVED
from farmd.config.edit import Remove, edit
from farmd.config.module.reader import MODULE_FILE, load_module, plain_module
from farmd.config.module.values import CheckKind, ModuleConfig
from farmd.config.positions import ValidationError
from farmd.config.text_file import encoding_of
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import Protocol

if TYPE_CHECKING:
    from farmd.config.farm.schema import FarmFile, GroupTable, RuleTable

MODULES = "modules"
"""The folder beside `farm.toml` that has a folder for each module."""
MOST_BYTES = 700 << 10
"""The size limit for all modules' files together: every node gets each revision whole, and `farm-web` takes no more
than 1 MiB.
"""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,30}")


def load_modules(farm_toml: Path) -> tuple[ModuleConfig, ...]:
    """Load every module in the folder `modules` beside `farm_toml`, sorted by name; () without that folder.

    Raises ConfigError with the problems of all modules.
    """
    folder = farm_toml.absolute().parent / MODULES
    modules: list[ModuleConfig] = []
    problems: list[Problem] = []
    if not folder.is_dir():
        return ()
    for path in sorted(folder.iterdir()):
        if not path.is_dir() or path.name.startswith("."):
            continue
        if name_error := name_problem(path.name):
            problems.append(Problem(str(path), 0, 0, *name_error))
            continue
        try:
            modules.append(load_any(path))
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(tuple(problems))
    return tuple(modules)


def load_any(folder: Path) -> ModuleConfig:
    """Load the module in `folder`, whether it is a module.toml or a SafeKit package. Raises ConfigError."""
    from farmd.config.safekit.package import is_package, load_package

    return load_package(folder).config if is_package(folder) else load_module(folder)


def plain_file(name: str, data: bytes) -> bytes:
    """Return `data`, the content of the module's file `name`, in the encoding and spellings that every release reads.

    A file that is so already is returned unchanged.
    """
    from farmd.config.safekit.package import USERCONFIG, in_utf8

    if name == USERCONFIG and encoding_of(data) != "utf-8":
        return in_utf8(data)
    return plain_module(data) if name == MODULE_FILE else data


def check_name(name: str) -> None:
    """Raise BadRequest if `name` is malformed or reserved as a module's name."""
    if not _NAME.fullmatch(name):
        raise NAME_MALFORMED.error(module=name)
    if name == "default":
        raise NAME_RESERVED.error(module=name)


def name_problem(name: str) -> tuple[str, str] | None:
    """Return the cause and the next step if a module cannot be called `name`, or None if it can."""
    try:
        check_name(name)
    except BadRequest as error:
        return error.cause, error.next_step
    return None


def dependency_cycles(modules: Sequence[ModuleConfig]) -> Iterator[Problem]:
    """Yield a problem for the first cycle of `modules` that wait for each other, and so would never start.

    Follows only the first of `modules` that each module waits for.
    """
    needs = {
        module.name: [
            check.target for check in module.checks if check.kind is CheckKind.MODULE and check.action == "wait"
        ]
        for module in modules
    }
    for module in modules:
        chain = [module.name]
        while (
            following := next((needed for needed in needs.get(chain[-1], ()) if needed in needs), "")
        ) and following not in chain:
            chain.append(following)
        if following == module.name:
            cause = f"it waits for itself: {' waits for '.join([*chain, module.name])}"
            yield Problem(str(module.file), 0, 0, cause, "Take one of these checks away.")
            return


class Merge:
    """`farm.toml` with what its modules add: a group for each module that needs one, named like it.

    A module's rule takes the place of one in `farm.toml` for the same VIP, protocol and port: `farmctl init` wrote it
    before there was a module.
    """

    def __init__(self, file: FarmFile, modules: Sequence[ModuleConfig]) -> None:
        """Merge the VIPs, groups and rules of `modules` into `self.file`, and remember which module added each."""
        from farmd.config.farm.schema import VipTable
        from farmd.config.farm.values import Delivery

        taken = {(rule.vip, rule.protocol, rule.ports) for module in modules for rule in module.rules}
        own_rules = [rule for rule in file.rule if (rule.vip, rule.protocol, rule.port) not in taken]
        self._own = (len(file.vip), len(file.group), len(own_rules))
        self._homes: dict[str, list[ModuleConfig]] = {"vip": [], "group": [], "rule": []}
        vips = list(file.vip)
        groups, rules = list(file.group), own_rules
        known = {vip.address for vip in vips}
        for module in modules:
            for address in (vip for vip in module.vips if vip not in known):
                vips.append(VipTable.model_construct(address=address))
                known.add(address)
                self._homes["vip"].append(module)
            if module.has_group:
                groups.append(_group_table(module, file))
                self._homes["group"].append(module)
            for rule in _rule_tables(module):
                rules.append(rule)
                self._homes["rule"].append(module)
        if file.farm.delivery is Delivery.EXTERNAL:  # A provider's packets have the VIP as their destination.
            routed = {vip for module in modules if module.routing_agents for vip in module.vips}
            vips = [vip.model_copy(update={"on_host": True}) if vip.address in routed else vip for vip in vips]
        self.file = file.model_copy(update={"vip": vips, "group": groups, "rule": rules})

    def problems(self, errors: Sequence[ValidationError]) -> Iterator[Problem]:
        """Yield a problem for each of the merged file's validation `errors`, placed at the module that caused it."""
        own_counts = dict(zip(self._homes, self._own, strict=True))
        for error in errors:
            table, index = (error.path[0], error.path[1]) if len(error.path) > 1 else ("", 0)
            place = MODULES
            if table in own_counts and isinstance(index, int) and index >= own_counts[str(table)]:
                place = str(self._homes[str(table)][index - own_counts[str(table)]].file)
            yield Problem(place, 0, 0, error.cause, error.next_step)


def without_replaced_rules(text: str, modules: Sequence[ModuleConfig], removed: str) -> str:
    """Return the farm.toml `text` without the rules that the mirror module named `removed` had replaced.

    Such a rule would count again, and spread clients over two databases that know nothing of each other. `modules`
    still includes that module. If it is no mirror module, `text` is returned unchanged.
    """
    from farmd.config.farm.schema import FarmFile
    from farmd.config.schema_errors import read_shape

    rules = (rule for module in modules if module.name == removed and module.pair for rule in module.rules)
    taken = {(rule.vip, rule.protocol, rule.ports) for rule in rules}
    own_rules = read_shape(FarmFile, text, Path("farm.toml")).rule if taken else []
    edits = [Remove(("rule", i)) for i, rule in enumerate(own_rules) if (rule.vip, rule.protocol, rule.port) in taken]
    return edit(text, *reversed(edits))


def _group_table(module: ModuleConfig, file: FarmFile) -> GroupTable:
    """Return the `[[group]]` table for `module`. If one node serves it at a time, all weights start at 0."""
    from farmd.config.farm.schema import GroupTable

    weights = dict(module.weights)
    if module.has_one_owner:
        # Nobody has its clients until the node that runs it asks for them.
        weights = {member.name: 0 for member in file.member if member.role is Role.NODE}
    return GroupTable.model_construct(name=module.name, weights=weights)


def _rule_tables(module: ModuleConfig) -> Iterator[RuleTable]:
    from farmd.config.farm.schema import LimitsTable, RuleTable

    limits = module.client_limits and LimitsTable.model_construct(**asdict(module.client_limits))
    has_tcp = any(rule.protocol is Protocol.TCP for rule in module.rules)
    places = {vip: f".{number}" for number, vip in enumerate(module.vips, 1) if len(module.vips) > 1}
    for rule in module.rules:
        place = places.get(rule.vip, "")
        yield RuleTable.model_construct(
            name=f"{module.name}.{rule.name}{place}",
            vip=rule.vip,
            protocol=rule.protocol,
            port=rule.ports,
            affinity=rule.affinity,
            group=module.name,
            client_limits=None if has_tcp and rule.protocol is Protocol.UDP else limits,
        )
