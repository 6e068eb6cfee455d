# SPDX-License-Identifier: Apache-2.0
"""The manual agrees with the code: its generated pages, its commands, its files and its runbooks."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer.main

from bench import figures
from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.manual import text_of, title_of, topics
from farmd.config.app.reader import parse_app
from farmd.config.farm.schema import FarmFile, known_keys, tables_of
from farmd.config.module.reader import load_module
from farmd.config.module.schema import ModuleFile
from farmd.interfaces.cli.command_line import build_app
from tests.servers.documents import ROOT, blocks

MANUAL = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "design"]
WRITTEN = [
    page
    for page in (ROOT / "README.md", ROOT / "CHANGELOG.md", *MANUAL, *(ROOT / "examples").rglob("*.md"))
    if not page.read_text().startswith("<!-- Written by")
]


def manual(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, ROOT / "packaging/manual.py", *arguments], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_the_reference_is_current_and_the_man_pages_and_the_site_build(tmp_path: Path) -> None:
    manual(tmp_path, "--check", "--site", tmp_path)

    described = set(re.findall(r"(?m)^\.B (\w+)$", (tmp_path / "farm.toml.5").read_text()))
    assert described == {key for table in tables_of(FarmFile) for key in known_keys(table)}
    module_page = (tmp_path / "module.toml.5").read_text()
    assert {".B services", ".SS [[check]]", ".SH EXAMPLE"} <= set(module_page.splitlines())
    assert "](" not in module_page
    assert "runbooks/no-quorum.html" in (tmp_path / "html/search/search_index.json").read_text()


def test_the_figures_are_those_of_the_results() -> None:
    for path, text in figures.pages(figures.read_results()).items():
        assert path.read_text() == text, "Run `make docs`."


def test_a_generated_page_has_its_heading_as_title() -> None:
    assert title_of(figures.PAGE) == "Figures"


def command_lines(page: Path) -> Iterator[list[str]]:
    spans = re.findall(r"`(farmctl [^`]*)`", page.read_text())
    lines = (re.sub(r" +#.*", "", line) for block in blocks(page, "sh") for line in block.splitlines())
    for line in (*spans, *lines):
        yield from (found.split() for found in re.findall(r"farmctl ((?:(?!farmctl )[^|;&>)])*)", line))


def test_each_command_in_the_manual_is_listed_and_has_those_options() -> None:
    root = typer.main.get_command(build_app())
    wrong = []
    for page in set(WRITTEN) - {ROOT / "CHANGELOG.md"}:  # It has each release's own spellings.
        for words in command_lines(page):
            command, rest = root, iter(words)
            for word in rest:
                if command.name == "sync" and word not in command.commands:
                    command = command.commands["publish"]
                options = {name for each in (root, command) for one in each.params for name in one.opts}
                inner = getattr(command, "commands", None)
                if command.name in ("exec", "certbot") or word == "--":
                    break
                if word == "--node":
                    next(rest, None)
                elif word.startswith("--"):
                    wrong += [] if word in {*options, "--help"} else [f"{page.name}: {' '.join(words)}"]
                elif inner is not None and word in inner and not inner[word].hidden:
                    command = inner[word]
                elif inner is not None and word.islower():
                    wrong.append(f"{page.name}: {' '.join(words)}")
                    break
    assert wrong == []


def test_each_key_in_the_manuals_examples_exists() -> None:
    shapes = (FarmFile, ModuleFile)
    known = {
        (table, key) for shape in shapes for table in (None, *tables_of(shape)) for key in known_keys(table, shape)
    }
    shown = set()
    for block in (block for page in WRITTEN for block in blocks(page, "toml") if "issuer" not in block):
        if "[web]" in block:
            parse_app(block)
            continue
        for name, value in tomllib.loads(block).items():
            shown.add((None, name))
            if any(table == name for table, _ in known):
                shown |= {(name, key) for entry in (value if isinstance(value, list) else [value]) for key in entry}
    assert len(shown) > 10
    assert shown - known == set()


def test_each_runbook_that_the_code_names_exists_with_its_section() -> None:
    pages = topics(ROOT / "docs")
    named = {kind.runbook for kinds in kinds_by_code().values() for kind in kinds} - {""}
    sections = [runbook.split("#") for runbook in named if "#" in runbook]

    assert {runbook.partition("#")[0] for runbook in named} - pages.keys() == set()
    assert [anchor for topic, anchor in sections if not text_of(pages[topic], anchor).startswith("## ")] == []


def test_each_topic_that_a_message_names_exists() -> None:
    sources = [path for path in (ROOT / "farmd").rglob("*") if path.suffix in (".py", ".toml", ".html", ".sh")]
    named = {
        topic
        for path in sources
        for topic in re.findall(r'(?:farmctl help |runbook=")([a-z][a-z-]+)', path.read_text())
    }

    assert named - {*topics(ROOT / "docs"), *kinds_by_code(), "topics", "exit-codes"} == set()


def test_no_two_pages_have_one_topic() -> None:
    assert set(topics(ROOT / "docs").values()) == set(MANUAL)


def test_only_the_changelog_names_a_release() -> None:
    """The figures name the release that they measured."""
    pages = [page for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")) if page not in figures.TEMPLATES]

    assert [page.name for page in pages if re.search(r"(?<![\d.])0\.[1-9]\.0(?![\d.]\d)", page.read_text())] == []


def test_each_page_is_in_an_index() -> None:
    indexes = [page for page in MANUAL if page.name == "README.md"]
    linked = {(one.parent / link).resolve() for one in indexes for link in re.findall(r"\((\S+?\.md)", one.read_text())}
    assert set(MANUAL) - linked == {ROOT / "docs/README.md"}


@pytest.mark.parametrize("file", sorted(ROOT.glob("examples/*/*/module.toml")), ids=lambda file: file.parent.name)
def test_an_example_module_is_valid(file: Path) -> None:
    assert load_module(file.parent).rules
