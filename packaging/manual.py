# SPDX-License-Identifier: Apache-2.0
"""Writes the manual pages into a folder, from the commands' own help texts and the commented example of farm.toml."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import typer.main

from farmd import __version__
from farmd.cli.command_line import build

ROOT = Path(__file__).parents[1]
_FILES = """\
.SH FILES
.TP
.I /etc/farmd/farm.toml
The farm, alike on every server: see \\fBfarm.toml\\fR(5).
.TP
.I /etc/farmd/farm.key
The cluster's key. Whoever has it can speak as any member.
.TP
.I /run/farmd/api.sock
Where \\fBfarmd\\fR(8) takes orders; members of the group \\fIfarmd\\fR may give them.
.TP
.I /var/lib/farmd
What this server remembers: events, its changes to the host, mirrors.
"""


def main() -> None:
    """`python packaging/manual.py FOLDER`."""
    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "farmctl.1").write_text(_farmctl())
    (folder / "farmd.8").write_text(_farmd())
    (folder / "farm.toml.5").write_text(_farm_toml())


def _farmctl() -> str:
    root = typer.main.get_command(build())
    context = root.make_context("farmctl", [], resilient_parsing=True)
    parts = [_head("farmctl", 1, "look at a farm of servers and steer it"), ".SH SYNOPSIS\n.B farmctl\n"]
    parts += ["[\\fIOPTIONS\\fR] \\fICOMMAND\\fR [\\fIARGUMENTS\\fR]\n", ".SH DESCRIPTION\n", _text(root.help or "")]
    parts += [".SH OPTIONS\nAccepted before the command and after it.\n", *_options(root, context), ".SH COMMANDS\n"]
    parts += _commands(root, context, "")
    parts += [".SH NOTES\n", _literal(str(root.epilog).replace("\b\n", "")), _FILES]
    parts.append(_see("farmd", 8, "farm.toml", 5))
    return "".join(parts)


def _commands(group: object, context: object, prefix: str) -> Iterator[str]:
    for name, command in group.commands.items():  # type: ignore[attr-defined]
        if command.hidden:
            continue
        inner = command.make_context(name, [], parent=context, resilient_parsing=True)
        if hasattr(command, "commands"):
            yield from _commands(command, inner, f"{prefix}{name} ")
            continue
        usage = " ".join(word for word in command.collect_usage_pieces(inner) if word != "[OPTIONS]")
        yield f'.SS "{prefix}{name} {_escape(usage)}"\n'.replace(' "\n', '"\n')
        yield _text(command.help or "")
        yield from _options(command, inner)


def _options(command: object, context: object) -> Iterator[str]:
    """Those of the command itself: the global ones are told once."""
    shared = {"socket", "json_output", "no_color", "timeout"} if getattr(context, "parent", None) else set()
    for parameter in command.get_params(context):  # type: ignore[attr-defined]
        record = None if parameter.name in shared else parameter.get_help_record(context)
        if record is not None:
            yield f".TP\n.B {_escape(record[0])}\n{_text(record[1] or '')}"


def _farmd() -> str:
    command = [sys.executable, "-m", "farmd.daemon", "--help"]
    usage, _, about = subprocess.run(command, capture_output=True, text=True, check=True).stdout.partition("\n\n")
    usage = " ".join(usage.removeprefix("usage: farmd ").split())
    parts = [_head("farmd", 8, "this server's part of a farm"), f".SH SYNOPSIS\n.B farmd\n{_escape(usage)}\n"]
    return "".join([*parts, ".SH DESCRIPTION\n", _literal(about), _FILES, _see("farmctl", 1, "farm.toml", 5)])


def _farm_toml() -> str:
    example = (ROOT / "examples" / "farm.toml").read_text().partition("\n")[2]
    about = "Every setting with its default. \\fBfarmctl check-config\\fR names every mistake in a file.\n"
    parts = [_head("farm.toml", 5, "configuration of a farm of servers"), ".SH DESCRIPTION\n", about]
    return "".join([*parts, ".SH EXAMPLE\n", _literal(example), _see("farmd", 8, "farmctl", 1)])


def _head(name: str, section: int, about: str) -> str:
    return f'.TH "{name.upper()}" {section} "" "farmd {__version__}"\n.SH NAME\n{name} \\- {about}\n'


def _see(one: str, section: int, other: str, other_section: int) -> str:
    return f".SH SEE ALSO\n\\fB{one}\\fR({section}), \\fB{other}\\fR({other_section})\n"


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
