# SPDX-License-Identifier: Apache-2.0
"""When the plan of a ready module follows load."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import PeerError
from farmd.compat import balance
from farmd.config.farm import reader
from farmd.config.module import sharing
from farmd.config.module.reader import parse_module
from farmd.daemon.modules import plan
from farmd.host import systemd
from farmd.model.module_options import ReadyOptions
from farmd.revisions.files import AUTHORITY
from tests.unit.config.samples import FARM

AWAY = PeerError("south", "it does not answer", "")


def status(version):
    return SimpleNamespace(data={"machine": [{"version": version}]})


@pytest.fixture
def planned(tmp_path, monkeypatch):
    state = systemd.UnitState("loaded", "active", "exited", 0, "success", 0, 0)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
    monkeypatch.setattr(systemd, "active_relatives", AsyncMock(return_value=[]))
    monkeypatch.setattr(sharing, "proposed", lambda *_: [])
    monkeypatch.setattr(balance, "_RETRY_S", 0)
    (tmp_path / AUTHORITY).touch()

    async def run(name, unit, answers):
        nodes = SimpleNamespace(others=["south"], call=AsyncMock(side_effect=answers))
        config = reader.parse(FARM, tmp_path / "farm.toml")
        data = await plan.plan(name, ReadyOptions("192.0.2.100", unit, ("443/udp",)), config, nodes)
        return parse_module(data["text"], tmp_path / "module.toml"), data

    return run


@pytest.mark.parametrize(("name", "unit"), [("nginx", "nginx"), ("apache", "apache2"), ("apache", "httpd")])
async def test_a_web_server_names_the_logs_of_its_distribution(planned, name, unit):
    module, _ = await planned(name, f"{unit}.service", [AWAY, status("0.10.0")])

    assert (module.balance, {str(log.parent) for log in module.access_logs}) == ("load", {f"/var/log/{unit}"})


@pytest.mark.parametrize(("name", "setting"), [("farm", "load"), ("light", "fixed")])
async def test_only_a_module_on_all_nodes_follows_load(planned, name, setting):
    module, _ = await planned(name, "shop", [status("0.7.0")])

    assert (module.balance, module.access_logs) == (setting, ())


@pytest.mark.parametrize("answers", [[status("0.6.0")], AWAY])
async def test_a_member_that_may_be_older_gets_no_new_key(planned, monkeypatch, answers):
    monkeypatch.setattr(balance, "_WAIT_S", 0)
    _, data = await planned("nginx", "", answers)

    assert [key for key in ("balance", "access_log") if key in data["text"]] == []
    assert "south" in data["notes"][-1]
