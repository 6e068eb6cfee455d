# SPDX-License-Identifier: Apache-2.0
"""What `module add nginx` proposes for the server's sites. nginx is real; systemd is a stand-in."""

import os
import socket
import subprocess
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module import sharing
from farmd.config.module.reader import parse_module
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.modules.add_and_remove import plan
from farmd.host import systemd, web_server
from farmd.model.module_options import ReadyOptions
from tests.unit.config.samples import FARM

SITES = """
daemon off; pid FOLDER/pid; error_log FOLDER/log; events {}
http {
    access_log off;
    server { listen 127.0.0.1:PORT; return 404; }
    server { listen 127.0.0.1:PORT; server_name shop.example; return 200; }
    server { listen 127.0.0.1:PORT; server_name broken.example; return 500; }
    server { listen 127.0.0.1:PORT; server_name inner.example; return 200; }
}
"""


@pytest.fixture
def planned(tmp_path, monkeypatch):
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    (tmp_path / "nginx.conf").write_text(SITES.replace("FOLDER", str(tmp_path)).replace("PORT", str(port)))
    (tmp_path / AUTHORITY).touch()
    real_survey = web_server.survey

    async def survey(*arguments):
        """All sites but one count as listening everywhere."""
        outline = (await real_survey(*arguments)).outline
        for site in outline.sites:
            address = "192.0.2.9" if site.name == "inner.example" else ""
            site.listeners = [replace(listener, address=address) for listener in site.listeners]
        return web_server.WebSurvey(outline, {"php-fpm": False, "docker": False, "app": True})

    async def run(has=()):
        nodes = SimpleNamespace(others=["south"], call=AsyncMock(), call_all=AsyncMock(return_value={}))
        modules = tuple(parse_module(f'services = ["{one}"]', tmp_path / one / "module.toml") for one in has)
        config = replace(reader.parse(FARM, tmp_path / "farm.toml"), modules=modules)
        data = await plan.plan("nginx", ReadyOptions("198.51.100.80", ports=(f"{port}/tcp",)), config, nodes)
        return parse_module(data["text"], tmp_path / "module.toml"), "\n".join(data["notes"])

    argv = ["/usr/sbin/nginx", "-c", tmp_path / "nginx.conf"]
    # nginx inherits the socket, so requests wait for its start.
    with (
        listener,
        subprocess.Popen(
            argv, env=os.environ | {"NGINX": f"{listener.fileno()};"}, pass_fds=[listener.fileno()]
        ) as nginx,
    ):
        state = systemd.UnitState("loaded", "active", "running", nginx.pid, "success", 0, 0)
        monkeypatch.setattr(systemd, "present", lambda: False)
        monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
        monkeypatch.setattr(systemd, "running", AsyncMock(return_value=["php-fpm"]))
        monkeypatch.setattr(systemd, "properties", AsyncMock(return_value="no"))
        monkeypatch.setattr(web_server, "survey", survey)
        monkeypatch.setattr(sharing, "WEB_ROOT", "/opt")
        monkeypatch.setattr(FarmConfig, "local_address_for", lambda *_: "127.0.0.1")
        yield run
        nginx.terminate()


async def test_only_a_site_that_answers_gets_a_check_and_php_is_run_and_reloaded(planned):
    module, notes = await planned()

    assert [one.host for one in module.checks if one.host] == ["shop.example"]
    assert "answered 500" in notes
    assert module.services == ("php-fpm", "nginx")
    assert module.shared[-1].reload == "/usr/lib/farmd/reload-php-fpm php-fpm"
    assert "old code" not in notes
    assert ".git" in module.shared[-1].exclude


async def test_a_second_plan_takes_the_sites_own_service_but_not_that_of_another_module(planned):
    module, notes = await planned(has=["nginx", "php-fpm"])

    assert module.services == ("app", "nginx")
    assert "docker" in notes


def test_a_backend_is_found_by_its_port_or_by_a_link_to_its_socket(tmp_path):
    (tmp_path / "link").symlink_to("socket")
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.create_server(str(tmp_path / "socket"), family=socket.AF_UNIX),
    ):
        found = web_server.listening_on([str(tcp.getsockname()[1]), str(tmp_path / "link"), str(tmp_path / "none")])
        assert list(found) == [os.getpid()] * 2
