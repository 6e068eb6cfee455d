# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster certbot` finds certbot's timer. tests/servers/test_sync.py runs certbot itself."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from farmd.cli import certbot


@pytest.mark.parametrize("timer", ["certbot.timer", "certbot-renew.timer", "snap.certbot.renew.timer"])
def test_the_module_runs_the_timer_that_is_installed(timer, tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / timer).touch()
    monkeypatch.setattr(certbot, "_UNITS", (tmp_path,))
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: Mock(shared=(), modules=()))
    certbot._add_certbot_module(Mock(), yes=True)
    assert f'services = ["{timer}"]' in capsys.readouterr().out


def test_a_users_own_module_of_that_name_is_not_replaced(tmp_path, monkeypatch) -> None:
    (tmp_path / "certbot.timer").touch()
    config = Mock(shared=(), modules=[SimpleNamespace(name="certbot")])
    added = []
    monkeypatch.setattr(certbot, "_UNITS", (tmp_path,))
    monkeypatch.setattr("farmd.config.farm.reader.load", lambda _: config)
    monkeypatch.setattr("farmd.operations.module_add.add_module", lambda _, __, new, ___: added.append(new.name))
    certbot._add_certbot_module(Mock(), yes=True)
    assert added == ["certbot2"]
