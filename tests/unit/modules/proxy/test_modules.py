# SPDX-License-Identifier: Apache-2.0
"""What a `[proxy]` table does to the configuration."""

from pathlib import Path

import pytest

from farmd.base.errors import BadRequest, ConfigError
from farmd.config.farm import reader
from farmd.config.module.extend import extended
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.daemon.policy.rolling import concerned
from farmd.model.module_options import ReadyOptions
from farmd.modules.proxy import plan
from tests.unit import farms

FARM = """
[farm]
name = "shop"
[[member]]
number = 0
name = "node1"
addresses = ["192.0.2.11"]
"""
VIP = '[[vip]]\naddress = "192.0.2.100"\n'
NGINX = f"""
services = ["nginx"]
{VIP}
[[rule]]
port = 80
[[rule]]
port = 443
[[rule]]
port = 8080
[[rule]]
port = 25
[[check]]
http = "https://192.0.2.100/health?deep"
host = "shop.example"
[[check]]
name = "redirect"
http = "http://192.0.2.100/"
status = 301
[[check]]
name = "certificate"
http = "https://192.0.2.100/"
certificate = "7d"
"""
PROXY = f'[proxy]\nto = "nginx:8080"\nSETTINGS\n{VIP}[[rule]]\nport = 80\n[[rule]]\nport = 443\n'


def module(name, text):
    return parse_module(text.replace("SETTINGS", ""), Path(name, "module.toml"))


def cluster(**texts):
    modules = [module(name, text) for name, text in texts.items()]
    return reader.parse(FARM, Path("farm.toml"), host_name="node1", modules=modules)


def test_the_proxy_takes_the_applications_ports_and_no_check_of_it_goes_through_the_proxy():
    config = cluster(nginx=NGINX, proxy=PROXY)
    served = {(config.groups[rule.group].name, rule.port) for rule in config.rules}
    assert served == {("nginx", 25), ("proxy", 80), ("proxy", 443)}
    assert [(check.target, check.status) for check in config.modules[0].checks[1:]] == [
        ("http://192.0.2.100:8080/health?deep", None),
        ("http://192.0.2.100:8080/", None),
        ("https://192.0.2.100/", None),
    ]
    assert config.modules[1].services == ("farm-proxy@proxy",)


def test_an_application_without_a_vip_gets_a_group_and_a_check_and_no_roll_takes_the_proxy_out():
    config = cluster(nginx='services = ["nginx"]', proxy=PROXY)
    assert {config.groups[group].name: ports for group, ports in config.proxied.items()} == {"nginx": (8080,)}
    assert config.modules[0].checks[-1].endpoint() == ("this-node", 8080)
    assert concerned(config, "", "/srv/any") & {"nginx", "proxy"} == {"nginx"}


@pytest.mark.parametrize("others", [{}, {"nginx": 'mode = "light"\nservices = ["nginx"]'}])
def test_the_application_must_run_on_all_nodes(others):
    with pytest.raises(ConfigError, match="no such application runs on all nodes"):
        cluster(proxy=PROXY, **others)


@pytest.mark.parametrize(
    "setting",
    [
        'cookie = "a\\nuser root"',
        'cookie = "a b"',
        'trusted_proxies = ["192.0.2.1 || TRUE"]',
        'certificates = ["/a\\nuser root"]',
        'certificates = ["shop.pem"]',
        'certificates = [{ certificate = "/a" }]',
        'certificates = [{ certificate = "/a", key = "a.key" }]',
        'no_retry = ["/a\\n/b"]',
        'no_retry = ["reports"]',
        'no_retry = ["/reports/*"]',
        'timeout = "2h"',
    ],
)
def test_no_value_can_become_a_directive(setting):
    with pytest.raises(ConfigError, match=r"module\.toml:3:"):
        module("proxy", PROXY.replace("SETTINGS", setting))


def test_it_is_written_as_it_is_read():
    settings = 'cookie = "node"\ntimeout = "5s"\ntrusted_proxies = ["2001:db8::/32"]\nlines = "a\\nb"'
    settings += '\nno_retry = ["/reports/"]\ncertificates = ["/a.pem", { certificate = "/b.crt", key = "/keys/b" }]'
    read = module("proxy", PROXY.replace("SETTINGS", settings))
    assert module("proxy", render_module(read)) == read


def test_a_closed_port_is_refused_unless_the_application_is_being_restarted(monkeypatch):
    monkeypatch.setattr(plan, "_listener", lambda *_: None)
    wanted = ReadyOptions("192.0.2.100", to="shop:8000")
    with pytest.raises(BadRequest, match="nothing listens on port 8000"):
        plan.plan(wanted, farms.config(), failing=["blog"])

    notes = plan.plan(wanted, farms.config(), failing=["shop"])["notes"]

    assert any("cannot tell whether port 8000 is right" in note for note in notes)


def test_adding_it_again_with_a_certificate_adds_https_and_the_redirect(monkeypatch):
    monkeypatch.setattr(plan, "_listener", lambda *_: object())
    wanted = ReadyOptions("192.0.2.100", to="shop:8000")
    monkeypatch.setattr(plan.files, "certbot_certificates", list)
    plain = plan.plan(wanted, farms.config())["text"]
    monkeypatch.setattr(plan.files, "certbot_certificates", lambda: [Path("shop.example")])
    secure = plan.plan(wanted, farms.config())["text"]
    assert [rule.ports[0] for rule in module("proxy", plain).rules] == [80]
    assert "redirect" in secure
    assert module("proxy", extended(plain, secure, Path("proxy/module.toml"))) == module("proxy", secure)
