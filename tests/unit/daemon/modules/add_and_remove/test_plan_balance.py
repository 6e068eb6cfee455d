# SPDX-License-Identifier: Apache-2.0
"""When the plan of a ready module follows load."""

import asyncio
import ssl
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.config.farm import reader
from farmd.config.module import sharing
from farmd.config.module.reader import parse_module
from farmd.control.joining.certificates import make_authority, make_server
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.modules.add_and_remove import plan
from farmd.host import systemd
from farmd.model.module_options import ReadyOptions
from tests.unit.config.samples import FARM


@pytest.fixture
def planned(tmp_path, monkeypatch):
    state = systemd.UnitState("loaded", "active", "exited", 0, "success", 0, 0)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
    monkeypatch.setattr(systemd, "active_relatives", AsyncMock(return_value=[]))
    monkeypatch.setattr(sharing, "proposed_shared_paths", lambda *_: [])
    (tmp_path / AUTHORITY).touch()

    async def run(name, unit, port="443/udp"):
        nodes = SimpleNamespace(others=["south"])
        config = reader.parse(FARM, tmp_path / "farm.toml")
        data = await plan.plan(name, ReadyOptions("192.0.2.100", unit, (port,)), config, nodes)
        return parse_module(data["text"], tmp_path / "module.toml"), data

    return run


@pytest.mark.parametrize(("name", "unit"), [("nginx", "nginx"), ("apache", "apache2"), ("apache", "httpd")])
async def test_a_web_server_names_the_logs_of_its_distribution(planned, name, unit):
    module, _ = await planned(name, f"{unit}.service")

    assert (module.balance, {str(log.parent) for log in module.access_logs}) == ("load", {f"/var/log/{unit}"})


@pytest.mark.parametrize(("port", "logs"), [("443/udp", ["/var/log/haproxy.log"]), ("514/udp", [])])
async def test_haproxy_names_its_log_if_it_serves_the_web(planned, port, logs):
    module, _ = await planned("haproxy", "", port)

    assert list(map(str, module.access_logs)) == logs


async def test_a_tls_port_without_a_page_gets_a_handshake(planned, tmp_path):
    (tmp_path / "pem").write_text("".join(make_server(*make_authority("web"), "web", "127.0.0.1")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls) as server:
        port = server.sockets[0].getsockname()[1]
        module, _ = await planned("farm", "mail", f"{port}/tcp")

    assert [check.speaks for check in module.checks if check.kind == "tcp"] == ["tls"]


@pytest.mark.parametrize(("name", "setting"), [("farm", "load"), ("light", "fixed")])
async def test_only_a_module_on_all_nodes_follows_load(planned, name, setting):
    module, _ = await planned(name, "shop")

    assert (module.balance, module.access_logs) == (setting, ())
