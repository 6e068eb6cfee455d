# SPDX-License-Identifier: Apache-2.0
"""Reads SafeKit's `userconfig.xml`: text in, the same `ModuleConfig` out as of a `module.toml`, or every problem."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TypeVar

from farmd.base.errors import ConfigError, Problem
from farmd.base.phrases import suggestion
from farmd.config import spellings
from farmd.config.durations import parse_seconds
from farmd.config.module.failover_rules import RuleError, parse_rules
from farmd.config.module.values import (
    BootPolicy,
    CheckKind,
    CheckPhase,
    ModuleAction,
    ModuleCheck,
    ModuleConfig,
    ModuleMode,
    ModuleRule,
    Safeguards,
)
from farmd.config.safekit.document import SafeElement, XmlError, fill_macros, parse_xml
from farmd.config.safekit.mirror import pair_of
from farmd.config.safekit.vocabulary import TAGS, WordEffect
from farmd.config.text_file import naming_characters
from farmd.config.toml_text import MAX_PROBLEMS
from farmd.model.cluster.nodes import MAX_WEIGHT
from farmd.model.network.rules import ALL_PORTS, Address, Affinity, Protocol, at_port, ports_text

_FILTERS = {"on_addr": Affinity.CLIENT_IP, "on_port": Affinity.CLIENT_IP_PORT, "on_ipid": Affinity.PACKET_ID}
_BOOTS = {"on": BootPolicy.ON, "off": BootPolicy.OFF, "auto": BootPolicy.AUTO, "ignore": BootPolicy.AUTO}
_ACTIONS = {
    "restart": ModuleAction.RESTART,
    "stopstart": ModuleAction.STOPSTART,
    "stop": ModuleAction.STOP,
    "wait": ModuleAction.WAIT,
    "noaction": ModuleAction.NONE,
}
_STANDBY = ("second", "sec")
_NEVER = {ModuleMode.FARM: ("prim", *_STANDBY), ModuleMode.LIGHT: _STANDBY, ModuleMode.MIRROR: _STANDBY}
"""Roles that no node with the application has: what is for them never runs."""
_ONE_VIP, _FIRST_VIP = "Write one of the <virtual_addr>, or *.", "Give the module one: `--set VIRTUAL_IP=...`."
_CHAIN = 'Write a power in that range. If the other nodes should only wait for the first to fail, use mode="light".'
_HANDLER = (
    'For a handler of your own write action="restart" with restart_services="...", '
    "or a <custom> check whose script does the handler's work."
)


@dataclass(frozen=True, slots=True)
class SafeModule:
    """A parsed SafeKit package: its module, the XML tree that scripts find as `safeconf.xml`, and its macros."""

    config: ModuleConfig
    tree: SafeElement
    macros: dict[str, str]


def parse_userconfig(text: str, path: Path, folder: Path, macros: Mapping[str, str]) -> SafeModule:
    """Parse the userconfig.xml `text` from `path`, with `macros` filled in. Raises ConfigError.

    `folder` is the module's folder, and gives it its name.
    """
    problems: list[XmlError] = []
    try:
        tree = parse_xml(text)
        problems += _vocabulary_errors(tree)
        if not problems:
            values = fill_macros(tree, macros, os.environ)
            config = _UserconfigReader(tree, folder, problems).module()
            if not problems:
                return SafeModule(config, tree, values)
    except XmlError as error:
        problems.append(error)
    placed = (
        Problem(str(path), error.line, error.column, error.cause, error.next_step) for error in problems[:MAX_PROBLEMS]
    )
    raise ConfigError(tuple(naming_characters(problem, text) for problem in placed))


def _vocabulary_errors(tree: SafeElement) -> list[XmlError]:
    """Return errors for the elements and attributes in `tree` that SafeKit does not know, or farmd does not support."""
    errors = []
    if tree.name != "safe":
        return [tree.validation_error(f"the file begins with <{tree.name}>", "It should be <safe>.")]
    for element in tree.walk():
        tag = TAGS[element.name]
        for child in element.children:
            if child.name not in TAGS or child.name not in tag.children:
                errors.append(
                    _unknown_word_error(child, child.name, tag.children, f"<{element.name}> cannot have <{child.name}>")
                )
                return errors  # What is below it has no meaning.
        if tag.effect is WordEffect.NOT_HERE:
            errors.append(element.validation_error(f"<{element.name}> does not work here: {tag.says}", "Remove it."))
            continue
        for name, value in element.attributes.items():
            word = tag.attributes.get(name)
            if word is None:
                cause = f'<{element.name}> has no attribute "{name[:60]}"'
                errors.append(_unknown_word_error(element, name, tuple(tag.attributes), cause))
            elif word.effect is WordEffect.NOT_HERE and value.lower() not in word.harmless:
                errors.append(
                    element.validation_error(f'{name}="{value}" does not work here: {word.says}', "Remove it.")
                )
    return errors


def _unknown_word_error(element: SafeElement, word: str, known: tuple[str, ...], cause: str) -> XmlError:
    otherwise = f"It can have {', '.join(known)}." if known else "Remove it."
    older = " Remove it if it is of an older version of SafeKit." * bool(known)
    return element.validation_error(cause, suggestion(word, known, otherwise) + older)


_T = TypeVar("_T")


class _UserconfigReader:
    """Converts an XML tree with valid tags and attributes to a module. Collects errors, so that one run shows all."""

    def __init__(self, tree: SafeElement, folder: Path, validation_errors: list[XmlError]) -> None:
        """Find the tree's only `<service>`, or raise XmlError. Further errors are appended to `validation_errors`."""
        self._folder = folder
        self._validation_errors = validation_errors
        self._empty: set[str] = set()
        """Macros without a value that needs one."""
        services = tree.children_named("service")
        if len(services) != 1:
            raise tree.validation_error(f"there are {len(services)} <service> elements", "Write exactly one.")
        self._service = services[0]
        self._mode = self._choice_attribute(self._service, "mode", {mode.value: mode for mode in ModuleMode}, "")

    def module(self) -> ModuleConfig:
        """Build the module from the `<service>`. An invalid value is recorded as an error, and gets a placeholder."""
        service, mode = self._service, self._mode
        user, failover = service.first("user"), service.first("failover")
        vips = tuple(dict.fromkeys(self._vips()))
        config = ModuleConfig(
            name=self._folder.name,
            folder=self._folder,
            mode=mode,
            vips=vips,
            rules=tuple(self._rules(vips)),
            weights=self._weights(),
            checks=tuple(self._unique([*self._process_checks(), *self._checks()])),
            failover="" if failover is None else failover.text,
            default_rules=failover is None or self._is_on(failover, "extends", default=True),
            boot=self._choice_attribute(service, "boot", _BOOTS, "ignore"),
            boot_delay_s=self._duration_attribute(service, "boot_delay", "0s"),
            guard=Safeguards(
                max_loop=self._integer_attribute(service, "maxloop", 3, 0, 1000),
                loop_interval_s=self._duration_attribute(service, "loop_interval", "24h", "h"),
                script_s=300.0 if user is None else self._duration_attribute(user, "nicestoptimeout", "300s"),
            ),
            environment=dict(self._variables(user)),
            strict_scripts=False,
            runs_scripts=user is not None,
            pair=pair_of(service, self._add_error) if mode is ModuleMode.MIRROR else None,
            source="conf/userconfig.xml",
        )
        self._check_failover(failover)
        return config

    def _variables(self, user: SafeElement | None) -> Iterator[tuple[str, str]]:
        for variable in () if user is None else user.children_named("var"):
            if not variable.attributes.get("name"):
                self._add_error(variable, "a <var> has no name", 'Write <var name="..." value="..."/>.')
            yield variable.attributes.get("name", ""), variable.attributes.get("value", "")

    # -- who gets which client --------------------------------------------------------------------------------------

    def _vips(self) -> Iterator[Address]:
        for element in self._service.walk():
            if element.name == "virtual_addr":
                address = self._address_attribute(element, "addr")
                if address is not None:
                    yield address

    def _rules(self, vips: tuple[Address, ...]) -> Iterator[ModuleRule]:
        """Yield a rule for each `<rule>` and each of the `vips` that it covers.

        A `<real_interface>` without any `<rule>` gets all ports.
        """
        rule_elements = [element for element in self._service.walk() if element.name == "rule"]
        if not rule_elements and vips and any(element.name == "real_interface" for element in self._service.walk()):
            for protocol in Protocol:
                yield from (ModuleRule(f"any-{protocol}", vip, protocol, ALL_PORTS) for vip in vips)
        for element in rule_elements:
            if element.attributes.get("proto", "").lower() == "arp":
                continue
            protocol = self._choice_attribute(element, "proto", {member.value: member for member in Protocol}, "")
            affinity = self._choice_attribute(element, "filter", _FILTERS, "")
            port = element.attributes.get("port", "*")
            ports = ALL_PORTS if port == "*" else self._ports(element)
            wanted = element.attributes.get("virtual_addr", "*")
            wanted = spellings.address(wanted) or wanted
            rule_vips = vips if wanted == "*" else tuple(vip for vip in vips if str(vip) == wanted)
            if not rule_vips and not self._empty:
                self._add_error(element, f'there is no VIP "{wanted}"', _ONE_VIP if vips else _FIRST_VIP)
            yield from (
                ModuleRule(f"{ports_text(ports)}-{protocol}", vip, protocol, ports, affinity) for vip in rule_vips
            )

    def _ports(self, element: SafeElement) -> range:
        port = self._integer_attribute(element, "port", 0, 1, ALL_PORTS[-1])
        return range(port, port + 1)

    def _weights(self) -> dict[str, int]:
        """Return each node's weight from its `<host power>`. Record an error if the groups' weights differ."""
        groups = [element for element in self._service.walk() if element.name == "group"]
        weights = [
            {
                host.attributes.get("name", ""): self._integer_attribute(host, "power", 1, 0, MAX_WEIGHT, _CHAIN)
                for host in cluster.children_named("host")
            }
            for group in groups
            for cluster in group.children_named("cluster") or [SafeElement("cluster", {}, 0, 0)]
        ]
        if any(group_weights != weights[0] for group_weights in weights):
            step = "Make a module of each group, with the same VIP."
            self._add_error(groups[1], "its groups have different weights, and a module has one group", step)
        return weights[0] if weights else {}

    # -- checks -----------------------------------------------------------------------------------------------------

    def _process_checks(self) -> Iterator[ModuleCheck]:
        """Yield a process check for each `<proc>`, or a service check for each unit that it names."""
        for element in self._service.walk():
            if element.name != "proc":
                continue
            phase = self._phase(element, "class", "both")
            if phase is None:
                continue
            name = element.attributes.get("name", "")
            names = _split_list(name) if self._is_on(element, "service", default=False) else ()
            most = self._integer_attribute(element, "atmax", -1, -1, 100000)
            check = ModuleCheck(
                kind=CheckKind.SERVICE if names else CheckKind.PROCESS,
                name=_check_name(name),
                target=self._regex_attribute(element, "nameregex") or re.escape(name),
                phase=phase,
                action=self._action(element, "stopstart", phase),
                interval_s=10.0,
                timeout_s=10.0,
                fall=1,
                at_least=self._integer_attribute(element, "atleast", 1, 0, 100000),
                at_most=None if most < 0 else most,
                arguments=self._regex_attribute(element, "argregex"),
                services=_split_list(element.attributes.get("restart_services", "")),
                family="proc",
            )
            yield from (replace(check, name=_check_name(unit), target=unit) for unit in names) if names else (check,)

    def _checks(self) -> Iterator[ModuleCheck]:
        """Yield a check for each element in `<check>`, and an address check for each VIP that does not turn it off."""
        for group in self._service.children_named("check"):
            for element in group.children:
                if element.name == "splitbrain":
                    continue
                kind = CheckKind(element.name)
                usual = "pre" if kind in (CheckKind.PING, CheckKind.INTERFACE, CheckKind.MODULE) else "both"
                phase = self._phase(element, "when", usual)
                if phase is not None:
                    yield self._build_check(element, kind, phase)
        for address in (candidate for candidate in self._service.walk() if candidate.name == "virtual_addr"):
            if (
                self._is_on(address, "check", default=True)
                and (vip := self._address_attribute(address, "addr")) is not None
            ):
                action = ModuleAction.STOPSTART
                yield ModuleCheck(CheckKind.ADDRESS, str(vip), str(vip), action=action, interval_s=10.0, timeout_s=5.0)

    def _build_check(self, element: SafeElement, kind: CheckKind, phase: CheckPhase) -> ModuleCheck:
        """Convert one `element` of `<check>`, such as `<tcp>` or `<custom>`, to a check with SafeKit's defaults."""
        to = element.first("to") or SafeElement("to", {}, element.line, element.column)
        usual = {CheckKind.SCRIPT: "noaction", CheckKind.ADDRESS: "stopstart"}.get(kind, "restart")
        target = self._target(element, kind, to)
        return ModuleCheck(
            kind=kind,
            name=_check_name(element.attributes.get("ident") or target),
            target=target,
            phase=phase,
            action=self._action(element, "wait" if phase is CheckPhase.BEFORE and usual == "restart" else usual, phase),
            interval_s=self._duration_attribute(to, "interval", "10s"),
            timeout_s=self._duration_attribute(to, "timeout", "5s"),
            fall=2,
            arguments=element.attributes.get("arg"),
            goes_on=kind is CheckKind.SCRIPT,
        )

    def _target(self, element: SafeElement, kind: CheckKind, to: SafeElement) -> str:
        """Return what the check `element` tests: a script, a module's name, or the address in its `<to>`.

        For a TCP check, the address has the port.
        """
        if kind is CheckKind.SCRIPT:
            return element.attributes.get("exec", "")
        if kind is CheckKind.MODULE:
            return element.attributes.get("name", "")
        address = self._address_attribute(to, "local_addr" if kind is CheckKind.INTERFACE else "addr")
        if kind is not CheckKind.TCP:
            return str(address)
        port = self._integer_attribute(to, "port", 0, 1, ALL_PORTS[-1])
        return at_port(str(address), port)

    def _phase(self, element: SafeElement, name: str, usual: str) -> CheckPhase | None:
        """Return when the check `element` runs, by its attribute `name`, whose default is `usual`.

        Returns None if the check never runs in this module's mode.
        """
        word = element.attributes.get(name, usual)
        if word in _NEVER.get(self._mode, ()):
            return None
        return CheckPhase.BEFORE if word == "pre" else CheckPhase.RUNNING

    def _action(self, element: SafeElement, usual: str, phase: CheckPhase) -> ModuleAction:
        """Return the `action` of the check `element`, by default `usual`; record an error if it
        does not fit `phase`.
        """
        action = self._choice_attribute(element, "action", _ACTIONS, usual, _HANDLER)
        if (phase is CheckPhase.BEFORE) != (action is ModuleAction.WAIT) and action is not ModuleAction.NONE:
            step = "A check that runs before the application starts needs action wait. A later check cannot have it."
            self._add_error(
                element, f'action="{element.attributes.get("action", usual)}" does not fit this check', step
            )
        return action

    def _unique(self, checks: list[ModuleCheck]) -> Iterator[ModuleCheck]:
        """Yield only the first of `checks` for each resource, as when a VIP's own check is also written by hand."""
        yield from {check.resource: check for check in reversed(checks)}.values()

    def _check_failover(self, element: SafeElement | None) -> None:
        """Parse the rules in the `<failover>` element, if there is one, and record a syntax error with its place."""
        if element is None:
            return
        try:
            parse_rules(element.text, has_peer=self._mode is ModuleMode.MIRROR)
        except RuleError as error:
            line = element.text_line + element.text.count("\n", 0, error.offset)
            column = error.offset - element.text.rfind("\n", 0, error.offset)
            self._validation_errors.append(XmlError(line, column, error.cause, f"{error.next_step}."))

    # -- values -----------------------------------------------------------------------------------------------------

    def _add_error(self, element: SafeElement, cause: str, next_step: str) -> None:
        self._validation_errors.append(element.validation_error(cause, next_step))

    def _is_empty(self, element: SafeElement, name: str) -> bool:
        """Return whether the attribute `name` is empty because its macro is. Records one error for each such macro."""
        macro = element.empty.get(name)
        if macro is None:
            return False
        if macro not in self._empty:
            self._empty.add(macro)
            self._add_error(element, f"the macro {macro} is empty", f"Give it a value: `--set {macro}=...`.")
        return True

    def _choice_attribute(
        self, element: SafeElement, name: str, known: Mapping[str, _T], usual: str, otherwise: str = ""
    ) -> _T:
        """Return the value in `known` for the attribute `name`, by default `usual`.

        For an unknown word, record an error that ends with `otherwise`, and return the first value.
        """
        word = element.attributes.get(name, usual)
        if (plain := word.strip().lower()) not in known:
            step = suggestion(word, tuple(known), f"It is one of {', '.join(known)}.")
            self._add_error(
                element, f'{name}="{word[:60]}" in <{element.name}> is not known', f"{step} {otherwise}".strip()
            )
            return next(iter(known.values()))
        return known[plain]

    def _is_on(self, element: SafeElement, name: str, *, default: bool) -> bool:
        """Return the attribute `name` of `element` (on, yes, off or no) as a boolean; `default` if it is missing.

        Records an error for any other word.
        """
        words = {"on": True, "yes": True, "off": False, "no": False}
        return self._choice_attribute(element, name, words, "on" if default else "off")

    def _integer_attribute(
        self, element: SafeElement, name: str, usual: int, low: int, high: int, step: str = "Correct it."
    ) -> int:
        """Return the attribute `name` of `element` as an integer; `usual` if it is missing.

        Unless it is a number from `low` to `high`, records an error with the next step `step`, and returns `low`.
        """
        if self._is_empty(element, name):
            return low
        text = element.attributes.get(name, str(usual)).strip()
        if not re.fullmatch(r"-?\d{1,9}", text) or not low <= int(text) <= high:
            self._add_error(
                element, f'{name}="{text[:40]}" in <{element.name}> is not a number from {low} to {high}', step
            )
            return low
        return int(text)

    def _duration_attribute(self, element: SafeElement, name: str, usual: str, unit: str = "s") -> float:
        """Return the attribute `name`, by default `usual`, in seconds. A bare number counts in `unit`.

        For an invalid duration, record an error and return 1.
        """
        text = element.attributes.get(name, usual)
        try:
            return parse_seconds(spellings.duration(text) or text, unit)
        except ValueError as error:
            self._add_error(element, f"{name} in <{element.name}> {error}", 'Write one such as "10s".')
            return 1.0

    def _address_attribute(self, element: SafeElement, name: str) -> Address | None:
        """Return the attribute `name` of `element` as an IP address. If it is none, record an error and return None."""
        if self._is_empty(element, name):
            return None
        text = element.attributes.get(name, "").strip("[] ")
        is_here = element.name == "to" and text.lower() == "localhost"
        try:
            return ip_address("127.0.0.1" if is_here else spellings.address(text) or text)
        except ValueError:
            cause = f'{name}="{text[:60]}" in <{element.name}> is not an IP address'
            self._add_error(element, cause, "Write an address, not a name.")
            return None

    def _regex_attribute(self, element: SafeElement, name: str) -> str | None:
        """Return the regular expression in the attribute `name`; None if it is unset, or invalid, which is recorded."""
        text = element.attributes.get(name)
        try:
            re.compile(text or "")
        except (re.error, RecursionError, OverflowError) as error:
            self._add_error(element, f'{name}="{str(text)[:60]}" is not a regular expression: {error}', "Correct it.")
            return None
        return text or None


def _split_list(text: str) -> tuple[str, ...]:
    return tuple(word for word in re.split(r"[,\s]+", text) if word)


def _check_name(text: str) -> str:
    """Turn `text` into a valid name for a check, by replacing other characters with hyphens."""
    return re.sub(r"[^A-Za-z0-9.:_-]+", "-", text).strip("-") or "check"
