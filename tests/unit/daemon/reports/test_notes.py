# SPDX-License-Identifier: Apache-2.0
"""The notes on data without a backup and on nobody being told, and when root gets the mail."""

import asyncio
from dataclasses import replace
from email import message_from_bytes
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.reader import parse_module
from farmd.daemon.reports.notes import StatusNotes, backup_notes
from farmd.daemon.reports.stories import Stories
from farmd.host import root_mail, systemd
from farmd.host.launch import PlainProcesses, SystemdUnits
from farmd.model.storydata import with_sentences
from tests.support.config.farm_file import SMALL
from tests.unit import farms

DB = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\nservices = ["db"]\n'
CACHE = f'disposable = [6379]\n{DB}[[vip]]\naddress = "10.77.0.100"\n[[rule]]\nport = 6379\n'
BACKUP = "[backup]\ncommand = 'restic'\n"
STORY = with_sentences({"id": "node1-7", "at": "2026-12-17T03:12:07.000Z", "rows": []}, ["db is at risk"])


@pytest.fixture
def sendmail(tmp_path, monkeypatch):
    """A stand-in that keeps its arguments and its input."""
    program = tmp_path / "sendmail"
    program.write_text('#!/bin/sh\necho "$@" >"$0.arguments"; cat >"$0.mail"\n')
    program.chmod(0o755)
    monkeypatch.setattr(root_mail, "SENDMAIL", str(program))
    monkeypatch.setattr(systemd, "present", lambda: False)
    return program


@pytest.mark.parametrize(
    ("db", "elsewhere", "names"),
    [
        (DB, (), ["db", "shop"]),
        (DB + BACKUP, (), ["shop"]),
        (DB + BACKUP + "shared = true", (), []),
        (DB, ("shop",), ["db"]),
        (DB, ("db", "shop"), []),
        (CACHE, (), ["shop"]),
    ],
)
def test_mirrors_and_uploads_without_a_backup_are_named(db, elsewhere, names):
    modules = [parse_module(db, Path("db/module.toml"))]
    config = Mock(modules=modules, uploads=[Mock(module="shop")], backed_up_elsewhere=elsewhere)
    assert [name for note in backup_notes(config) for name in note.values["modules"]] == names


@pytest.mark.parametrize(
    ("table", "launcher", "has_sendmail", "is_noted", "is_mailed"),
    [
        ("", SystemdUnits, True, False, True),
        ("[notify]", SystemdUnits, True, False, True),
        ("", SystemdUnits, False, True, False),
        ("", PlainProcesses, True, True, False),
        ("[notify]\nmail = []", SystemdUnits, True, False, False),
        ("[notify]\nmail = []", SystemdUnits, False, False, False),
        ("[notify]\nmail = ['ops@example.com']", SystemdUnits, True, False, False),
    ],
)
def test_root_is_mailed_or_status_says_that_nobody_is(
    sendmail, tmp_path, monkeypatch, table, launcher, has_sendmail, is_noted, is_mailed
):
    monkeypatch.setattr("farmd.daemon.reports.stories.send", lambda *_: ())
    config = replace(farms.parse(SMALL + table), state_dir=tmp_path)
    if not has_sendmail:
        sendmail.unlink()

    shown = asyncio.run(StatusNotes(config, launcher()).show())
    is_done = asyncio.run(Stories(config, Mock(launcher=launcher()), AsyncMock())._send(STORY))

    assert ([note["code"] for note in shown.data], shown.findings) == (["nobody-told"] * is_noted, ())
    assert (is_done, sendmail.with_suffix(".mail").exists()) == (True, is_mailed)
    if is_mailed:
        mail = message_from_bytes(sendmail.with_suffix(".mail").read_bytes())
        assert (mail["To"], mail["Subject"]) == ("root", "[web] db is at risk")
        assert sendmail.with_suffix(".arguments").read_text() == "-i root\n"


async def test_a_sendmail_that_fails_is_a_warning(sendmail, tmp_path):
    sendmail.write_text("#!/bin/sh\necho the spool is full >&2; exit 75\n")
    stories = Stories(replace(farms.parse(SMALL), state_dir=tmp_path), Mock(launcher=SystemdUnits()), AsyncMock())

    assert not await stories._send(STORY)
    assert [finding.kind.code for finding in (await stories.show()).findings] == ["notification-failed"]
