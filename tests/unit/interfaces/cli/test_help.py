# SPDX-License-Identifier: Apache-2.0
"""farmctl's help: the overview, the examples, and the manual in a terminal."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
import typer

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.manual import manual, topics
from farmd.interfaces.cli.command_line import build_app
from farmd.interfaces.cli.command_table import COMMANDS as LISTED
from farmd.interfaces.cli.command_table import EVERY_DAY, TASKS
from farmd.interfaces.cli.errors import ExitCode, print_error
from farmd.interfaces.cli.main import run
from farmd.interfaces.cli.output import Style
from farmd.interfaces.cli.terminal_text import TerminalText

ROOT = typer.main.get_group(build_app())
COMMANDS = {
    f"{name} {inner}".strip(): command
    for name, top in ROOT.commands.items()
    for inner, command in getattr(top, "commands", {"": top}).items()
}
LONG = "farmctl node promote postgresql --accept stale --node a-node-with-a-long-name --wait 600 --yes --no-color"
PAGE = f"""# No quorum

Most nodes are lost, so this one serves nobody. Run `farmctl undrain node1 --alone` only if they are off for good.
See [the limits](../limits.md#votes), [below](#check) and <https://example.org/a>.

1. Look:

   ```sh
   {LONG}
   ```
2. Wait.

| Cause | Fix |
|---|---|
| A cable | Plug it **in** |
"""


@pytest.fixture
def pages(tmp_path: Path, monkeypatch):
    (tmp_path / "runbooks").mkdir()
    (tmp_path / "runbooks/no-quorum.md").write_text(PAGE)
    (tmp_path / "limits.md").write_text("# Limits\n")
    (tmp_path / "upgrade.md").write_text("# Upgrade a cluster\n")
    monkeypatch.setattr("farmd.interfaces.cli.help.manual", lambda: tmp_path)
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.parametrize("words", [[], ["--help"], ["help"], ["-h", "status"]])
def test_the_overview_names_every_command_on_one_screen(ctl, pages, words):
    text = ctl(*words).out
    lines = text.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert lines[3].split()[0] == "status"
    assert "..." not in "".join(lines[1:])
    shown = set(re.findall(r"[\w-]+", text))
    top_level = {path.split()[0] for path in LISTED}
    assert top_level == {*EVERY_DAY, *(name for names in TASKS.values() for name in names)} <= shown
    assert len(top_level) <= 30


def test_no_command_is_hidden():
    assert [path for path, command in COMMANDS.items() if command.hidden] == []


@pytest.mark.parametrize("path", LISTED)
def test_every_example_parses(path):
    examples = re.findall(rf"^  farmctl {path}\b(.*?)(?:   .*)?$", COMMANDS[path].epilog, re.MULTILINE)
    assert examples
    for example in examples:
        assert COMMANDS[path].make_context(path, shlex.split(example)).args == []


@pytest.mark.parametrize("path", ["drain", "module", "module start", "undrain"])
def test_help_of_a_command_is_what_its_option_shows(ctl, pages, path):
    assert ctl("help", *path.split()).out == ctl(*path.split(), "--help").out


def test_a_page_is_wrapped_but_its_commands_are_not(ctl, pages):
    lines = ctl("help", "no-quorum").out.splitlines()
    assert lines[:2] == ["No quorum", "========="]
    assert [line.strip() for line in lines if len(line) > 80] == [LONG]
    assert any("`farmctl undrain node1 --alone`" in line for line in lines)
    assert "the limits (farmctl help limits), below and https://example.org/a." in " ".join(lines)
    assert lines[-4:] == ["2. Wait.", "", "A cable", "    Fix: Plug it in"]


def test_a_word_that_is_command_and_topic_shows_both(ctl, pages):
    text = ctl("help", "upgrade").out
    assert text.index("Usage: farmctl upgrade") < text.index("Upgrade a cluster")
    assert json.loads(ctl("help", "upgrade", "--json").out)["data"]["text"] == text.rstrip("\n")


def test_topics_are_listed_and_guessed(ctl, capsys, pages):
    assert re.search(r"runbooks:\n  no-quorum +No quorum\n", ctl("help", "topics").out)
    for wrong in ("no-qorum", "../limits"):
        assert run(["help", wrong]) == ExitCode.NOT_FOUND
    assert "Did you mean `farmctl help no-quorum`" in capsys.readouterr().err


def test_every_page_of_the_manual_can_be_shown():
    assert topics(manual())
    for page in topics(manual()).values():
        assert TerminalText(Style(), lambda link: link).render(page.read_text(), 79).strip()


def test_an_error_leads_to_its_code_and_the_code_to_its_runbook(ctl, capsys, pages):
    code, (kind, *_) = next(one for one in kinds_by_code().items() if one[1][0].runbook == "no-quorum")
    error = FarmError("node1", "it has no quorum", "Start node2")
    error.finding = code
    print_error(error)
    assert capsys.readouterr().err.endswith(f"Start node2. More: `farmctl help {code}`\n")
    text = ctl("help", f"[{code}]").out
    assert text.startswith(f"{code} ({kind.severity}): ")
    assert text.count("No quorum\n=========") == 1


def test_a_code_leads_to_its_own_section_of_a_runbook_with_several(ctl):
    code = next(
        code for code, kinds in kinds_by_code().items() if {kind.runbook for kind in kinds} == {"disk#a-failed-disk"}
    )

    text = ctl("help", code).out

    assert "Run fsck" in text
    assert "Room for a resync" not in text
