# SPDX-License-Identifier: Apache-2.0
"""`farmctl module secret` takes a value as it was typed or piped, and never from the command line."""

import io
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue import secrets as catalogue
from farmd.interfaces.cli.module import secret as command
from tests.raising import raises_kind


@pytest.fixture
def proposed(monkeypatch):
    """Return a function that runs the command with this stdin, and returns the values that farmd would get."""

    def run(data, *arguments, **options):
        session = MagicMock()
        monkeypatch.setattr("sys.stdin", data if isinstance(data, MagicMock) else io.TextIOWrapper(io.BytesIO(data)))
        command.secret(session, "shop", *arguments, **options)
        return session.patient().client().propose_secrets.call_args.args[1]

    return run


@pytest.mark.parametrize(
    ("piped", "value"),
    [
        (b" two words ", " two words "),
        (b"echoed\n", "echoed"),
        (b"\xef\xbb\xbfNotepad\r\n", "Notepad"),
        ("PowerShell\r\n".encode("utf-16"), "PowerShell"),
        (b"-----BEGIN\r\nkey\n-----END\n", "-----BEGIN\r\nkey\n-----END\n"),
    ],
)
def test_only_a_single_line_loses_its_line_end(proposed, piped, value):
    assert proposed(piped, "KEY") == {"KEY": value}


def test_a_terminal_is_asked_without_an_echo(proposed, monkeypatch):
    monkeypatch.setattr("getpass.getpass", lambda _: "typed")

    assert proposed(MagicMock(isatty=lambda: True), "KEY") == {"KEY": "typed"}


def test_an_env_file_may_be_piped_and_unset_reads_nothing(proposed):
    assert proposed(b"export A='1'\nB=\n", env_file=Path("-")) == {"A": "1", "B": ""}
    assert proposed(b"ignored", "KEY", unset=True) == {"KEY": None}


@pytest.mark.parametrize(
    ("piped", "name", "kind"),
    [
        (b"\n", "KEY", catalogue.SECRET_EMPTY),
        (b"hunter2\xff", "KEY", catalogue.SECRET_NOT_TEXT),
        (b"hunter2" * 99_999, "KEY", catalogue.SECRETS_TOO_LARGE),
        (b"x", "KEY=hunter2", catalogue.NOT_A_SECRET_NAME),
    ],
    ids=["empty", "binary", "huge", "in the arguments"],
)
def test_what_is_no_value_is_refused_and_not_repeated(proposed, piped, name, kind):
    with raises_kind(kind) as raised:
        proposed(piped, name)

    assert "hunter2" not in str(raised.value)
