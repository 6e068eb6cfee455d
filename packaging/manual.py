# SPDX-License-Identifier: Apache-2.0
"""Builds the manual's generated parts: the reference in docs/, the man pages, and the static site."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from pathlib import Path

import reference

from farmd import __version__
from farmd.interfaces.cli.errors import exit_code_table

ROOT = Path(__file__).parents[1]
_FILES = """\
.SH FILES
.TP
.I /etc/farmd/farm.toml
The cluster's configuration, alike on every node: see \\fBfarm.toml\\fR(5).
.TP
.I /etc/farmd/modules/NAME/module.toml
An application: see \\fBmodule.toml\\fR(5).
.TP
.I /etc/farmd/farm.key
The cluster's key. Whoever has it can speak as any node.
.TP
.I /run/farmd/api.sock
Where \\fBfarmd\\fR(8) takes orders; members of the group \\fIfarmd\\fR may give them.
.TP
.I /var/lib/farmd
What this node remembers: events, its changes to the host, mirrors.
.TP
.I /usr/share/farmd/manual/html
The manual. \\fBfarmctl help\\fR shows its pages in the terminal.
"""


def main() -> None:
    """Do what the command line asks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("man", nargs="?", type=Path, help="write the man pages into this folder")
    parser.add_argument("--reference", action="store_true", help="write the generated pages of docs/reference")
    parser.add_argument("--check", action="store_true", help="fail if they are outdated, or a key has no description")
    parser.add_argument("--site", type=Path, metavar="FOLDER", help="build the static site into FOLDER/html")
    arguments = parser.parse_args()
    if arguments.man:
        arguments.man.mkdir(parents=True, exist_ok=True)
        pages = {
            "farmctl.1": _farmctl(),
            "farmd.8": _farmd(),
            "farm.toml.5": _file_format("farm.toml", "configuration of a farmd cluster"),
            "module.toml.5": _file_format("website/web/module.toml", "an application that farmd starts and checks"),
            "farm-app.toml.5": _file_format("application/farm-app.toml", "an application that farmctl deploys"),
        }
        for name, text in pages.items():
            others = [f"\\fB{other[:-2]}\\fR({other[-1]})" for other in pages if other != name]
            (arguments.man / name).write_text(f"{text}.SH SEE ALSO\n{', '.join(others)}\n")
    if arguments.reference:
        for name, text in reference.pages().items():
            (ROOT / "docs" / "reference" / name).write_text(text)
    if arguments.check:
        _check()
    if arguments.site:
        settings, site = ROOT / "packaging" / "mkdocs.yml", arguments.site.resolve() / "html"
        subprocess.run([sys.executable, "-m", "mkdocs", "build", "--quiet", "-f", settings, "-d", site], check=True)


def _check() -> None:
    wrong = [f"{key}: this key needs a docstring, or this metric is gone" for key in reference.misdescribed()]
    for name, text in reference.pages().items():
        path = ROOT / "docs" / "reference" / name
        if not path.exists() or path.read_text() != text:
            wrong.append(f"docs/reference/{name} is outdated: run `make docs`")
    if wrong:
        sys.exit("\n".join(wrong))


def _farmctl() -> str:
    root, *listed = reference.commands()
    parts = [_head("farmctl", 1, "inspect and manage a farmd cluster"), f".SH SYNOPSIS\n{_escape(root.usage)}\n"]
    parts += [".SH OPTIONS\nAccepted before the command and after it.\n", _items(root.options), ".SH COMMANDS\n"]
    for command in listed:
        parts.append(f'.SS "{_escape(command.usage)}"\n')
        parts += (".PP\n" + (_literal(one[1:]) if one[0] == "\b" else _text(one)) for one in command.paragraphs)
        parts.append(_items(command.options))
    parts += [".SH EXIT STATUS\n", _literal(exit_code_table()), _FILES]
    return "".join(parts)


def _items(items: list[tuple[str, str]]) -> str:
    return "".join(f".TP\n.B {_escape(name)}\n{_text(meaning or '')}" for name, meaning in items)


def _farmd() -> str:
    command = [sys.executable, "-m", "farmd.daemon", "--help"]
    usage, _, about = subprocess.run(command, capture_output=True, text=True, check=True).stdout.partition("\n\n")
    usage = " ".join(usage.removeprefix("usage: farmd ").split())
    parts = [_head("farmd", 8, "this node's part of a cluster"), f".SH SYNOPSIS\n.B farmd\n{_escape(usage)}\n"]
    return "".join([*parts, ".SH DESCRIPTION\n", _literal(about), _FILES])


def _file_format(example_file: str, about: str) -> str:
    """The page of a configuration file, with this file from examples/."""
    path = ROOT / "examples" / example_file
    parts = [_head(path.name, 5, about), ".SH DESCRIPTION\n"]
    for section in reference.sections(path.name):
        keys = [(key.name, f"{key.meaning} Default: {key.default}.") for key in section.keys]
        text = (f".SS {section.header}\n" if section.header else "") + _text(section.about) + _items(keys)
        text = re.sub(r"\[((?:[^][]|\[[^][]+\])+)\]\([^)]+\)", r"\1", text)  # Links lead into the manual.
        parts.append(text.replace("Default: required", "Required").replace("`", ""))
    example = path.read_text().partition("\n")[2]
    return "".join([*parts, ".SH EXAMPLE\n", _literal(example)])


def _head(name: str, section: int, about: str) -> str:
    return f'.TH "{name.upper()}" {section} "" "farmd {__version__}"\n.SH NAME\n{name} \\- {about}\n'


def _text(text: str) -> str:
    """Paragraphs."""
    return "\n.PP\n".join(_escape(" ".join(part.split())) for part in text.split("\n\n") if part.strip()) + "\n"


def _literal(text: str) -> str:
    return f".nf\n{_escape(text.strip(chr(10)))}\n.fi\n"


def _escape(text: str) -> str:
    """What roff would read as its own."""
    text = text.replace("\\", "\\e").replace("-", "\\-")
    return re.sub(r"(?m)^([.'])", r"\\&\1", text)


if __name__ == "__main__":
    main()
