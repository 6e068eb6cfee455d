# SPDX-License-Identifier: Apache-2.0
"""Released spellings do what they did, and the cheap answers import no command."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from functools import wraps
from importlib import import_module
from pathlib import Path

import pytest

import farmd.cli
from farmd.cli.command_table import ALIASES, COMMANDS, GROUPS, implementation_of
from farmd.cli.errors import ExitCode
from farmd.cli.main import run
from farmd.cli.session import VERBS
from farmd.client import Answer, Client
from farmd.findings.catalogue.module_commands import NO_SUCH_MODULE
from tests.unit.fake_farmd import clean_environment

RELEASED = {
    line.removeprefix("command farmctl ")
    for names in (Path(__file__).parents[2] / "released/names").glob("*.txt")
    for line in names.read_text().splitlines()
    if line.startswith("command farmctl ")
}
SAME = [old for old, alias in ALIASES.items() if not alias.place]
NOW = "2026-08-01T12:00:00.000Z"
MODULE = {"name": "db", "mode": "mirror", "state": "PRIM", "readiness": "Ready", "since": NOW, "serving": True}
MODULE |= {"trouble": "", "waits_for": "", "checks": [], "decisions": [], "services": [], "vips": []}
MIRROR = {"name": "db", "node": 0, "role": "primary", "why": "", "in_sync": True, "peer": {"primary": True}}
DATA = {
    "Module": MODULE,
    "ModuleList": {"modules": [MODULE]},
    "MirrorStatus": MIRROR,
    "MirrorList": {"mirrors": [MIRROR]},
    "StoryList": {"stories": []},
    "FarmStatus": {"members": []},
}
OWN = {
    "story": ("", "StoryList"),
    "sync status": ("", "SyncNodes"),
    "sync history": ("", "SyncHistory"),
    "module status": ("db", "Module"),
    "module list": ("", "ModuleList"),
    "module show": ("db", "Module"),
    "module state": ("db", "Module"),
    "module why": ("db", "Module"),
    "module swap": ("db --no-wait", "Operation"),
    "module prim": ("db --no-wait", "Operation"),
    "mirror status": ("db --check", "MirrorStatus"),
    "mirror swap": ("db", "Operation"),
    "mirror promote": ("db", "Operation"),
}
"""Aliases with a function of their own: arguments, and the released kind of their JSON."""
WITH_FILES = {"sync rollback", "module undo"}
"""The tests of shared paths and of rollbacks run these."""


def test_each_released_command_is_shown_or_an_alias():
    assert RELEASED - {*COMMANDS, *GROUPS} == RELEASED & set(ALIASES)
    assert set(ALIASES) == {*SAME, *OWN, *WITH_FILES}


@pytest.mark.parametrize("old", SAME)
def test_an_alias_makes_the_same_call_as_the_shown_command(old, monkeypatch):
    """The function alone decides JSON and exit code."""
    module, name = implementation_of(old)
    function, calls = getattr(import_module(module), name), []

    @wraps(function)
    def recorded(session, **arguments):
        calls.append((session, arguments))
        raise NO_SUCH_MODULE.error()

    monkeypatch.setitem(VERBS, recorded, VERBS[function])
    monkeypatch.setattr(f"{module}.{name}", recorded)
    example = COMMANDS[ALIASES[old].command].example.replace("--node all", "--node node2").split()

    codes = [run(["--timeout", "9", "--json", *words.split(), *example]) for words in (old, ALIASES[old].shown)]

    assert codes == [ExitCode.NOT_FOUND] * 2
    assert calls[0] == calls[1]


@pytest.mark.parametrize("old", OWN)
def test_an_alias_with_a_function_of_its_own_keeps_its_json_and_exit_codes(old, ctl, monkeypatch):
    def call(_, method, target, kind, *__, **___):
        if "/gone" in target:
            raise NO_SUCH_MODULE.error()
        data = DATA.get(kind, {"text": "done", "versions": [], "paths": []})
        return Answer(data, "node1", NOW, (), {"kind": kind, "data": data})

    monkeypatch.setattr(Client, "_call", call)
    monkeypatch.setattr("farmd.cli.mirror.commands._warn_of_dead_mounts", lambda: None)
    monkeypatch.setattr("farmd.cli.module.commands.primary_of", lambda *_: "")
    monkeypatch.setenv("FARMCTL_SOCKET", "api.sock")
    arguments, kind = OWN[old]

    assert json.loads(ctl(*old.split(), *arguments.split(), "--json").out)["kind"] == kind
    if arguments:
        ctl(*old.split(), "gone", code=ExitCode.NOT_FOUND)


def test_module_list_keeps_its_columns_and_words(ctl, monkeypatch):
    monkeypatch.setenv("FARMCTL_SOCKET", "api.sock")
    monkeypatch.setattr(Client, "modules", lambda _: Answer(DATA["ModuleList"], "node1", NOW, (), {}))

    assert ctl("module", "list").out.splitlines()[1] == "db      mirror  PRIM   Ready  0s     yes      -"


def test_the_table_has_every_verb():
    listed = {implementation_of(path) for path in (*COMMANDS, *ALIASES)}
    package = Path(farmd.cli.__file__).parent
    unlisted = set()
    for file in package.rglob("*.py"):
        module = ".".join(["farmd.cli", *file.relative_to(package).with_suffix("").parts])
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
        ("sync stauts", "status --verbose"),
        ("module promote db", "node promote"),
        ("cluster bakup", "cluster backup"),
    ],
)
def test_a_wrong_command_leads_to_the_right_one(ctl, line, meant):
    assert f"Did you mean `farmctl {meant}`?" in ctl(*line.split(), code=ExitCode.USAGE).err


def imported(*words, **environment):
    script = "import sys, farmd.cli.main as m; m.run(sys.argv[1:]); print(*sys.modules, file=sys.stderr)"
    command = [sys.executable, "-c", script, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=clean_environment(**environment))
    assert done.stdout.strip()
    return {name for name in done.stderr.split() if name.startswith(("farmd", "typer"))}


def test_help_version_and_a_tab_import_less_than_status(farm):
    socket = {"FARMCTL_SOCKET": str(farm.path)}
    allowed = imported("status", **socket) | {"farmd.cli.completion", "farmd.base.manual"}
    assert "typer" not in allowed
    for words in (["--help"], ["--version"], []):
        assert imported(*words) <= allowed
    for line in ("farmctl ", "farmctl module ", "farmctl module add ", "farmctl --node ", "farmctl init --v"):
        tab = {"_FARMCTL_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
        assert imported(**tab, **socket) <= allowed
