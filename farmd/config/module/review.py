# SPDX-License-Identifier: Apache-2.0
"""Checks whether a module will run. `module check`, `module add` and `apply` do that for new files.

Loading a module does not: what is stored already must never keep farmd from starting.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from farmd.base.errors import BadRequest, ConfigError, Problem, reason_and_file
from farmd.base.findings.catalogue import files as file_findings
from farmd.base.findings.finding import Finding, Severity
from farmd.base.phrases import listed, suggestion
from farmd.config.module.check_targets import target_fault
from farmd.config.module.failover_rules import CLUSTER, REMOTE, parse_rules, resources_of
from farmd.config.module.folder import MOST_BYTES, Merge, dependency_cycles, load_any
from farmd.config.module.ocf import agent_errors
from farmd.config.module.pair import check_directories
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.scripts import called_scripts, script_findings, windows_script
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig
from farmd.config.positions import Place
from farmd.config.safekit.package import is_package, load_package
from farmd.config.text_file import decode_anyhow, odd_character, read_bytes
from farmd.config.toml_text import config_error, read_text

Warn = Callable[[Finding], None]
"""A callback for warnings, which do not keep the module from running."""
_PHASES = ("pre", "prim", "both", "second", "sec")


def review(folder: Path, warn: Warn) -> ModuleConfig:
    """Load the module in `folder`, check that it can run, and return it. Warnings go to `warn`.

    Raises ConfigError, or BadRequest for a failover rule.
    """
    try:
        if script := windows_script(folder):  # Its other errors would only distract.
            raise _refusal([file_findings.FOR_WINDOWS(file=f"bin/{script}")], folder)
        module = load_any(folder)
        findings = [
            *_value_findings(module),
            *_check_findings(module),
            *_package_findings(folder),
            *script_findings(module),
        ]
    except OSError as error:
        cause = f"it cannot be read: {reason_and_file(error)}"
        raise ConfigError.of_file(folder, cause, "Check the permissions of its files.") from error
    for finding in findings:
        if finding.kind.severity is Severity.WARNING:
            warn(finding)
    if refusals := [finding for finding in findings if finding.kind.severity is Severity.REFUSAL]:
        raise _refusal(refusals, folder)
    if validation_errors := list(agent_errors(module, warn)):
        raise config_error(validation_errors, read_text(module.file), module.file)
    if problems := (*dependency_cycles([module]), *_traffic_problems(module)):
        raise ConfigError(problems)
    check_rules(module)
    return module


def build_fault(check: ModuleCheck) -> Finding | None:
    """Return a finding if the arguments, pattern or DNS question of `check` cannot be parsed; else None."""
    kinds = {
        CheckKind.SCRIPT: (file_findings.CHECK_ARGUMENTS, check.argument_words, check.arguments),
        CheckKind.PROCESS: (file_findings.CHECK_PATTERN, check.argument_pattern, check.arguments),
        CheckKind.DNS: (file_findings.CHECK_QUESTION, check.dns_question, check.target),
    }
    if check.kind not in kinds:
        return None
    kind, build, value = kinds[check.kind]
    try:
        build()
    except (ValueError, re.error, RecursionError, OverflowError) as error:
        return kind(check=check.resource, cause=str(error)[:1].lower() + str(error)[1:200], value=value)
    return None


def check_rules(module: ModuleConfig) -> None:
    """Raise BadRequest if a failover rule of `module` names a check that it does not have, and so would never fire.

    SafeKit packages are not checked, since their rules name resources that only SafeKit has.
    """
    known = [check.resource for check in module.checks]
    for rule in parse_rules(module.failover) if module.source == MODULE_FILE else ():
        for name in resources_of(rule.condition):
            name = name.removeprefix(REMOTE)
            if not (name in known or name == CLUSTER or name.startswith("custom.") or name.endswith(("?", "*"))):
                step = suggestion(name, known, f"Its checks are {listed(known) or 'none'}")
                raise file_findings.RULE_WITHOUT_CHECK.error(
                    rule=rule.label, module=module.name, check=name, suggestion=step
                )


def _value_findings(module: ModuleConfig) -> Iterator[Finding]:
    file = module.source
    if not (module.pair or module.vips or module.checks or module.hooks or module.timers or called_scripts(module)):
        yield file_findings.DOES_NOTHING(file=file)
    if module.vips and not module.rules:
        yield file_findings.NO_RULE()
    if sum(path.stat().st_size for path in module.folder.rglob("*") if path.is_file()) > MOST_BYTES:
        yield file_findings.TOO_LARGE(file=file, most_kib=MOST_BYTES >> 10)
    directories = module.pair.directories if module.pair else ()
    for value in (*(check.target for check in module.checks if check.kind is not CheckKind.COMMAND), *directories):
        if odd := odd_character(value, typographic=False) or "a space at its start or end" * (value != value.strip()):
            yield file_findings.ODD_VALUE(file=file, value=value[:80], odd=odd)
    for name, value in module.environment.items():
        if not name or "=" in name or "\0" in name + value:
            yield file_findings.BAD_VARIABLE(file=file, value=name[:80])
    try:
        check_directories(module)
    except BadRequest as error:
        yield file_findings.BAD_DIRECTORIES(file=file, cause=f"{error.subject}: {error.cause}")


def _check_findings(module: ModuleConfig) -> Iterator[Finding]:
    for check in module.checks:
        if fault := build_fault(check):
            yield fault.kind(file=module.source, **fault.values)
        elif fault := target_fault(check, module.source):
            yield fault
        elif odd := odd_character(check.target if check.kind is CheckKind.COMMAND else check.arguments or ""):
            yield file_findings.TYPOGRAPHIC_ARGUMENTS(check=check.resource, odd=odd)


def _package_findings(folder: Path) -> Iterator[Finding]:
    """Yield findings about the SafeKit package in `folder`; nothing if the folder holds no such package.

    They are a module.toml beside the package, unknown phases, and processes without a name.
    """
    if not is_package(folder):
        return
    if (folder / MODULE_FILE).exists():
        yield file_findings.TWO_CONFIGURATIONS()
    package = load_package(folder)
    file = package.config.source
    for element in package.tree.walk():
        when, group = element.attributes.get("when", "both"), element.attributes.get("class", "both")
        if when not in _PHASES:
            yield file_findings.UNKNOWN_PHASE(file=file, attribute="when", value=when[:80], known=_PHASES)
        if group not in _PHASES and group.strip().lower() in _PHASES:  # Any other word is a class of one's own.
            yield file_findings.UNKNOWN_PHASE(file=file, attribute="class", value=group[:80], known=_PHASES)
        if element.name == "proc" and not (element.attributes.get("name") or element.attributes.get("nameregex")):
            yield file_findings.EMPTY_PROCESS(file=file)


def _traffic_problems(module: ModuleConfig) -> Iterator[Problem]:
    """Return the problems in the VIPs and rules of `module` that every cluster would refuse."""
    from farmd.config.farm.schema import FarmFile, FarmTable
    from farmd.config.farm.validation import traffic_errors

    merge = Merge(FarmFile.model_construct(farm=FarmTable(name="any"), member=[]), [module])
    return merge.problems(traffic_errors(merge.file))


def _refusal(findings: Sequence[Finding], folder: Path) -> ConfigError:
    """Build one ConfigError from the non-empty `findings` about the module in `folder`.

    Each problem points at the place where the finding's file first has the finding's `value`.
    """
    problems = []
    for finding in findings:
        path, worded = folder / finding.values["file"], finding.as_error()
        text = decode_anyhow(read_bytes(path)) if (value := finding.values.get("value")) else ""
        offset = max(text.find(f'"{value}'), text.find(f"'{value}"))
        place = Place(0, 0) if offset < 0 else Place.at(text, offset)
        problems.append(Problem(str(path), place.line, place.column, worded.cause, f"{worded.next_step}."))
    error = ConfigError(tuple(problems))
    error.finding, error.values = findings[0].kind.code, findings[0].values
    return error
