# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster certbot` finds certbot's timer. tests/servers/test_sync.py runs certbot itself."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from farmd.interfaces.cli import certbot
from farmd.interfaces.cli.main import run


@pytest.fixture(autouse=True)
def _not_shared_yet(monkeypatch):
    monkeypatch.setattr(certbot.shutil, "which", lambda program: f"/usr/bin/{program}")
    monkeypatch.setattr(certbot, "_certbot_directory", lambda session: None)


def dry_run(capsys):
    """`-n` is certbot's own option."""
    assert run(["cluster", "certbot", "-n", "-d", "www.example.com", "--dry-run", "--json"]) == 0
    return json.loads(capsys.readouterr().out)["data"]


@pytest.mark.parametrize("timer", ["certbot.timer", "certbot-renew.timer", "snap.certbot.renew.timer"])
def test_the_module_runs_the_timer_that_is_installed(timer, tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / timer).touch()
    monkeypatch.setattr(certbot, "_UNITS", (tmp_path,))
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: Mock(shared=(), modules=()))
    assert f'services = ["{timer}"]' in dry_run(capsys)["details"]


def test_a_users_own_module_of_that_name_is_not_replaced(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "certbot.timer").touch()
    config = Mock(shared=(), modules=[SimpleNamespace(name="certbot")])
    monkeypatch.setattr(certbot, "_UNITS", (tmp_path,))
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: config)
    assert dry_run(capsys)["steps"][0]["text"].endswith(" certbot2")
