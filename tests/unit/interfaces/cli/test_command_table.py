# SPDX-License-Identifier: Apache-2.0
"""The table has each command once, a wrong one leads to the right one, and the cheap answers import no command."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import farmd.interfaces.cli
from farmd.interfaces.cli.command_table import COMMANDS, implementation_of
from farmd.interfaces.cli.errors import ExitCode
from tests.unit.fake_farmd import clean_environment


def test_the_table_has_every_verb():
    listed = {implementation_of(path) for path in COMMANDS}
    package = Path(farmd.interfaces.cli.__file__).parent
    unlisted = set()
    for file in package.rglob("*.py"):
        module = ".".join(["farmd.interfaces.cli", *file.relative_to(package).with_suffix("").parts])
        for node in ast.parse(file.read_text()).body:
            if any(ast.unparse(mark).startswith("verb(") for mark in getattr(node, "decorator_list", ())):
                unlisted |= {(module, node.name)} - listed

    assert unlisted == set()


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("restart nginx", "module restart"),
        ("failover", "switchover"),
        ("nodes", "status"),
        ("sync status", "status"),
        ("sync rollback", "rollback"),
        ("sync discrad", "sync discard"),
        ("module status", "status"),
        ("module logs shop", "logs"),
        ("leave", "node leave"),
        ("demo", "lab demo"),
        ("module promote db", "node promote"),
        ("cluster bakup", "cluster backup"),
    ],
)
def test_a_wrong_command_leads_to_the_right_one(ctl, line, meant):
    assert f"Did you mean `farmctl {meant}`?" in ctl(*line.split(), code=ExitCode.USAGE).err


def imported(*words, **environment):
    script = "import sys, farmd.interfaces.cli.main as m; m.run(sys.argv[1:]); print(*sys.modules, file=sys.stderr)"
    command = [sys.executable, "-c", script, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=clean_environment(**environment))
    assert done.stdout.strip()
    return {name for name in done.stderr.split() if name.startswith(("farmd", "typer"))}


def test_help_version_and_a_tab_import_less_than_status(farm):
    socket = {"FARMCTL_SOCKET": str(farm.path)}
    allowed = imported("status", **socket) | {"farmd.interfaces.cli.completion", "farmd.base.manual"}
    assert "typer" not in allowed
    for words in (["--help"], ["--version"], []):
        assert imported(*words) <= allowed
    for line in ("farmctl ", "farmctl module ", "farmctl module add ", "farmctl --node ", "farmctl init --v"):
        tab = {"_FARMCTL_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
        assert imported(**tab, **socket) <= allowed
