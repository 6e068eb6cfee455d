# SPDX-License-Identifier: Apache-2.0
"""Names the checks that have no `name`. Metrics and mails show names, so a name leaves out what may be a secret."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from farmd.config.module.values import CheckKind, ModuleCheck

_LONGEST_NAME = 60
_VARIABLES = re.compile(r"""\s*(?:\w+=(?:'[^']*'|"[^"`(\\]*"|[^\s'"`(\\;&|])*[\s;&]+)+""")
"""Assignments at the start of a command line, as far as their end is certain without a shell."""


def default_name(kind: CheckKind, target: str) -> str:
    """Return a check's name, made of its target without a URL's login and query, and without a command's variables."""
    if kind is CheckKind.HTTP:
        target = re.sub(r"//[^/]*@", "//", re.split("[?#]", target)[0], count=1)
    elif kind is CheckKind.COMMAND:
        variables = _VARIABLES.match(target)
        words = target[variables.end() if variables else 0 :].split()
        target = words[0] if words and "=" not in words[0] else "check"
    return full_name(kind, target)


def full_name(kind: CheckKind, target: str) -> str:
    """Return a name made of the whole target, or of a command's first word. Release 43bfc5d9 named checks so."""
    if kind is CheckKind.COMMAND:
        target = target.split()[0].rpartition("/")[2]
    name = re.sub(r"[^A-Za-z0-9.]+", "-", target.partition("://")[2] or target)
    return name.strip("-.")[:_LONGEST_NAME] or "check"


def with_short_names(checks: Sequence[ModuleCheck], unnamed: Sequence[bool], failover: str) -> list[ModuleCheck]:
    """Return `checks`, with the unnamed ones renamed from their full names to their shorter default names.

    `unnamed` says for each check whether the file gives it no `name`. A name that is taken gets a number. A check keeps
    its full name if the text of the `failover` rules refers to it.
    """
    taken = {check.resource for check in checks}
    renamed = []
    for check, is_unnamed in zip(checks, unnamed, strict=True):
        name = default_name(check.kind, check.target)
        # A rule names the resource `CLASS.NAME`, or replaces the default rule `CLASS_NAME`.
        is_in_a_rule = re.search(rf"{check.kind}[._]{re.escape(check.name)}(?![\w.-])", failover)
        if not is_unnamed or name == check.name or is_in_a_rule:
            renamed.append(check)
            continue
        numbers = count(2)
        candidate = replace(check, name=name)
        while candidate.resource in taken:
            candidate = replace(check, name=f"{name}-{next(numbers)}")
        taken.add(candidate.resource)
        renamed.append(candidate)
    return renamed
