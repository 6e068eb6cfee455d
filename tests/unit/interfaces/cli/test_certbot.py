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
    monkeypatch.setattr(certbot, "lacking_packages", lambda session, names: {"node1": [], "node2": names})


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
    assert dry_run(capsys)["steps"][1]["text"].endswith(" certbot2")


def test_the_plan_installs_certbot_where_it_lacks_and_the_module_keeps_it_there(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(certbot.shutil, "which", lambda _: None)
    monkeypatch.setattr(certbot, "_UNITS", (tmp_path,))
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: Mock(shared=(), modules=()))
    plan = dry_run(capsys)
    assert [(step["code"], step["node"]) for step in plan["steps"]][:2] == [("install", "node2"), ("add-module", "")]
    assert 'packages = ["certbot"]' in plan["details"]


def test_a_later_order_needs_no_consent_because_another_node_lacks_certbot(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(certbot, "_certbot_directory", lambda session: tmp_path)
    assert dry_run(capsys)["risks"] == []
