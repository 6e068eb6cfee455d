# SPDX-License-Identifier: Apache-2.0
"""Env files as people save them are read alike, and what would be a guess is refused without quoting it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.env_file import parse_env_file, render_for_systemd
from tests.support.apps.secret_values import AWKWARD

FILE = """# The shop's secrets
export SECRET_KEY=django-insecure-$a#b(c)'d"e\\f
  DATABASE_URL = postgres://shop:p%40ss@db/shop?a=b   # the VIP

; systemd's kind of comment
EMPTY=
ONLY_COMMENT= # to do
COLOUR=#fff
SINGLE='${HOME} \\n # "x"'
DOUBLE="one\\ntwo \\"x\\" \\\\ \\${HOME} \\d # y" # z
SHELL='it'\\''s'"'"' ok'
PEM="-----BEGIN-----
abc=

-----END-----
"
TWICE=1
TWICE=grüß dich
export=plain"""
VALUES = {
    "SECRET_KEY": "django-insecure-$a#b(c)'d\"e\\f",
    "DATABASE_URL": "postgres://shop:p%40ss@db/shop?a=b",
    "EMPTY": "",
    "ONLY_COMMENT": "",
    "COLOUR": "#fff",
    "SINGLE": '${HOME} \\n # "x"',
    "DOUBLE": 'one\ntwo "x" \\ ${HOME} \\d # y',
    "SHELL": "it's' ok",
    "PEM": "-----BEGIN-----\nabc=\n\n-----END-----\n",
    "TWICE": "grüß dich",
    "export": "plain",
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("end", ["", "\n\n"])
def test_an_env_file_gives_the_same_values_however_it_was_saved(encoding, line_end, end):
    assert parse_env_file((FILE + end).replace("\n", line_end).encode(encoding), Path(".env")) == VALUES


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("hunter2", "not NAME=VALUE"),
        ("KEY: hunter2", "not NAME=VALUE"),
        ("MY-KEY=hunter2", "not NAME=VALUE"),
        ('KEY="hunter2', "closing quote"),
        ("KEY='hunter2' more", "closing quote"),
        ('KEY="{"a": "hunter2"}"', "closing quote"),
        ("KEY=\u201chunter2\u201d", "typographic"),
        ("KEY=hunter2${OTHER}", "replaces no variables"),
        ("KEY=$OTHER", "replaces no variables"),
        ("KEY=$other", "replaces no variables"),
        ('KEY="postgres://hunter2:$DB_PASSWORD@db/shop"', "replaces no variables"),
        ("KEY=$(cat hunter2)", "replaces no variables"),
        ("KEY=`cat hunter2`", "replaces no variables"),
        ('KEY="hunter2${OTHER:-x}"', "replaces no variables"),
    ],
)
def test_a_line_that_needs_a_guess_is_refused_by_its_number_and_never_quoted(line, cause):
    with pytest.raises(ConfigError, match=cause) as raised:
        parse_env_file(f"A='1\n2'\n\n{line}\nB=2\n".encode(), Path(".env"))

    assert raised.value.problems[0].line == 4
    assert "hunter2" not in str(raised.value)


def test_a_shell_reads_from_the_file_for_systemd_what_was_written(tmp_path):
    """systemd.exec(5) gives double quotes the rules of a shell. tests/servers asks systemd itself."""
    (tmp_path / "env").write_bytes(render_for_systemd(AWKWARD).encode())

    output = subprocess.run(
        ["env", "-i", "sh", "-ac", ". ./env; exec env -0"], cwd=tmp_path, capture_output=True
    ).stdout

    assert AWKWARD.items() <= dict(line.split("=", 1) for line in output.decode().split("\0") if line).items()
