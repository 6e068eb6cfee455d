# SPDX-License-Identifier: Apache-2.0
"""Findings as a status has them, for tests that start from a module's or a mirror's data."""

from farmd.daemon.mirrors.status import mirror_finding
from farmd.daemon.modules.status import module_findings


def module_problems(modules):
    return [one.as_problem() for module in modules for one in module_findings(module)]


def mirror_problems(status, modules=()):
    found = mirror_finding({"why": "", **status}, has_module=status["name"] in modules)
    return [found.as_problem()] if found else []
