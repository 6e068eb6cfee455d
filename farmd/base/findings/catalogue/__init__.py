# SPDX-License-Identifier: Apache-2.0
"""Every kind of finding, in one file for each subject. A new file or constant needs no registration."""

from __future__ import annotations

from functools import cache

from farmd.base.findings.finding import FindingKind


@cache
def kinds_by_code() -> dict[str, list[FindingKind]]:
    """Return the whole catalogue of findings, sorted by code: for each code its kind, followed by the variants."""
    from importlib import import_module
    from pkgutil import iter_modules  # Slow to import, and `farmctl status` needs only single files.

    by_code: dict[str, list[FindingKind]] = {}
    for file in iter_modules(__path__):
        for kind in vars(import_module(f"{__name__}.{file.name}")).values():
            if isinstance(kind, FindingKind) and kind not in by_code.setdefault(kind.code, []):
                by_code[kind.code].append(kind)
    return dict(sorted(by_code.items()))


@cache
def codes_by_event() -> dict[str, str]:
    """Return the finding's code for each type of event that reports a finding."""
    return {event: code for code, kinds in kinds_by_code().items() for event in kinds[0].events}
