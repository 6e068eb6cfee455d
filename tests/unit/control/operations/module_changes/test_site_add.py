# SPDX-License-Identifier: Apache-2.0
"""`module add proxy --host` changes two modules or neither. farmd is a stand-in here, and real in `servers/`."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.errors import ConfigError, Refused
from farmd.base.findings.catalogue.proxy import HAPROXY_MISSING, HOSTS_WITHOUT_MODULE
from farmd.config.farm import reader
from farmd.control.operations.module_changes import site_add
from farmd.control.operations.module_changes.module_add import NewModule
from farmd.control.operations.progress import run
from farmd.model.module_options import ReadyOptions
from farmd.modules.proxy.plan import plan
from tests.raising import raises_kind

FARM = """
farm = { name = "shop" }
node = { name = "node1" }
member = [{ number = 0, name = "node1", addresses = ["192.0.2.11"] }]
"""
NGINX = '# my comment\nservices = ["nginx"]\n\n[[vip]]\naddress = "192.0.2.100"\n\n[[rule]]\nport = 80\n'


@pytest.fixture
def config(tmp_path, monkeypatch):
    config = tmp_path / "farm.toml"
    config.write_text(FARM)
    (tmp_path / "modules/nginx").mkdir(parents=True)
    (tmp_path / "modules/nginx/module.toml").write_text(NGINX)

    def plan_module(_cluster, _template, _name, wanted):
        return plan(wanted, reader.load(config), failing=["nginx", "other"])

    monkeypatch.setattr(site_add, "plan_module", plan_module)
    monkeypatch.setattr(site_add, "refuse_other_edits", Mock())
    monkeypatch.setattr(site_add, "put_in_force", Mock(return_value=()))
    return config


def add(config, *hosts, to="nginx:8080"):
    new = NewModule(Path("proxy"), wanted=ReadyOptions("192.0.2.100", to=to, hosts=hosts))
    run(site_add.add_site(Mock(), config, new, Mock(yes=True)))


def module_texts(config):
    return {file.parent.name: file.read_text() for file in config.parent.glob("modules/*/module.toml")}


def test_the_proxy_takes_the_modules_port_and_later_names_are_added(config):
    add(config, "blog.example")
    add(config, "blog.example", "WWW.blog.example")
    nginx, proxy = reader.load(config).modules
    assert (nginx.site.hosts, nginx.site.port, nginx.rules) == (("blog.example", "www.blog.example"), 8080, ())
    assert (proxy.proxy.module, [rule.ports[0] for rule in proxy.rules]) == ("", [80, 443])
    assert module_texts(config)["nginx"].startswith("# my comment\n")


def test_a_mistake_or_a_nodes_refusal_leaves_both_modules_as_they_were(config):
    with pytest.raises(ConfigError, match="not a host name"):
        add(config, "https://blog.example/")
    with raises_kind(HOSTS_WITHOUT_MODULE):
        add(config, "blog.example", to="other:8080")
    site_add.put_in_force.side_effect = HAPROXY_MISSING.error(me="node2")
    with pytest.raises(Refused, match="not installed on node2"):
        add(config, "blog.example")
    assert module_texts(config) == {"nginx": NGINX}
